package live;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicLong;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * Compares the throughput of one producer with 100 ms transactions and without. Both write records of 1 KiB to six
 * partitions with up to three replicas, in alternating rounds. The first round warms up.
 */
final class TransactionSpeed {
    private static final int ROUNDS = 7;
    private static final long ROUND_NANOS = 2_000_000_000;
    private static final long TRANSACTION_NANOS = 100_000_000;

    private TransactionSpeed() {}

    public static void main(String[] arguments) throws Exception {
        var cluster = new Cluster(arguments[0], "speed");
        var replicas = (short) Math.min(3, cluster.admin.describeCluster().nodes().get().size());
        var topic = new NewTopic(cluster.prefix + "topic", 6, replicas)
            .configs(Map.of("segment.bytes", "33554432", "retention.bytes", "33554432"));
        cluster.admin.createTopics(List.of(topic)).all().get();
        var shares = new ArrayList<Double>();
        for (int round = 0; round <= ROUNDS; round++) {
            double plain = measure(cluster, topic.name(), false);
            double transactional = measure(cluster, topic.name(), true);
            if (round > 0) {
                System.out.printf("idempotent %.1f MB/s, transactions %.1f MB/s%n", plain, transactional);
                shares.add(100 * transactional / plain);
            }
        }
        cluster.admin.deleteTopics(List.of(topic.name())).all().get();
        shares.sort(null);
        System.out.printf("ok      java-speed: transactions reach %.0f %% (median; %.0f to %.0f %%)%n",
            shares.get(ROUNDS / 2), shares.get(0), shares.get(ROUNDS - 1));
    }

    /** Returns the acknowledged MB/s of one round. */
    private static double measure(Cluster cluster, String topic, boolean isTransactional) {
        // A commit first drains the buffer, so a large one would make transactions much longer than 100 ms.
        var settings = new HashMap<String, Object>(
            Map.of("bootstrap.servers", cluster.bootstrap, "batch.size", 128 << 10, "buffer.memory", 4 << 20));
        if (isTransactional) {
            settings.put("transactional.id", topic);
        }
        try (var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer())) {
            if (isTransactional) {
                producer.initTransactions();
            }
            producer.partitionsFor(topic);
            var record = new ProducerRecord<byte[], byte[]>(topic, new byte[1024]);
            var bytes = new AtomicLong();
            long began = System.nanoTime();
            while (System.nanoTime() - began < ROUND_NANOS) {
                if (isTransactional) {
                    producer.beginTransaction();
                }
                for (long since = System.nanoTime(); System.nanoTime() - since < TRANSACTION_NANOS;) {
                    producer.send(record, (done, error) -> bytes.addAndGet(error == null ? record.value().length : 0));
                }
                if (isTransactional) {
                    producer.commitTransaction();
                }
            }
            producer.flush();
            return bytes.get() * 1e3 / (System.nanoTime() - began);
        }
    }
}
