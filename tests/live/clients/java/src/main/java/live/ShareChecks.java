package live;

import static live.Checks.refused;
import static live.Checks.require;
import static live.Checks.same;
import static live.Checks.waitFor;
import static org.apache.kafka.clients.consumer.AcknowledgeType.ACCEPT;
import static org.apache.kafka.clients.consumer.AcknowledgeType.REJECT;
import static org.apache.kafka.clients.consumer.AcknowledgeType.RELEASE;
import static org.apache.kafka.clients.consumer.AcknowledgeType.RENEW;

import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Function;
import java.util.stream.IntStream;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.clients.admin.ListGroupsOptions;
import org.apache.kafka.clients.admin.ListShareGroupOffsetsSpec;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.admin.ShareGroupDescription;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.GroupState;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.errors.GroupIdNotFoundException;
import org.apache.kafka.common.errors.GroupNotEmptyException;
import org.apache.kafka.common.errors.InvalidConfigurationException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.apache.kafka.tools.consumer.ConsoleShareConsumer;
import org.apache.kafka.tools.consumer.group.ShareGroupCommand;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.core.env.MapPropertySource;
import org.springframework.kafka.annotation.EnableKafka;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.kafka.config.ShareKafkaListenerContainerFactory;
import org.springframework.kafka.core.DefaultShareConsumerFactory;

/**
 * Share groups. Each check has a topic of one partition and a group of the same name. Kafka passes the same checks if its
 * bounds allow heartbeats of 500 ms and locks from 1 s to 10 min.
 */
record ShareChecks(Cluster cluster) {
    private static final Duration POLL = Duration.ofMillis(100);
    private static final String EXPLICIT = "share.acknowledgement.mode=explicit";
    private static final String STRICT = "share.acquire.mode=record_limit";

    /** A record and its delivery count. */
    private record Delivery(long offset, int count) {
        static Delivery of(ConsumerRecord<?, ?> record) {
            return new Delivery(record.offset(), record.deliveryCount().orElseThrow());
        }
    }

    void addTo(Checks checks) {
        checks.add("share group: implicit acknowledgement", this::implicit);
        checks.add("share group: accept, release up to the delivery limit, reject", this::explicit);
        checks.add("share group: renewal, and release by closing", this::renew);
        checks.add("share group: a lock expires", this::expiry);
        checks.add("share group: read_committed", this::committed);
        for (var codec : List.of("none", "gzip", "snappy", "lz4", "zstd")) {
            checks.add("share group: record_limit splits a batch among consumers, codec " + codec, () -> split(codec));
        }
        checks.add("share group: dead letters", this::deadLetters);
        checks.add("share group: settings", this::settings);
        checks.add("share group: describe, list, offsets with lag, delete", this::administer);
        checks.add("share group: Spring Kafka's listener, with a record that makes it throw", this::spring);
    }

    @EnableKafka
    static class SpringListener {
        final Map<String, Integer> counts = new ConcurrentHashMap<>();

        @KafkaListener(topics = "${queue}", groupId = "${queue}", containerFactory = "shares", concurrency = "2")
        void onRecord(ConsumerRecord<String, String> record) {
            counts.merge(record.value(), 1, Integer::sum);
            if (record.offset() == 7) {
                throw new IllegalStateException("this job cannot be done");
            }
        }
    }

    private void spring() throws Exception {
        var queue = queue("spring");
        fill(queue, 50);
        var consumers = new DefaultShareConsumerFactory<String, String>(
            Map.of("bootstrap.servers", cluster.bootstrap), StringDeserializer::new, StringDeserializer::new);
        try (var context = new AnnotationConfigApplicationContext()) {
            context.getEnvironment().getPropertySources().addFirst(new MapPropertySource("check", Map.of("queue", queue)));
            context.registerBean("shares", ShareKafkaListenerContainerFactory.class,
                () -> new ShareKafkaListenerContainerFactory<>(consumers));
            context.register(SpringListener.class);
            context.refresh();
            var counts = context.getBean(SpringListener.class).counts;
            waitFor(() -> counts.size() == 50 && hasLag(queue, 0));
            same(Set.copyOf(counts.values()), Set.of(1), "deliveries of each record");
        }
    }

