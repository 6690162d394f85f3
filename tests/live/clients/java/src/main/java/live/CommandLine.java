package live;

import static live.Checks.require;
import static live.Checks.same;
import static live.Checks.waitFor;

import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.regex.Pattern;
import org.apache.kafka.common.utils.internals.Exit;
import org.apache.kafka.tools.ConfigCommand;
import org.apache.kafka.tools.ConsoleProducer;
import org.apache.kafka.tools.DeleteRecordsCommand;
import org.apache.kafka.tools.GetOffsetShell;
import org.apache.kafka.tools.GroupsCommand;
import org.apache.kafka.tools.TopicCommand;
import org.apache.kafka.tools.TransactionsCommand;
import org.apache.kafka.tools.consumer.ConsoleConsumer;
import org.apache.kafka.tools.consumer.group.ConsumerGroupCommand;

/**
 * Kafka's command line: the programs behind kafka-topics.sh, kafka-consumer-groups.sh and others, with their arguments.
 * They run one after the other in this process, which saves the start of a virtual machine for each.
 */
final class CommandLine {
    interface Program {
        void main(String[] arguments) throws Exception;
    }

    /** What a program printed, and its exit status. */
    record Output(int status, String text) {
        /** Whether a line has these words, one after the other. */
        boolean has(Object... words) {
            var line = Arrays.stream(words).map(each -> Pattern.quote(each.toString())).reduce((a, b) -> a + "\\s+" + b);
            return Pattern.compile("(?m)(^|\\s)" + line.orElseThrow() + "([\\s.,]|$)").matcher(text).find();
        }

        Output shows(Object... words) {
            require(has(words), "no " + Arrays.toString(words) + " in: " + text);
            return this;
        }

        Output lacks(Object... words) {
            require(!has(words), Arrays.toString(words) + " in: " + text);
            return this;
        }
    }

    private static final class Exited extends Error {
        private static final long serialVersionUID = 1;
    }

    private final Cluster cluster;

    private CommandLine(Cluster cluster) {
        this.cluster = cluster;
    }

    public static void main(String[] arguments) throws InterruptedException {
        var checks = new Checks("java-cli");
        new CommandLine(new Cluster(arguments[0], "java-cli")).addTo(checks);
        checks.run(1);
    }

    private void addTo(Checks checks) {
        checks.add("kafka-topics: create, describe, alter, list, delete", this::topics);
        checks.add("kafka-configs: alter and describe", this::configs);
        checks.add("kafka-console-producer, kafka-console-consumer, kafka-get-offsets, kafka-delete-records", this::records);
        checks.add("kafka-transactions: list, describe, describe-producers, find-hanging, abort", this::transactions);
        checks.add("kafka-console-share-consumer, kafka-share-groups", () -> new ShareChecks(cluster).tools(this));
        new OperatorTools(this, cluster).addTo(checks);
        for (var protocol : GroupChecks.PROTOCOLS) {
            var suffix = " (group.protocol=" + protocol + ")";
            checks.add("kafka-consumer-groups: a group with a member" + suffix, () -> activeGroup(protocol));
            checks.add("kafka-consumer-groups --reset-offsets" + suffix, () -> resetOffsets(protocol));
            checks.add("kafka-consumer-groups --delete-offsets and --delete" + suffix, () -> delete(protocol));
        }
    }

    Output run(Program program, String... arguments) throws Exception {
        return runAt(cluster.bootstrap, program, arguments);
    }

    static Output runAt(String bootstrap, Program program, String... arguments) throws Exception {
        var all = new ArrayList<>(List.of("--bootstrap-server", bootstrap));
        all.addAll(List.of(arguments));
        var status = new ArrayList<Integer>();
        Exit.setExitProcedure((code, message) -> {
            status.add(code);
            throw new Exited();
        });
        var printed = new ByteArrayOutputStream();
        var out = System.out;
        var err = System.err;
        try (var stream = new PrintStream(printed, true, StandardCharsets.UTF_8)) {
            System.setOut(stream);
            System.setErr(stream);
            program.main(all.toArray(String[]::new));
        } catch (Exited end) {
            // The status is noted.
        } finally {
            System.setOut(out);
            System.setErr(err);
            Exit.resetExitProcedure();
        }
        return new Output(status.isEmpty() ? 0 : status.get(0), printed.toString(StandardCharsets.UTF_8));
    }

    Output succeed(Program program, String... arguments) throws Exception {
        var output = run(program, arguments);
        same(output.status, 0, "exit status with the output " + output.text);
        return output;
    }

    private Output groups(String... arguments) throws Exception {
        return succeed(ConsumerGroupCommand::main, arguments);
    }

