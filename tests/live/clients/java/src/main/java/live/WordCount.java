package live;

import static live.Checks.require;
import static live.Checks.same;

import java.nio.file.Files;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.utils.Utils;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.errors.StreamsUncaughtExceptionHandler.StreamThreadExceptionResponse;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.state.Stores;

/** Kafka Streams counts words with exactly_once_v2. Its thread dies within a transaction, and another one takes over. */
final class WordCount {
    private static final int ROUNDS = 2;
    private static final int LINES = 50;

    private WordCount() {}

    static void check(Cluster cluster) throws Exception {
        var lines = cluster.topic("lines", 2);
        var counts = cluster.topic("counts", 1);
        var counted = new AtomicInteger();
        var builder = new StreamsBuilder();
        builder.<String, String>stream(lines)
            .flatMapValues(line -> List.of(line.split(" ")))
            .groupBy((key, word) -> word)
            .count(Materialized.as(Stores.inMemoryKeyValueStore("counts")))
            .toStream()
            .peek((word, count) -> {
                if (counted.incrementAndGet() == 9 * LINES) {
                    // The transaction's records reach the logs meanwhile.
                    Utils.sleep(300);
                    throw new IllegalStateException("the planned failure");
                }
            })
            .mapValues(count -> count.toString())
            .to(counts);
        var folder = Files.createTempDirectory("word-count");
        var settings = new Properties();
        settings.putAll(Map.of(
            "bootstrap.servers", cluster.bootstrap, "application.id", cluster.prefix + "words",
            "processing.guarantee", "exactly_once_v2", "state.dir", folder.toString(), "statestore.cache.max.bytes", 0,
            "default.key.serde", Serdes.StringSerde.class, "default.value.serde", Serdes.StringSerde.class,
            "session.timeout.ms", 6000, "heartbeat.interval.ms", 500));
        try (var streams = new KafkaStreams(builder.build(), settings);
            var producer = TransactionChecks.producer(cluster, lines, 600_000);
            var consumer = TransactionChecks.consumer(cluster, counts)) {
            streams.setUncaughtExceptionHandler(why -> StreamThreadExceptionResponse.REPLACE_THREAD);
            streams.start();
            consumer.assign(List.of(new TopicPartition(counts, 0)));
            var found = new HashMap<String, Integer>();
            for (int sent = LINES; sent <= ROUNDS * LINES; sent += LINES) {
                TransactionChecks.begin(producer, lines, "aborted");
                producer.abortTransaction();
                producer.beginTransaction();
                for (int n = 0; n < LINES; n++) {
                    producer.send(new ProducerRecord<>(lines, n % 2, null, "to be or not to be"));
                }
                producer.commitTransaction();
                while (found.values().stream().mapToInt(count -> count).sum() < 6 * sent) {
                    for (var record : consumer.poll(Duration.ofMillis(100))) {
                        same(record.value(), found.merge(record.key(), 1, Integer::sum).toString(), record.key());
                    }
                }
                same(found, Map.of("to", 2 * sent, "be", 2 * sent, "or", sent, "not", sent), "the counts");
            }
            require(counted.get() > 6 * ROUNDS * LINES, "no word was processed again");
        } finally {
            Utils.delete(folder.toFile());
        }
    }
}