    private static Map<String, Object> pairs(List<String> defaults, String... settings) {
        var all = new ArrayList<>(defaults);
        all.addAll(List.of(settings));
        var pairs = new HashMap<String, Object>();
        all.forEach(each -> pairs.put(each.split("=")[0], each.split("=")[1]));
        return pairs;
    }

    private void alter(String group, AlterConfigOp.OpType op, Map<String, Object> settings) throws Exception {
        var changes = settings.entrySet().stream()
            .map(each -> new AlterConfigOp(new ConfigEntry(each.getKey(), (String) each.getValue()), op)).toList();
        var resource = new ConfigResource(ConfigResource.Type.GROUP, group);
        cluster.admin.incrementalAlterConfigs(Map.of(resource, changes)).all().get();
    }

    private ConfigEntry setting(String group, String name) throws Exception {
        var resource = new ConfigResource(ConfigResource.Type.GROUP, group);
        return cluster.admin.describeConfigs(List.of(resource)).all().get().get(resource).get(name);
    }

    /** Makes a topic, sets up its group, and returns the name of both. By default no lock expires during a check. */
    private String queue(String name, String... settings) throws Exception {
        var queue = cluster.topic("share-" + name, 1);
        alter(queue, AlterConfigOp.OpType.SET, pairs(List.of("share.auto.offset.reset=earliest",
            "share.heartbeat.interval.ms=500", "share.record.lock.duration.ms=600000"), settings));
        waitFor(() -> setting(queue, "share.auto.offset.reset").value().equals("earliest"));
        return queue;
    }

    private KafkaProducer<String, String> producer(String... settings) {
        var all = pairs(List.of("bootstrap.servers=" + cluster.bootstrap, "linger.ms=60000"), settings);
        return new KafkaProducer<>(all, new StringSerializer(), new StringSerializer());
    }

    /** Appends one batch whose keys and values name their position in it. */
    private void fill(String queue, int count, String... settings) {
        try (var producer = producer(settings)) {
            IntStream.range(0, count).forEach(n -> producer.send(new ProducerRecord<>(queue, 0, "key-" + n, "value-" + n)));
        }
    }

    private KafkaShareConsumer<String, String> worker(String queue, String... settings) {
        var all = pairs(List.of("bootstrap.servers=" + cluster.bootstrap, "group.id=" + queue, "client.id=worker"), settings);
        var worker = new KafkaShareConsumer<>(all, new StringDeserializer(), new StringDeserializer());
        worker.subscribe(List.of(queue));
        return worker;
    }

    /** Returns the records of the first poll that has any. */
    private static List<ConsumerRecord<String, String>> take(KafkaShareConsumer<String, String> worker) {
        var records = new ArrayList<ConsumerRecord<String, String>>();
        while (records.isEmpty()) {
            worker.poll(POLL).forEach(records::add);
        }
        return records;
    }

    private static void commit(KafkaShareConsumer<String, String> worker) {
        worker.commitSync().values().forEach(error -> same(error, Optional.empty(), "result of a commit"));
    }

    /** Answers records until the group has no lag. Returns the delivery counts of each offset. */
    private Map<Long, List<Integer>> work(String queue, Function<Delivery, AcknowledgeType> answer) throws Exception {
        var counts = new TreeMap<Long, List<Integer>>();
        try (var worker = worker(queue, EXPLICIT)) {
            waitFor(() -> {
                for (var record : worker.poll(POLL)) {
                    var delivery = Delivery.of(record);
                    counts.computeIfAbsent(delivery.offset, offset -> new ArrayList<>()).add(delivery.count);
                    worker.acknowledge(record, answer.apply(delivery));
                }
                commit(worker);
                return !counts.isEmpty() && hasLag(queue, 0);
            });
        }
        return counts;
    }

