package live;

import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.ConcurrentLinkedQueue;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/** Kafka's client for refusal_cases.py, which describes the lines on standard input and output. */
final class ProduceLines {
    private ProduceLines() {}

    public static void main(String[] arguments) {
        int timeoutMs = Integer.parseInt(arguments[1]);
        Map<String, Object> settings = Map.of(
                "bootstrap.servers", arguments[0], "linger.ms", 0, "delivery.timeout.ms", timeoutMs, "request.timeout.ms", timeoutMs / 2,
                "retry.backoff.max.ms", 100);
        var outcomes = new ConcurrentLinkedQueue<String>();
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            for (var lines = new Scanner(System.in); lines.hasNextLine();) {
                var words = lines.nextLine().split(" ");
                if (words.length == 2) {
                    producer.send(new ProducerRecord<>(words[0], words[1]), (at, error) -> outcomes.add(words[1] + "=" + (error == null)));
                }
                while (!outcomes.isEmpty()) {
                    System.out.print(outcomes.poll() + " ");
                }
                System.out.println();
            }
        }
    }
}
