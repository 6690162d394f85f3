import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.Scanner;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.IntStream;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.state.Stores;

/**
 * The Java applications of mirror_kafka.py. It reads the lines `start NAME BOOTSTRAP` and `stop NAME`, and prints
 * `NAME PARTITION OFFSET` for each consumed record, and `NAME` when an application has stopped.
 */
final class Applications {
    private static final String TOPIC = "transactional";
    /** The offsets and leader epochs of the consumers that have no group. */
    private static final Map<String, Map<TopicPartition, OffsetAndMetadata>> KEPT = new ConcurrentHashMap<>();

    public static void main(String[] arguments) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, why) -> {
            why.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        var running = new HashMap<String, AutoCloseable>();
        for (var input = new Scanner(System.in); input.hasNext();) {
            var verb = input.next();
            var name = input.next();
            if (verb.equals("start")) {
                running.put(name, name.equals("streams") ? count(input.next()) : consume(name, input.next()));
            } else {
                running.remove(name).close();
                System.out.println(name);
            }
        }
        Runtime.getRuntime().halt(0);
    }

    /** Counts records by the last character of their keys. Each start restores the counts from the changelog. */
    private static AutoCloseable count(String bootstrap) {
        var builder = new StreamsBuilder();
        builder.<String, String>stream(TOPIC)
            .groupBy((key, value) -> key.substring(key.length() - 1))
            .count(Materialized.as(Stores.inMemoryKeyValueStore("counts")))
            .toStream()
            .mapValues(count -> count.toString())
            .to("counts");
        var settings = new Properties();
        settings.putAll(Map.of(
            "bootstrap.servers", bootstrap, "application.id", "streams", "processing.guarantee", "exactly_once_v2",
            "statestore.cache.max.bytes", 0, "commit.interval.ms", 500, "repartition.purge.interval.ms", 1000,
            "producer.transaction.timeout.ms", 600_000,
            "default.key.serde", Serdes.StringSerde.class, "default.value.serde", Serdes.StringSerde.class));
        var streams = new KafkaStreams(builder.build(), settings);
        streams.start();
        return streams;
    }

    /** `java-PROTOCOL` is a group's member. Any other consumer keeps its positions, and fails rather than reset them. */
    private static AutoCloseable consume(String name, String bootstrap) {
        var isMember = name.startsWith("java-");
        var settings = new HashMap<String, Object>(Map.of(
            "bootstrap.servers", bootstrap, "isolation.level", "read_committed", "enable.auto.commit", false,
            "auto.offset.reset", isMember ? "earliest" : "none", "default.api.timeout.ms", 600_000));
        if (isMember) {
            settings.putAll(Map.of("group.id", name, "group.protocol", name.substring("java-".length())));
        }
        var kept = KEPT.computeIfAbsent(name, absent -> new HashMap<>());
        var stops = new AtomicBoolean();
        var thread = new Thread(() -> {
            try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
                if (isMember) {
                    consumer.subscribe(List.of(TOPIC));
                } else {
                    consumer.assign(IntStream.range(0, 3).mapToObj(index -> new TopicPartition(TOPIC, index)).toList());
                    consumer.assignment().forEach(each -> consumer.seek(each, kept.getOrDefault(each, new OffsetAndMetadata(0))));
                }
                while (!stops.get()) {
                    var records = consumer.poll(Duration.ofMillis(200));
                    records.forEach(record -> System.out.println(name + " " + record.partition() + " " + record.offset()));
                    kept.putAll(records.nextOffsets());
                    if (isMember && !records.isEmpty()) {
                        consumer.commitSync();
                    }
                }
                if (!isMember) {
                    kept.values().forEach(position -> position.leaderEpoch().orElseThrow());
                }
            }
        });
        thread.start();
        return () -> {
            stops.set(true);
            thread.join();
        };
    }
}