    /** Returns the start offset and the lag, or nothing if the group has no state for its topic. */
    private List<Long> progress(String queue) throws Exception {
        var listed = cluster.admin.listShareGroupOffsets(Map.of(queue, new ListShareGroupOffsetsSpec()));
        var found = listed.partitionsToOffsetInfo(queue).get().get(new TopicPartition(queue, 0));
        return found == null ? List.of() : List.of(found.startOffset(), found.lag().orElse(-1L));
    }

    /** Ignores the start offset, because Kafka reports the one from before the last acknowledgement. */
    private boolean hasLag(String queue, long lag) throws Exception {
        var progress = progress(queue);
        return !progress.isEmpty() && progress.get(1) == lag;
    }

    private ShareGroupDescription describe(String queue) throws Exception {
        return cluster.admin.describeShareGroups(List.of(queue)).all().get().get(queue);
    }

    private void implicit() throws Exception {
        var queue = queue("implicit");
        fill(queue, 20);
        var confirmed = ConcurrentHashMap.<Long>newKeySet();
        try (var worker = worker(queue)) {
            worker.setAcknowledgementCommitCallback((offsets, error) -> {
                if (error == null) {
                    offsets.values().forEach(confirmed::addAll);
                }
            });
            var read = new ArrayList<String>();
            waitFor(() -> {
                worker.poll(POLL).forEach(each -> read.add(each.key() + " " + each.value() + " " + Delivery.of(each).count));
                return confirmed.size() == 20;
            });
            same(read, IntStream.range(0, 20).mapToObj(n -> "key-" + n + " value-" + n + " 1").toList(), "records");
        }
        fill(queue, 1);
        same(work(queue, delivery -> ACCEPT), Map.of(20L, List.of(1)), "deliveries to the next consumer");
    }

    private void explicit() throws Exception {
        var queue = queue("explicit", "share.delivery.count.limit=3");
        fill(queue, 4);
        var counts = work(queue, delivery -> switch ((int) delivery.offset) {
            case 0 -> RELEASE;
            case 1 -> REJECT;
            case 2 -> delivery.count == 1 ? RELEASE : ACCEPT;
            default -> ACCEPT;
        });
        same(counts, Map.of(0L, List.of(1, 2, 3), 1L, List.of(1), 2L, List.of(1, 2), 3L, List.of(1)), "delivery counts");
    }

    private void renew() throws Exception {
        var queue = queue("renew");
        fill(queue, 1);
        try (var worker = worker(queue, EXPLICIT)) {
            // The client returns a renewed record from its next poll.
            for (int round = 0; round < 3; round++) {
                var record = take(worker).get(0);
                same(Delivery.of(record), new Delivery(0, 1), "delivery");
                worker.acknowledge(record, RENEW);
                commit(worker);
            }
            same(worker.acquisitionLockTimeoutMs(), Optional.of(600_000), "lock duration");
        }
        same(work(queue, delivery -> ACCEPT), Map.of(0L, List.of(2)), "deliveries to the next consumer");
    }

    private void expiry() throws Exception {
        var queue = queue("expiry", "share.record.lock.duration.ms=1000", "share.delivery.count.limit=10");
        fill(queue, 1);
        try (var slow = worker(queue, EXPLICIT, STRICT); var other = worker(queue, EXPLICIT, STRICT)) {
            var held = take(slow).get(0);
            require(Delivery.of(take(other).get(0)).count > Delivery.of(held).count, "the delivery count did not grow");
            slow.acknowledge(held, ACCEPT);
            var errors = slow.commitSync().values().stream().map(error -> error.orElseThrow().getClass().getSimpleName());
            same(errors.toList(), List.of("InvalidRecordStateException"), "errors of a late acceptance");
        }
    }