    private void topics() throws Exception {
        var name = cluster.prefix + "topic";
        succeed(TopicCommand::main, "--create", "--topic", name, "--partitions", "3", "--config", "retention.ms=3600000")
            .shows("Created topic", name + ".");
        waitFor(() -> cluster.partitions(name) == 3);
        succeed(TopicCommand::main, "--describe", "--topic", name).shows("PartitionCount: 3")
            .shows("Topic:", name, "Partition: 2", "Leader:");
        same(run(TopicCommand::main, "--create", "--topic", name).shows("exists").status, 1, "exit status");
        succeed(TopicCommand::main, "--create", "--topic", name, "--if-not-exists");
        succeed(TopicCommand::main, "--alter", "--topic", name, "--partitions", "5");
        waitFor(() -> cluster.partitions(name) == 5);
        succeed(TopicCommand::main, "--list").shows(name);
        succeed(TopicCommand::main, "--delete", "--topic", name);
        waitFor(() -> cluster.partitions(name) == 0);
        succeed(TopicCommand::main, "--list").lacks(name);
        same(run(TopicCommand::main, "--describe", "--topic", name).shows("does not exist").status, 1, "exit status");
    }

    private void configs() throws Exception {
        var name = cluster.topic("configs", 1);
        var entity = List.of("--entity-type", "topics", "--entity-name", name);
        Program describe = more -> ConfigCommand.main(join(more, entity, "--describe"));
        Program alter = more -> ConfigCommand.main(join(more, entity, "--alter"));
        succeed(alter, "--add-config", "retention.ms=7200000,max.message.bytes=54321").shows("Completed updating config");
        waitFor(() -> succeed(describe).has("max.message.bytes=54321"));
        succeed(describe).shows("retention.ms=7200000");
        succeed(alter, "--delete-config", "retention.ms");
        waitFor(() -> !succeed(describe).has("retention.ms=7200000"));
        succeed(describe).shows("max.message.bytes=54321");
    }

    private static String[] join(String[] first, List<String> then, String last) {
        var all = new ArrayList<>(List.of(first));
        all.addAll(then);
        all.add(last);
        return all.toArray(String[]::new);
    }

    private void records() throws Exception {
        var name = cluster.topic("console", 1);
        var input = System.in;
        System.setIn(new ByteArrayInputStream("a:1\nb:2\nc:3\n".getBytes(StandardCharsets.UTF_8)));
        try {
            // By default the tool drops a record after four attempts of 1.5 s each, which a slow disk can outlast.
            succeed(ConsoleProducer::main, "--topic", name, "--request-timeout-ms", "30000",
                "--reader-property", "parse.key=true", "--reader-property", "key.separator=:");
        } finally {
            System.setIn(input);
        }
        var consumer = List.of("--topic", name, "--group", name, "--formatter-property", "print.key=true", "--max-messages");
        Program next = more -> ConsoleConsumer.main(join(more, consumer, "1"));
        succeed(next, "--from-beginning").shows("a", "1").lacks("b", "2");
        succeed(next).shows("b", "2").lacks("a", "1").lacks("c", "3");
        succeed(GetOffsetShell::main, "--topic", name).shows(name + ":0:3");
        var before = Files.createTempFile("live-", ".json");
        try {
            Files.writeString(before,
                "{\"version\": 1, \"partitions\": [{\"topic\": \"" + name + "\", \"partition\": 0, \"offset\": 2}]}");
            succeed(DeleteRecordsCommand::main, "--offset-json-file", before.toString()).shows("low_watermark: 2");
        } finally {
            Files.delete(before);
        }
        succeed(GetOffsetShell::main, "--topic", name, "--time", "earliest").shows(name + ":0:2");
    }

    /** A member that has read and committed ten records of each of two partitions, in a group that is named as its topic. */
    private Member member(String protocol, String name) throws Exception {
        var topic = cluster.topic(protocol + "-" + name, 2);
        cluster.append(topic, 2, 10);
        var settings = Member.settings(cluster.bootstrap, protocol, topic);
        settings.put("client.id", "reader");
        var member = new Member(settings, topic);
        waitFor(() -> member.read().size() == 20);
        member.ask(consumer -> {
            consumer.commitSync();
            return null;
        });
        return member;
    }

