package live;

import static live.Checks.refused;
import static live.Checks.require;
import static live.Checks.same;
import static live.Checks.waitFor;

import java.time.Duration;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;
import java.util.regex.Pattern;
import org.apache.kafka.clients.admin.NewPartitions;
import org.apache.kafka.clients.consumer.CommitFailedException;
import org.apache.kafka.clients.consumer.CooperativeStickyAssignor;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.consumer.RangeAssignor;
import org.apache.kafka.clients.consumer.RoundRobinAssignor;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.FencedInstanceIdException;
import org.apache.kafka.common.errors.InconsistentGroupProtocolException;
import org.apache.kafka.common.errors.InvalidSessionTimeoutException;
import org.apache.kafka.common.errors.OffsetMetadataTooLarge;
import org.apache.kafka.common.errors.UnreleasedInstanceIdException;
import org.apache.kafka.common.serialization.StringDeserializer;

/** Consumer groups with one of the client's two protocols. */
final class GroupChecks {
    /** The values of `group.protocol` that are checked; `consumer` is that of KIP-848. */
    static final List<String> PROTOCOLS = List.of("classic", "consumer");

    private final Cluster cluster;
    private final String protocol;

    GroupChecks(Cluster cluster, String protocol) {
        this.cluster = cluster;
        this.protocol = protocol;
    }

    void addTo(Checks checks) {
        // Those that wait longest come first.
        add(checks, "another member takes over, at the last commit, from one that was killed", this::death);
        add(checks, "a static member restarts without a rebalance", this::staticRestart);
        add(checks, "two members with one group.instance.id: only one stays", this::staticTwice);
        add(checks, "members that join and leave read each record once", this::joinAndLeave);
        add(checks, "partitions that stay with a member are not revoked", this::cooperative);
        add(checks, "a member that does not poll is put out and cannot commit", this::stalled);
        add(checks, "a pattern finds topics and partitions that are made later", this::pattern);
        add(checks, "members and commits that the group cannot take are refused", this::refusals);
        add(checks, "seek, pause and resume", this::positions);
        add(checks, "commitSync, commitAsync and automatic commits hold after a restart", this::commits);
    }

    private void add(Checks checks, String what, Checks.Body body) {
        checks.add("group.protocol=" + protocol + ": " + what, body);
    }

    private Map<String, Object> settings(String group) {
        return Member.settings(cluster.bootstrap, protocol, group);
    }

    private Map<String, Object> staticSettings(String group, String instance) {
        var settings = settings(group);
        settings.put("group.instance.id", instance);
        return settings;
    }

    private KafkaConsumer<String, String> consumer(Map<String, Object> settings, String topic) {
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
        return consumer;
    }

    private String topic(String name, int partitions) throws Exception {
        return cluster.topic(protocol + "-" + name, partitions);
    }

    /** Polls until so many records are there, and returns the places of them all. */
    private static List<String> read(KafkaConsumer<String, String> consumer, int count) {
        var places = new ArrayList<String>();
        while (places.size() < count) {
            for (var each : consumer.poll(Duration.ofMillis(100))) {
                places.add(Cluster.place(each.partition(), each.offset()));
            }
        }
        return places;
    }

    private void joinAndLeave() throws Exception {
        shareAndRead(topic("join", 4), settings(cluster.prefix + protocol + "-join"));
    }

    private void cooperative() throws Exception {
        var settings = settings(cluster.prefix + protocol + "-cooperative");
        if (protocol.equals("classic")) {
            settings.put("partition.assignment.strategy", CooperativeStickyAssignor.class.getName());
        }
        var revoked = shareAndRead(topic("cooperative", 4), settings);
        same(revoked.size(), 2, "partitions revoked of a member that kept two of four: " + revoked);
    }

    /**
     * Has a second member join and leave while records come in, and checks that together they read each record once.
     * Returns the partitions that were taken from the first one for the second.
     */
    private List<Integer> shareAndRead(String topic, Map<String, Object> settings) throws Exception {
        var written = new AtomicInteger();
        interface Writer {
            void until(Callable<Boolean> question) throws Exception;
        }
        Writer write = question -> waitFor(() -> {
            cluster.append(topic, 4, 1);
            written.incrementAndGet();
            return question.call();
        });
        try (var first = new Member(settings, topic)) {
            write.until(() -> first.assigned().size() == 4);
            var second = new Member(settings, topic);
            write.until(() -> first.assigned().size() == 2 && second.assigned().size() == 2);
            var all = new HashSet<>(first.assigned());
            all.addAll(second.assigned());
            same(all, Set.of(0, 1, 2, 3), "partitions of both");
            int before = second.read().size();
            write.until(() -> second.read().size() > before);
            var revoked = first.revoked();
            second.close();
            write.until(() -> first.assigned().size() == 4);
            int total = 4 * written.get();
            waitFor(() -> first.read().size() + second.read().size() >= total);
            var read = new ArrayList<>(first.read());
            read.addAll(second.read());
            same(Set.copyOf(read), Set.copyOf(Cluster.places(4, 0, written.get())), "records read");
            same(read.size(), total, "records read, those read twice too");
            return revoked;
        }
    }