    private void committed() throws Exception {
        var queue = queue("committed", "share.isolation.level=read_committed");
        try (var producer = producer("transactional.id=" + queue, "transaction.timeout.ms=600000")) {
            producer.initTransactions();
            for (var commits : List.of(true, false, true)) {
                producer.beginTransaction();
                producer.send(new ProducerRecord<>(queue, "value"));
                producer.flush();
                if (commits) {
                    producer.commitTransaction();
                } else {
                    producer.abortTransaction();
                }
            }
        }
        // Each record is followed by a marker.
        same(work(queue, delivery -> ACCEPT), Map.of(0L, List.of(1), 4L, List.of(1)), "deliveries");
    }

    private void split(String codec) throws Exception {
        var queue = queue("split-" + codec);
        fill(queue, 60, "compression.type=" + codec);
        var settings = new String[] {EXPLICIT, STRICT, "max.poll.records=7"};
        try (var a = worker(queue, settings); var b = worker(queue, settings); var c = worker(queue, settings)) {
            var offsets = new ArrayList<Long>();
            var held = new HashMap<KafkaShareConsumer<String, String>, List<ConsumerRecord<String, String>>>();
            // At first all three hold a part of the batch.
            List.of(a, b, c).forEach(worker -> held.put(worker, take(worker)));
            while (offsets.size() < 60) {
                held.forEach((worker, records) -> {
                    require(records.size() <= 7, records.size() + " records in one poll");
                    for (var record : records) {
                        same(record.value(), "value-" + record.offset(), "value");
                        offsets.add(record.offset());
                        worker.acknowledge(record);
                    }
                    commit(worker);
                    records.clear();
                    worker.poll(POLL).forEach(records::add);
                });
            }
            same(offsets.stream().sorted().toList(), IntStream.range(0, 60).mapToObj(n -> (long) n).toList(), "offsets");
        }
        waitFor(() -> hasLag(queue, 0));
    }

    private void deadLetters() throws Exception {
        var dead = new NewTopic("dlq." + cluster.prefix + "share", 1, (short) 1);
        cluster.admin.createTopics(List.of(dead.configs(Map.of("errors.deadletterqueue.group.enable", "true")))).all().get();
        waitFor(() -> cluster.partitions(dead.name()) == 1);
        var queue = queue("dead", "share.delivery.count.limit=2", "errors.deadletterqueue.topic.name=" + dead.name(),
            "errors.deadletterqueue.copy.record.enable=true");
        fill(queue, 3);
        work(queue, delivery -> List.of(ACCEPT, REJECT, RELEASE).get((int) delivery.offset));
        var letters = new ArrayList<String>();
        var settings = pairs(List.of("bootstrap.servers=" + cluster.bootstrap, "auto.offset.reset=earliest"));
        try (var reader = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            reader.assign(List.of(new TopicPartition(dead.name(), 0)));
            while (letters.size() < 2) {
                for (var letter : reader.poll(POLL)) {
                    var words = new ArrayList<>(List.of(letter.key(), letter.value()));
                    for (var name : List.of("group", "topic", "partition", "offset", "delivery.count")) {
                        words.add(new String(letter.headers().lastHeader("__dlq.errors." + name).value(), StandardCharsets.UTF_8));
                    }
                    letters.add(String.join(" ", words).replace(queue, "Q"));
                }
            }
        }
        same(letters.stream().sorted().toList(), List.of("key-1 value-1 Q Q 0 1 1", "key-2 value-2 Q Q 0 2 2"), "dead letters");
    }

