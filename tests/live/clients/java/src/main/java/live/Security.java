package live;

import static live.Checks.refused;
import static live.Checks.same;
import static live.Checks.waitFor;

import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Properties;
import java.util.Scanner;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.errors.SaslAuthenticationException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.apache.kafka.tools.AclCommand;
import org.apache.kafka.tools.ConfigCommand;

/** Kafka's own client for security.py, which describes the lines on standard input and output. */
record Security(String bootstrap, String protocol, String mechanism, String user, String secret, String certificate, String topic) {
    private static final String PACKAGE = "org.apache.kafka.common.security.";

    public static void main(String[] arguments) {
        for (var lines = new Scanner(System.in); lines.hasNextLine();) {
            var f = lines.nextLine().split("\t");
            var each = new Security(f[0], f[1], f[2], f[3], f[4], f[5], f[6]);
            try {
                if (each.topic.equals("tools")) {
                    each.administer();
                } else {
                    each.writeAndRead();
                }
                System.out.println("ok");
            } catch (Exception | AssertionError why) {
                System.out.println((why + " " + why.getCause()).replaceAll("\\s+", " "));
            }
        }
    }

    private Properties settings() throws Exception {
        var all = new Properties();
        all.put("bootstrap.servers", bootstrap);
        all.put("security.protocol", protocol);
        all.put("ssl.truststore.type", "PEM");
        all.put("ssl.truststore.location", "ca.crt");
        if (!certificate.isEmpty()) {
            all.put("ssl.keystore.type", "PEM");
            all.put("ssl.keystore.location", certificate);
        }
        if (mechanism.isEmpty()) {
            return all;
        }
        all.put("sasl.mechanism", mechanism);
        if (mechanism.equals("OAUTHBEARER")) {
            var url = Files.writeString(Path.of("token"), secret).toUri().toString();
            System.setProperty("org.apache.kafka.sasl.oauthbearer.allowed.urls", url);
            all.put("sasl.oauthbearer.token.endpoint.url", url);
            all.put("sasl.login.callback.handler.class", PACKAGE + "oauthbearer.OAuthBearerLoginCallbackHandler");
            all.put("sasl.jaas.config", PACKAGE + "oauthbearer.OAuthBearerLoginModule required;");
        } else {
            var module = PACKAGE + (mechanism.equals("PLAIN") ? "plain.PlainLoginModule" : "scram.ScramLoginModule");
            all.put("sasl.jaas.config", "%s required username=\"%s\" password=\"%s\";".formatted(module, user, secret));
        }
        return all;
    }

    /** The producer is idempotent, and no ACL allows it anything on the cluster (redpanda-data/redpanda#3366). */
    private void writeAndRead() throws Exception {
        var settings = settings();
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            producer.send(new ProducerRecord<>(topic, "record")).get();
        }
        settings.put("group.id", topic);
        settings.put("auto.offset.reset", "earliest");
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(topic));
            same(consumer.poll(Duration.ofMinutes(2)).iterator().next().value(), "record", "the value");
            consumer.commitSync();
        }
    }

    private boolean isLoginRefused() throws Exception {
        try (var consumer = new KafkaConsumer<>(settings(), new StringDeserializer(), new StringDeserializer())) {
            consumer.listTopics();
            return false;
        } catch (SaslAuthenticationException why) {
            return true;
        }
    }

    private CommandLine.Output run(CommandLine.Program program, String words) throws Exception {
        var output = CommandLine.runAt(bootstrap, program, ("--command-config admin.properties " + words).split(" "));
        same(output.status(), 0, "exit status with the output " + output.text());
        return output;
    }

    private void administer() throws Exception {
        try (var file = Files.newOutputStream(Path.of("admin.properties"))) {
            settings().store(file, null);
        }
        var bob = new Security(bootstrap, protocol, "SCRAM-SHA-512", "bob", "secret", "", "of-bob");
        var acls = " --force --allow-principal User:bob --producer --consumer --topic of- --group of- --resource-pattern-type prefixed";
        var list = "--list --topic of-bob --resource-pattern-type match";
        run(AclCommand::main, "--add" + acls);
        run(ConfigCommand::main, "--alter --user bob --add-config SCRAM-SHA-512=[iterations=8192,password=secret]");
        bob.writeAndRead();
        waitFor(() -> run(AclCommand::main, list).has("(principal=User:bob,", "host=*,", "operation=WRITE"));
        waitFor(() -> run(ConfigCommand::main, "--describe --user bob").has("SCRAM-SHA-512=iterations=8192"));
        run(ConfigCommand::main, "--alter --user bob --delete-config SCRAM-SHA-512");
        run(AclCommand::main, "--remove" + acls);
        waitFor(() -> !run(AclCommand::main, list).text().contains("User:bob"));
        // Another node may have given that answer, while the bootstrap node still knows the user.
        waitFor(bob::isLoginRefused);
        refused(SaslAuthenticationException.class, bob::writeAndRead);
    }
}