    /** The server is to notice soon that such a member is dead. With the protocol `consumer` that is for it to say. */
    static void dieSoon(Map<String, Object> settings) {
        if (settings.get("group.protocol").equals("classic")) {
            settings.put("session.timeout.ms", 6000);
        }
    }

    private void death() throws Exception {
        var topic = topic("death", 4);
        var group = topic;
        cluster.append(topic, 4, 50);
        var dying = MortalMember.start(cluster.bootstrap, protocol, group, topic);
        try {
            waitFor(() -> {
                require(dying.isAlive(), "the other process has ended");
                var offsets = cluster.admin.listConsumerGroupOffsets(group).partitionsToOffsetAndMetadata().get();
                return offsets.size() == 4 && offsets.values().stream().allMatch(each -> each.offset() == 50);
            });
            try (var heir = new Member(settings(group), topic)) {
                waitFor(() -> heir.assigned().size() == 2);
                dying.destroyForcibly().waitFor();
                waitFor(() -> heir.assigned().size() == 4);
                cluster.append(topic, 4, 10);
                waitFor(() -> heir.read().size() >= 40);
                same(Set.copyOf(heir.read()), Set.copyOf(Cluster.places(4, 50, 60)), "records read");
            }
        } finally {
            dying.destroyForcibly();
        }
    }

    private void staticRestart() throws Exception {
        var topic = topic("static", 4);
        // One of them leads the group, and restarts too.
        var members = new ArrayList<Member>();
        for (var instance : List.of("one", "two")) {
            members.add(new Member(staticSettings(topic, instance), topic));
        }
        waitFor(() -> members.get(0).assigned().size() == 2 && members.get(1).assigned().size() == 2);
        // With the protocol `consumer`, a member learns its new epoch only after it has given up partitions.
        waitFor(() -> members.get(0).generation() == members.get(1).generation());
        for (int restarted = 0; restarted < 2; restarted++) {
            var stays = members.get(1 - restarted);
            var before = members.get(restarted).assigned();
            int generation = stays.generation();
            var revoked = stays.revoked();
            members.get(restarted).close();
            var again = new Member(staticSettings(topic, List.of("one", "two").get(restarted)), topic);
            members.set(restarted, again);
            waitFor(() -> !again.assigned().isEmpty());
            same(again.assigned(), before, "partitions after the restart");
            cluster.append(topic, 4, 1);
            int records = restarted + 1;
            waitFor(() -> stays.read().size() >= 2 * records && !again.read().isEmpty());
            same(stays.revoked(), revoked, "partitions revoked of the member that stayed");
            same(stays.generation(), generation, "its generation");
        }
        for (var member : members) {
            member.close();
        }
    }

    private void staticTwice() throws Exception {
        var topic = topic("twice", 2);
        try (var first = new Member(staticSettings(topic, "one"), topic)) {
            waitFor(() -> first.assigned().size() == 2);
            try (var second = new Member(staticSettings(topic, "one"), topic)) {
                // The classic protocol puts out the older member, the other one refuses the newer.
                if (protocol.equals("classic")) {
                    refused(FencedInstanceIdException.class, () -> { throw first.awaitFailure(); });
                    waitFor(() -> second.assigned().size() == 2);
                } else {
                    refused(UnreleasedInstanceIdException.class, () -> { throw second.awaitFailure(); });
                    same(first.assigned().size(), 2, "partitions of the first");
                }
            }
        }
    }

    private void stalled() throws Exception {
        var topic = topic("stalled", 2);
        cluster.append(topic, 2, 10);
        var settings = settings(topic);
        settings.put("max.poll.interval.ms", 3000);
        try (var stalled = consumer(settings, topic)) {
            read(stalled, 20);
            try (var other = new Member(settings(topic), topic)) {
                waitFor(() -> other.assigned().size() == 2);
                // With offsets: the client may have forgotten its own with its partitions.
                var offsets = Map.of(new TopicPartition(topic, 0), new OffsetAndMetadata(10));
                refused(CommitFailedException.class, () -> stalled.commitSync(offsets));
                waitFor(() -> other.read().size() >= 20);
                while (stalled.assignment().size() != 1 || other.assigned().size() != 1) {
                    stalled.poll(Duration.ofMillis(100));
                }
            }
        }
    }

