package live;

import static live.Checks.require;
import static live.Checks.same;
import static live.Checks.waitFor;

import java.nio.file.Files;
import java.util.List;
import java.util.TreeSet;
import live.CommandLine.Output;
import live.CommandLine.Program;
import org.apache.kafka.tools.BrokerApiVersionsCommand;
import org.apache.kafka.tools.ConfigCommand;
import org.apache.kafka.tools.FeatureCommand;
import org.apache.kafka.tools.LeaderElectionCommand;
import org.apache.kafka.tools.LogDirsCommand;
import org.apache.kafka.tools.MetadataQuorumCommand;
import org.apache.kafka.tools.TopicCommand;
import org.apache.kafka.tools.VerifiableConsumer;
import org.apache.kafka.tools.VerifiableProducer;
import org.apache.kafka.tools.reassign.ReassignPartitionsCommand;

/** The programs of Kafka's command line that look after brokers. They run in the process of {@link CommandLine}. */
record OperatorTools(CommandLine line, Cluster cluster) {
    void addTo(Checks checks) {
        checks.add("kafka-configs: defaults of brokers, synonyms", this::settings);
        checks.add("kafka-configs: quotas", this::quotas);
        checks.add("kafka-log-dirs", this::logDirs);
        checks.add("kafka-reassign-partitions: generate, execute with a throttle, verify", this::reassign);
        checks.add("kafka-leader-election", this::elect);
        checks.add("kafka-metadata-quorum, kafka-features, kafka-broker-api-versions", this::describe);
        checks.add("kafka-verifiable-producer, kafka-verifiable-consumer", this::verifiable);
    }

    private Output run(Program program, String arguments) throws Exception {
        return line.succeed(program, arguments.split(" "));
    }

    private boolean isDescribed(String entity, String text) throws Exception {
        return run(ConfigCommand::main, entity + " --describe").text().contains(text);
    }

    private void settings() throws Exception {
        var topic = "--topic " + cluster.prefix + "settings";
        run(TopicCommand::main, topic + " --create --config flush.messages=1 --config segment.jitter.ms=5");
        run(ConfigCommand::main, "--broker-defaults --alter --add-config log.roll.jitter.ms=7");
        waitFor(() -> isDescribed("--broker-defaults", "log.roll.jitter.ms=7"));
        waitFor(() -> isDescribed(topic, "segment.jitter.ms=5, DYNAMIC_DEFAULT_BROKER_CONFIG:log.roll.jitter.ms=7"));
        run(ConfigCommand::main, "--broker-defaults --alter --delete-config log.roll.jitter.ms");
        waitFor(() -> !isDescribed("--broker-defaults", "log.roll.jitter.ms"));
    }

    private void quotas() throws Exception {
        var client = "--client " + cluster.prefix + "limited";
        run(ConfigCommand::main, client + " --alter --add-config producer_byte_rate=1024");
        waitFor(() -> isDescribed(client, "producer_byte_rate=1024"));
        run(ConfigCommand::main, client + " --alter --delete-config producer_byte_rate");
        waitFor(() -> !isDescribed(client, "producer_byte_rate"));
    }

    private void logDirs() throws Exception {
        var name = cluster.topic("sizes", 2);
        cluster.append(name, 1, 100);
        // A node answers REQUEST_TIMED_OUT when a shard is slow to report its sizes, and the tool does not retry.
        Output output;
        do {
            output = line.run(LogDirsCommand::main, "--describe", "--topic-list", name);
        } while (output.status() != 0 && output.text().contains("TimeoutException"));
        var text = output.text();
        same(output.status(), 0, "exit status with the output " + text);
        require(text.contains(name + "-1\",\"size\":0,") && text.matches("(?s).*-0\",\"size\":\\d{4},.*"), text);
    }

    /** Moves a partition to another node, or to its own if there is only one. */
    private void reassign() throws Exception {
        var name = cluster.topic("moved", 1);
        cluster.append(name, 1, 100);
        var nodes = new TreeSet<Integer>();
        cluster.admin.describeMetadataQuorum().quorumInfo().get().voters().forEach(voter -> nodes.add(voter.replicaId()));
        int from = cluster.admin.describeTopics(List.of(name)).allTopicNames().get().get(name).partitions().get(0).leader().id();
        int to = from == nodes.first() ? nodes.last() : nodes.first();
        var file = Files.createTempFile("live-", ".json");
        try {
            Files.writeString(file, "{\"version\": 1, \"topics\": [{\"topic\": \"" + name + "\"}]}");
            var text = run(ReassignPartitionsCommand::main,
                "--generate --broker-list " + to + " --topics-to-move-json-file " + file).text().strip();
            Files.writeString(file, text.substring(text.lastIndexOf('\n')));
            var plan = " --reassignment-json-file " + file;
            run(ReassignPartitionsCommand::main, "--execute --throttle 1000000" + plan).shows("Successfully started");
            waitFor(() -> isDescribed("--broker " + from, "leader.replication.throttled.rate=1000000"));
            waitFor(() -> run(ReassignPartitionsCommand::main, "--verify" + plan).has(name + "-0 is completed"));
            waitFor(() -> !isDescribed("--broker " + from, "throttled") && !isDescribed("--topic " + name, "throttled"));
        } finally {
            Files.delete(file);
        }
    }

    private void elect() throws Exception {
        var name = cluster.topic("elected", 1);
        run(LeaderElectionCommand::main, "--election-type preferred --partition 0 --topic " + name).shows("already elected");
        run(LeaderElectionCommand::main, "--election-type unclean --all-topic-partitions");
    }

    private void describe() throws Exception {
        run(MetadataQuorumCommand::main, "describe --status").shows("ClusterId:", cluster.admin.describeCluster().clusterId().get());
        run(MetadataQuorumCommand::main, "describe --replication").shows("Leader");
        // Other checks raise the level meanwhile, so only the highest one is sure not to be a step back.
        var highest = run(FeatureCommand::main, "describe").text().replaceAll("(?s).*highwater\\.version.*?SupportedMaxVersion: (\\d+).*", "$1");
        run(FeatureCommand::main, "upgrade --feature highwater.version=" + highest).shows("was upgraded to " + highest);
        run(FeatureCommand::main, "describe").shows("FinalizedVersionLevel: 4.1-IV1");
        same(line.run(FeatureCommand::main, "downgrade", "--feature", "highwater.version=1").status(), 1, "exit status");
        line.succeed(BrokerApiVersionsCommand::main).shows("DescribeLogDirs(35): 1 to 4");
    }

    private void verifiable() throws Exception {
        var name = cluster.prefix + "verified";
        run(VerifiableProducer::main, "--max-messages 50 --topic " + name);
        same(cluster.partitions(name), 1, "partitions of a topic that a producer creates");
        var text = run(VerifiableConsumer::main, "--max-messages 50 --topic " + name + " --group-id " + name).text();
        require(text.contains("\"maxOffset\":49") && text.contains("\"offset\":50") && text.contains("\"success\":true"), text);
    }
}
