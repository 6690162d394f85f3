package live;

import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/** Kafka's client for sequence_cases.py, which describes the lines on standard input and output. */
final class TransactLines {
    private TransactLines() {}

    public static void main(String[] arguments) throws InterruptedException {
        var topic = arguments[1];
        Map<String, Object> settings = Map.of("bootstrap.servers", arguments[0], "transactional.id", topic);
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            producer.initTransactions();
            for (var lines = new Scanner(System.in); lines.hasNextLine();) {
                producer.beginTransaction();
                try {
                    producer.send(new ProducerRecord<>(topic, lines.nextLine())).get();
                    producer.commitTransaction();
                    System.out.println("committed");
                } catch (ExecutionException refused) {
                    producer.abortTransaction();
                    System.out.println("aborted " + refused.getCause());
                }
            }
        }
    }
}
