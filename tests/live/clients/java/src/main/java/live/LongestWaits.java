package live;

import java.time.Duration;
import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.LongDeserializer;
import org.apache.kafka.common.serialization.LongSerializer;

/** Kafka's client for move_waits.py, which describes the lines on standard input and output. */
final class LongestWaits {
    private static final long INTERVAL_NANOS = 1_000_000;
    private static final AtomicLong ACKNOWLEDGED = new AtomicLong();
    private static final AtomicLong READ = new AtomicLong();

    private LongestWaits() {}

    public static void main(String[] arguments) {
        Map<String, Object> settings = Map.of("bootstrap.servers", arguments[0]);
        new Thread(() -> produce(settings, arguments[1])).start();
        new Thread(() -> consume(settings, arguments[1])).start();
        for (var lines = new Scanner(System.in); lines.hasNextLine(); lines.nextLine()) {
            System.out.println(ACKNOWLEDGED.getAndSet(0) / 1e6 + " " + READ.getAndSet(0) / 1e6);
        }
        Runtime.getRuntime().halt(0);
    }

    private static void produce(Map<String, Object> settings, String topic) {
        try (var producer = new KafkaProducer<>(settings, new LongSerializer(), new LongSerializer())) {
            while (true) {
                long sent = System.nanoTime();
                producer.send(new ProducerRecord<>(topic, 0, null, sent), (done, error) -> note(ACKNOWLEDGED, sent));
                LockSupport.parkNanos(INTERVAL_NANOS);
            }
        }
    }

    private static void consume(Map<String, Object> settings, String topic) {
        try (var consumer = new KafkaConsumer<>(settings, new LongDeserializer(), new LongDeserializer())) {
            consumer.assign(consumer.partitionsFor(topic).stream().map(each -> new TopicPartition(topic, each.partition())).toList());
            while (true) {
                consumer.poll(Duration.ofSeconds(1)).forEach(record -> note(READ, record.value()));
            }
        }
    }

    private static void note(AtomicLong longest, long sent) {
        longest.accumulateAndGet(System.nanoTime() - sent, Math::max);
    }
}