    private void settings() throws Exception {
        var name = "share.delivery.count.limit";
        var queue = queue("settings", name + "=7");
        same(setting(queue, name).value(), "7", name);
        same(setting(queue, name).source(), ConfigEntry.ConfigSource.DYNAMIC_GROUP_CONFIG, "source");
        for (var wrong : List.of(name + "=0", "share.isolation.level=some", "share.unknown=1")) {
            refused(InvalidConfigurationException.class, () -> alter(queue, AlterConfigOp.OpType.SET, pairs(List.of(wrong))));
        }
        alter(queue, AlterConfigOp.OpType.DELETE, Map.of(name, ""));
        waitFor(() -> setting(queue, name).value().equals("5"));
    }

    private boolean isListed(String queue) throws Exception {
        var listed = cluster.admin.listGroups(ListGroupsOptions.forShareGroups()).all().get();
        return listed.stream().anyMatch(group -> group.groupId().equals(queue));
    }

    private void administer() throws Exception {
        var admin = cluster.admin;
        var queue = queue("admin");
        var partition = new TopicPartition(queue, 0);
        fill(queue, 10);
        try (var worker = worker(queue, EXPLICIT)) {
            take(worker).forEach(record -> worker.acknowledge(record, record.offset() == 4 ? RELEASE : ACCEPT));
            commit(worker);
            // Finished records after the released one are not part of the lag.
            waitFor(() -> hasLag(queue, 1));
            var group = describe(queue);
            same(group.groupState(), GroupState.STABLE, "state");
            var members = group.members().stream().map(each -> List.of(each.clientId(), each.assignment().topicPartitions()));
            same(members.toList(), List.of(List.of("worker", Set.of(partition))), "members");
            require(isListed(queue), "the group is not listed");
            refused(GroupNotEmptyException.class, () -> admin.alterShareGroupOffsets(queue, Map.of(partition, 0L)).all().get());
            refused(GroupNotEmptyException.class, () -> admin.deleteShareGroupOffsets(queue, Set.of(queue)).all().get());
            refused(GroupNotEmptyException.class, () -> admin.deleteShareGroups(List.of(queue)).all().get());
        }
        waitFor(() -> describe(queue).groupState() == GroupState.EMPTY);
        admin.alterShareGroupOffsets(queue, Map.of(partition, 8L)).all().get();
        waitFor(() -> progress(queue).equals(List.of(8L, 2L)));
        same(work(queue, delivery -> ACCEPT), Map.of(8L, List.of(1), 9L, List.of(1)), "deliveries after a reset");
        waitFor(() -> describe(queue).groupState() == GroupState.EMPTY);
        admin.deleteShareGroupOffsets(queue, Set.of(queue)).all().get();
        waitFor(() -> progress(queue).isEmpty());
        admin.deleteShareGroups(List.of(queue)).all().get();
        waitFor(() -> !isListed(queue));
        refused(GroupIdNotFoundException.class, () -> describe(queue));
    }

    /** Runs in the process of {@link CommandLine}. */
    void tools(CommandLine line) throws Exception {
        var queue = queue("tools");
        fill(queue, 3);
        line.succeed(ConsoleShareConsumer::main, "--topic", queue, "--group", queue, "--max-messages", "3",
            "--formatter-property", "print.delivery=true").shows("Delivery:1", "value-0").shows("Delivery:1", "value-2");
        waitFor(() -> hasLag(queue, 0) && describe(queue).groupState() == GroupState.EMPTY);
        CommandLine.Program tool = ShareGroupCommand::main;
        line.succeed(tool, "--list", "--state").shows(queue, "Empty");
        line.succeed(tool, "--describe", "--group", queue, "--state").shows("Empty", 0);
        line.succeed(tool, "--reset-offsets", "--group", queue, "--topic", queue, "--to-earliest", "--execute");
        waitFor(() -> line.succeed(tool, "--describe", "--group", queue).has(queue, queue, 0, 0, 3));
        line.succeed(tool, "--delete-offsets", "--group", queue, "--topic", queue).shows(queue, "Successful");
        line.succeed(tool, "--delete", "--group", queue).shows("was successful");
        waitFor(() -> !isListed(queue));
    }
}
