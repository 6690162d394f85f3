package live;

import java.io.IOException;
import java.time.Duration;
import java.util.List;
import org.apache.kafka.clients.consumer.CommitFailedException;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

/** A process that is a member of a group and commits what it reads, until it is killed. */
final class MortalMember {
    private MortalMember() {}

    static Process start(String bootstrap, String protocol, String group, String topic) throws IOException {
        var java = System.getProperty("java.home") + "/bin/java";
        return new ProcessBuilder(java, "-Xmx128m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1",
            "-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "-cp", System.getProperty("java.class.path"),
            MortalMember.class.getName(), bootstrap, protocol, group, topic)
            .redirectOutput(ProcessBuilder.Redirect.INHERIT).redirectError(ProcessBuilder.Redirect.INHERIT).start();
    }

    public static void main(String[] arguments) {
        // Its input closes when the process that started it ends.
        var parent = new Thread(() -> {
            try {
                System.in.read();
            } catch (IOException closed) {
                // The same as its end.
            }
            Runtime.getRuntime().halt(1);
        });
        parent.setDaemon(true);
        parent.start();
        var settings = Member.settings(arguments[0], arguments[1], arguments[2]);
        GroupChecks.dieSoon(settings);
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(arguments[3]));
            while (true) {
                if (!consumer.poll(Duration.ofMillis(100)).isEmpty()) {
                    try {
                        consumer.commitSync();
                    } catch (CommitFailedException expired) {
                        // A pause can outlast the short session. The member then rejoins and reads the records again.
                    }
                }
            }
        }
    }
}
