package live;

import static live.Checks.refused;
import static live.Checks.same;
import static live.Checks.waitFor;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.admin.TransactionDescription;
import org.apache.kafka.clients.admin.TransactionState;
import org.apache.kafka.clients.consumer.Consumer;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.Producer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.ProducerFencedException;
import org.apache.kafka.common.errors.TimeoutException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Transactions. Clients from 4.0 on use the second protocol of KIP-890; {@link #main} runs with one of 3.9. */
final class TransactionChecks {
    private static final int PATIENT_MS = 600_000;
    private final Cluster cluster;
    private final int protocol;

    TransactionChecks(Cluster cluster, int protocol) {
        this.cluster = cluster;
        this.protocol = protocol;
    }

    public static void main(String[] arguments) throws InterruptedException {
        var checks = new Checks("java-3.9");
        new TransactionChecks(new Cluster(arguments[0], "java-old"), 1).addTo(checks);
        checks.run(4);
    }

    void addTo(Checks checks) {
        var suffix = " (transaction protocol " + protocol + ")";
        checks.add("read_committed skips aborted transactions and waits for open ones" + suffix, this::isolation);
        checks.add("a new producer fences the old one" + suffix, this::fencing);
        checks.add("a transaction times out" + suffix, this::timeout);
        checks.add("offsets take effect with their transaction" + suffix, this::offsets);
    }

    static Producer<String, String> producer(Cluster cluster, String id, int timeoutMs) {
        var producer = new KafkaProducer<>(
            Map.of("bootstrap.servers", cluster.bootstrap, "transactional.id", id, "transaction.timeout.ms", timeoutMs),
            new StringSerializer(), new StringSerializer());
        producer.initTransactions();
        return producer;
    }

    static Consumer<String, String> consumer(Cluster cluster, String group) {
        return new KafkaConsumer<>(
            Map.of("bootstrap.servers", cluster.bootstrap, "group.id", group, "isolation.level", "read_committed",
                "auto.offset.reset", "earliest", "enable.auto.commit", false),
            new StringDeserializer(), new StringDeserializer());
    }

    /** Begins a transaction, and writes the value to every partition. */
    static void begin(Producer<String, String> producer, String topic, String value) throws Exception {
        producer.beginTransaction();
        for (var partition : producer.partitionsFor(topic)) {
            producer.send(new ProducerRecord<>(topic, partition.partition(), null, value)).get();
        }
    }

    /** Checks the first committed values of a partition. */
    static void expect(Cluster cluster, String topic, int partition, String... values) {
        try (var consumer = consumer(cluster, topic)) {
            consumer.assign(List.of(new TopicPartition(topic, partition)));
            var found = new ArrayList<String>();
            while (found.size() < values.length) {
                consumer.poll(Duration.ofMillis(100)).forEach(record -> found.add(record.value()));
            }
            same(found, List.of(values), "committed values");
        }
    }

    private TransactionDescription describe(String id) throws Exception {
        return cluster.admin.describeTransactions(List.of(id)).description(id).get();
    }

    private void isolation() throws Exception {
        var topic = cluster.topic("isolated", 2);
        try (var producer = producer(cluster, topic, PATIENT_MS); var consumer = consumer(cluster, topic)) {
            begin(producer, topic, "first");
            producer.commitTransaction();
            begin(producer, topic, "aborted");
            producer.abortTransaction();
            begin(producer, topic, "open");
            cluster.append(topic, 2, 1);
            same(describe(topic).producerEpoch(), protocol == 2 ? 2 : 0, "the epoch after two transactions");
            var partition = new TopicPartition(topic, 0);
            same(consumer.endOffsets(List.of(partition)).get(partition), 4L, "the last stable offset");
            expect(cluster, topic, 0, "first");
            producer.commitTransaction();
            expect(cluster, topic, 1, "first", "open", "value");
        }
    }

    private void fencing() throws Exception {
        var topic = cluster.topic("fenced-producer", 1);
        try (var old = producer(cluster, topic, PATIENT_MS)) {
            begin(old, topic, "old");
            try (var next = producer(cluster, topic, PATIENT_MS)) {
                begin(next, topic, "new");
                refused(ProducerFencedException.class, old::commitTransaction);
                next.commitTransaction();
            }
        }
        expect(cluster, topic, 0, "new");
    }

    private void timeout() throws Exception {
        var topic = cluster.topic("timed-out", 1);
        var producer = producer(cluster, topic, 1000);
        producer.beginTransaction();
        producer.send(new ProducerRecord<>(topic, "late"));
        waitFor(() -> describe(topic).state() == TransactionState.COMPLETE_ABORT);
        producer.close(Duration.ZERO);
        cluster.append(topic, 1, 1);
        expect(cluster, topic, 0, "value");
    }

    private void offsets() throws Exception {
        var topic = cluster.topic("transformed", 1);
        var partition = new TopicPartition(topic, 0);
        try (var producer = producer(cluster, topic, PATIENT_MS); var consumer = consumer(cluster, topic)) {
            consumer.subscribe(List.of(topic));
            waitFor(() -> consumer.poll(Duration.ofMillis(100)).isEmpty() && !consumer.assignment().isEmpty());
            // This completes the lookup that the poll began. Otherwise `committed` would return its answer.
            same(consumer.position(partition), 0L, "the first position");
            long offset = 5;
            for (Runnable end : List.<Runnable>of(producer::commitTransaction, producer::abortTransaction)) {
                producer.beginTransaction();
                producer.sendOffsetsToTransaction(Map.of(partition, new OffsetAndMetadata(offset++)), consumer.groupMetadata());
                refused(TimeoutException.class, () -> consumer.committed(consumer.assignment(), Duration.ofMillis(500)));
                end.run();
                same(consumer.committed(consumer.assignment()).get(partition).offset(), 5L, "the committed offset");
            }
        }
    }
}