    private void refusals() throws Exception {
        var topic = topic("refusals", 1);
        var there = new TopicPartition(topic, 0);
        var settings = settings(topic);
        if (protocol.equals("classic")) {
            settings.put("partition.assignment.strategy", RangeAssignor.class.getName());
        }
        try (var consumer = consumer(settings, topic)) {
            pollUntilAssigned(consumer, Set.of(there));
            consumer.commitSync(Map.of(there, new OffsetAndMetadata(0, "x".repeat(4096))));
            refused(OffsetMetadataTooLarge.class,
                () -> consumer.commitSync(Map.of(there, new OffsetAndMetadata(0, "x".repeat(4097)))));
            if (protocol.equals("classic")) {
                settings.put("partition.assignment.strategy", RoundRobinAssignor.class.getName());
                refused(InconsistentGroupProtocolException.class, () -> joinInVain(settings, topic));
                settings.put("session.timeout.ms", 1000);
                refused(InvalidSessionTimeoutException.class, () -> joinInVain(settings, topic));
            }
        }
    }

    private void joinInVain(Map<String, Object> settings, String topic) throws Exception {
        try (var consumer = consumer(settings, topic)) {
            pollUntilAssigned(consumer, Set.of(new TopicPartition(topic, 0)));
        }
    }

    private void pattern() throws Exception {
        var first = topic("pattern-1", 1);
        var settings = settings(first);
        settings.put("metadata.max.age.ms", 500);
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(Pattern.compile(Pattern.quote(first.substring(0, first.length() - 1)) + "\\d"));
            pollUntilAssigned(consumer, Set.of(new TopicPartition(first, 0)));
            var second = topic("pattern-2", 1);
            pollUntilAssigned(consumer, Set.of(new TopicPartition(first, 0), new TopicPartition(second, 0)));
            cluster.admin.createPartitions(Map.of(second, NewPartitions.increaseTo(2))).all().get();
            pollUntilAssigned(consumer, Set.of(
                new TopicPartition(first, 0), new TopicPartition(second, 0), new TopicPartition(second, 1)));
        }
    }

    private static void pollUntilAssigned(KafkaConsumer<String, String> consumer, Set<TopicPartition> expected)
        throws Exception {
        waitFor(() -> {
            consumer.poll(Duration.ofMillis(100));
            return consumer.assignment().equals(expected);
        });
    }

    private void positions() throws Exception {
        var topic = topic("positions", 2);
        var zero = new TopicPartition(topic, 0);
        var one = new TopicPartition(topic, 1);
        cluster.append(topic, 2, 20);
        try (var consumer = consumer(settings(topic), topic)) {
            same(Set.copyOf(read(consumer, 40)), Set.copyOf(Cluster.places(2, 0, 20)), "records read");
            consumer.seek(zero, 15);
            same(read(consumer, 5), List.of("0@15", "0@16", "0@17", "0@18", "0@19"), "records from an offset on");
            consumer.seekToBeginning(List.of(one));
            same(consumer.position(one), 0L, "position at the beginning");
            consumer.seekToEnd(List.of(one));
            same(consumer.position(one), 20L, "position at the end");

            consumer.pause(List.of(one));
            cluster.append(topic, 2, 5);
            same(read(consumer, 5), List.of("0@20", "0@21", "0@22", "0@23", "0@24"), "records beside a paused partition");
            cluster.append(topic, 1, 1);
            same(read(consumer, 1), List.of("0@25"), "records beside a paused partition");
            same(consumer.paused(), Set.of(one), "paused partitions");
            consumer.resume(List.of(one));
            same(read(consumer, 5), List.of("1@20", "1@21", "1@22", "1@23", "1@24"), "records after the pause");
        }
    }

    private void commits() throws Exception {
        var topic = topic("commits", 1);
        var there = new TopicPartition(topic, 0);
        cluster.append(topic, 1, 50);
        try (var consumer = consumer(settings(topic), topic)) {
            read(consumer, 50);
            consumer.commitSync(Map.of(there, new OffsetAndMetadata(10, "a note")));
            same(consumer.committed(Set.of(there)).get(there), new OffsetAndMetadata(10, "a note"), "committed");
            consumer.commitSync(Map.of(there, new OffsetAndMetadata(20)));
        }
        try (var consumer = consumer(settings(topic), topic)) {
            same(read(consumer, 30).get(0), "0@20", "first record after commitSync");
            var answer = new AtomicReference<Object>();
            consumer.commitAsync(Map.of(there, new OffsetAndMetadata(30)),
                (offsets, why) -> answer.set(why != null ? why : offsets));
            waitFor(() -> {
                consumer.poll(Duration.ofMillis(100));
                return answer.get() != null;
            });
            same(answer.get(), Map.of(there, new OffsetAndMetadata(30)), "the answer to commitAsync");
        }
        var automatic = settings(topic);
        automatic.put("enable.auto.commit", true);
        try (var consumer = consumer(automatic, topic)) {
            same(read(consumer, 20).get(0), "0@30", "first record after commitAsync");
        }
        try (var consumer = consumer(settings(topic), topic)) {
            waitFor(() -> {
                consumer.poll(Duration.ofMillis(100));
                return !consumer.assignment().isEmpty();
            });
            cluster.append(topic, 1, 1);
            same(read(consumer, 1), List.of("0@50"), "records after an automatic commit");
        }
    }
}