    private void activeGroup(String protocol) throws Exception {
        var group = cluster.prefix + protocol + "-active";
        try (var member = member(protocol, "active")) {
            cluster.append(group, 1, 5);
            waitFor(() -> member.read().size() == 25);
            groups("--list").shows(group);
            groups("--list", "--state").shows(group, "Stable");
            groups("--list", "--state", "Empty").lacks(group);
            groups("--list", "--type").shows(group, protocol.equals("classic") ? "Classic" : "Consumer");
            succeed(GroupsCommand::main, "--list", "--consumer").shows(group);
            var id = member.ask(consumer -> consumer.groupMetadata().memberId());
            groups("--describe", "--group", group).shows(group, group, 0, 10, 15, 5, id, "/127.0.0.1", "reader")
                .shows(group, group, 1, 10, 10, 0, id, "/127.0.0.1", "reader");
            groups("--describe", "--group", group, "--offsets").shows(group, group, 0, 10, 15, 5, id);
            groups("--describe", "--group", group, "--members").shows(group, id, "/127.0.0.1", "reader", 2);
            groups("--describe", "--group", group, "--members", "--verbose").shows(group + ":0,1");
            var strategy = protocol.equals("classic") ? "range" : "uniform";
            var coordinator = cluster.admin.describeConsumerGroups(List.of(group)).all().get().get(group).coordinator();
            groups("--describe", "--group", group, "--state").shows(
                group, coordinator.host() + ":" + coordinator.port(), "(" + coordinator.id() + ")", strategy, "Stable", 1);
            groups("--reset-offsets", "--group", group, "--to-earliest", "--topic", group, "--execute")
                .shows("can only be reset if the group '" + group + "' is inactive");
            groups("--delete", "--group", group).shows("could not be deleted");
        }
        groups("--describe", "--group", group).shows("has no active members.")
            .shows(group, group, 0, 15, 15, 0, "-", "-", "-");
    }

    private void transactions() throws Exception {
        var topic = cluster.topic("transactions", 1);
        Program tool = TransactionsCommand::main;
        try (var producer = TransactionChecks.producer(cluster, topic, 600_000)) {
            TransactionChecks.begin(producer, topic, "stuck");
            cluster.append(topic, 1, 1);
            var state = cluster.admin.describeTransactions(List.of(topic)).description(topic).get();
            succeed(tool, "list").shows(topic, state.coordinatorId(), state.producerId(), "Ongoing");
            succeed(tool, "describe", "--transactional-id", topic).shows("Ongoing", 600_000).shows(topic + "-0");
            succeed(tool, "describe-producers", "--topic", topic, "--partition", "0").shows(state.producerId(), 0, -1, 0);
            succeed(tool, "find-hanging", "--topic", topic, "--max-transaction-timeout", "0").lacks(topic);
            succeed(tool, "abort", "--topic", topic, "--partition", "0", "--start-offset", "0");
            TransactionChecks.expect(cluster, topic, 0, "value");
            succeed(tool, "forceTerminateTransaction", "--transactionalId", topic);
            succeed(tool, "describe", "--transactional-id", topic).shows("Empty");
        }
    }

    private void resetOffsets(String protocol) throws Exception {
        member(protocol, "reset").close();
        var group = cluster.prefix + protocol + "-reset";
        var reset = List.of("--reset-offsets", "--group", group);
        Program dryRun = more -> ConsumerGroupCommand.main(join(more, reset, "--dry-run"));
        Program execute = more -> ConsumerGroupCommand.main(join(more, reset, "--execute"));
        succeed(dryRun, "--all-topics", "--to-earliest").shows(group, group, 0, 0).shows(group, group, 1, 0);
        groups("--describe", "--group", group).shows(group, group, 0, 10, 10, 0).shows(group, group, 1, 10, 10, 0);
        succeed(execute, "--topic", group + ":1", "--to-offset", "4").shows(group, group, 1, 4).lacks(group, group, 0);
        groups("--describe", "--group", group).shows(group, group, 0, 10, 10, 0).shows(group, group, 1, 4, 10, 6);
        succeed(execute, "--topic", group, "--shift-by", "-3").shows(group, group, 0, 7).shows(group, group, 1, 1);
        succeed(execute, "--topic", group, "--to-datetime", "2020-01-01T00:00:00.000").shows(group, group, 0, 0);
        succeed(execute, "--topic", group, "--to-latest").shows(group, group, 1, 10);
        groups("--describe", "--group", group).shows(group, group, 0, 10, 10, 0).shows(group, group, 1, 10, 10, 0);
    }

    private void delete(String protocol) throws Exception {
        member(protocol, "deleted").close();
        var group = cluster.prefix + protocol + "-deleted";
        groups("--delete-offsets", "--group", group, "--topic", group + ":0").shows("Request succeeded")
            .shows(group, 0, "Successful");
        groups("--describe", "--group", group).shows(group, group, 1, 10, 10, 0).lacks(group, group, 0);
        groups("--delete", "--group", group).shows("was successful");
        groups("--list").lacks(group);
        groups("--delete", "--group", group).shows("could not be deleted");
        var described = run(ConsumerGroupCommand::main, "--describe", "--group", group).text;
        require(described.contains("GroupIdNotFoundException"), described);
    }
}
