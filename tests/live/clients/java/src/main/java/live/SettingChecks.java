package live;

import static live.Checks.require;
import static live.Checks.same;
import static live.Checks.waitFor;

import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.IntStream;
import org.apache.kafka.clients.admin.LogDirDescription;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.TimeoutException;
import org.apache.kafka.common.quota.ClientQuotaAlteration;
import org.apache.kafka.common.quota.ClientQuotaEntity;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Topics with the settings that well-known programs give theirs, quotas, and fetch sessions. */
record SettingChecks(Cluster cluster) {
    /** A topic on each line: its name, then its settings. */
    private static final String TOPICS = """
        sentry-events compression.type=lz4 max.message.bytes=25000000 message.timestamp.type=LogAppendTime retention.ms=86400000
        sentry-commit-log compression.type=lz4 cleanup.policy=compact,delete min.compaction.lag.ms=3600000 \
        retention.ms=86400000 segment.bytes=104857600 segment.ms=3600000
        debezium-history cleanup.policy=delete retention.ms=9223372036854775807 retention.bytes=-1
        connect-offsets cleanup.policy=compact
        streams-repartition cleanup.policy=delete segment.bytes=52428800 retention.ms=-1 message.timestamp.type=CreateTime
        streams-window cleanup.policy=compact,delete retention.ms=172800000 message.timestamp.type=CreateTime
        streams-versioned cleanup.policy=compact min.compaction.lag.ms=86460000 message.timestamp.type=CreateTime
        ksqldb-commands retention.ms=-1 cleanup.policy=delete unclean.leader.election.enable=false min.insync.replicas=1
        mirrormaker-checkpoints.internal cleanup.policy=compact
        mirrormaker-copy compression.type=zstd compression.zstd.level=5 segment.jitter.ms=1000 index.interval.bytes=8192 \
        max.compaction.lag.ms=86400000 file.delete.delay.ms=0 flush.ms=1000 remote.storage.enable=false local.retention.ms=-2
        mirrormaker-gzip compression.type=gzip
        mirrormaker-snappy compression.type=snappy
        strimzi retention.ms=7200000 segment.bytes=1073741824
        """;
    private static final String VALUE = "value ".repeat(500);

    void addTo(Checks checks) {
        checks.add("the topics of Sentry, Debezium, Connect, Streams, ksqlDB, MirrorMaker 2 and Strimzi", this::topics);
        checks.add("a producer over its quota is throttled", this::quota);
        checks.add("a consumer of 40 partitions fetches in a session", this::session);
    }

    private Map<String, Object> client(String id) {
        return Map.of("bootstrap.servers", cluster.bootstrap, "client.id", id, "fetch.max.wait.ms", 20);
    }

    private String create(String[] words) throws Exception {
        var name = cluster.prefix + words[0];
        var settings = new HashMap<String, String>();
        for (var word : List.of(words).subList(1, words.length)) {
            settings.put(word.split("=")[0], word.split("=")[1]);
        }
        var topic = new NewTopic(name, Optional.of(1), Optional.empty()).configs(settings);
        var created = cluster.admin.createTopics(List.of(topic)).config(name).get();
        settings.forEach((key, value) -> same(created.get(key).value(), value, name + " " + key));
        return name;
    }

    private void topics() throws Exception {
        try (var producer = new KafkaProducer<>(client("settings"), new StringSerializer(), new StringSerializer());
             var consumer = new KafkaConsumer<>(client("settings"), new StringDeserializer(), new StringDeserializer())) {
            for (var line : TOPICS.lines().toList()) {
                var partition = new TopicPartition(create(line.split(" ")), 0);
                long earlier = System.currentTimeMillis() - 60_000;
                var sent = producer.send(new ProducerRecord<>(partition.topic(), 0, earlier, "key", VALUE)).get();
                same(sent.timestamp() > earlier, line.contains("LogAppendTime"), "a new timestamp in " + partition);
                consumer.assign(List.of(partition));
                consumer.seek(partition, 0);
                var read = new ArrayList<ConsumerRecord<String, String>>();
                waitFor(() -> read.addAll(consumer.poll(Duration.ofMillis(100)).records(partition)));
                require(read.get(0).value().equals(VALUE) && read.get(0).timestamp() == sent.timestamp(), read);
                int leader = producer.partitionsFor(partition.topic()).get(0).leader().id();
                var dir = logDir(leader);
                same(dir.replicaInfos().get(partition).size() < VALUE.length(), line.contains("compression"), "compressed " + partition);
            }
        }
    }

    /** A node answers REQUEST_TIMED_OUT when a shard is slow to report its sizes, and the admin client does not retry. */
    private LogDirDescription logDir(int node) throws Exception {
        while (true) {
            try {
                return cluster.admin.describeLogDirs(List.of(node)).descriptions().get(node).get().values().iterator().next();
            } catch (ExecutionException why) {
                if (!(why.getCause() instanceof TimeoutException)) {
                    throw why;
                }
            }
        }
    }

    private void quota() throws Exception {
        var name = cluster.topic("quota", 1);
        limit(name, 1000.0);
        try (var producer = new KafkaProducer<>(client(name), new StringSerializer(), new StringSerializer())) {
            waitFor(() -> {
                producer.send(new ProducerRecord<>(name, VALUE)).get();
                return producer.metrics().values().stream().anyMatch(metric ->
                    metric.metricName().name().equals("produce-throttle-time-max") && (double) metric.metricValue() >= 2000);
            });
        } finally {
            limit(name, null);
        }
    }

    private void session() throws Exception {
        var name = cluster.topic("session", 40);
        try (var consumer = new KafkaConsumer<>(client(name), new StringDeserializer(), new StringDeserializer())) {
            consumer.assign(IntStream.range(0, 40).mapToObj(index -> new TopicPartition(name, index)).toList());
            consumer.assignment().forEach(partition -> consumer.seek(partition, 0));
            for (int partitions : List.of(1, 40, 3, 1, 40)) {
                same(consumer.poll(Duration.ofMillis(100)).count(), 0, "records while nothing is produced");
                cluster.append(name, partitions, 2);
                var read = new AtomicInteger();
                waitFor(() -> read.addAndGet(consumer.poll(Duration.ofMillis(100)).count()) == 2 * partitions);
            }
        }
    }

    private void limit(String client, Double rate) throws Exception {
        var entity = new ClientQuotaEntity(Map.of(ClientQuotaEntity.CLIENT_ID, client));
        var change = new ClientQuotaAlteration(entity, List.of(new ClientQuotaAlteration.Op("producer_byte_rate", rate)));
        cluster.admin.alterClientQuotas(List.of(change)).all().get();
    }
}
