package live;

import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.function.Function;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/**
 * A member of a consumer group that reads in a thread of its own until it is closed. It commits what it has read when
 * partitions are taken from it, as careful applications do.
 */
final class Member implements AutoCloseable, ConsumerRebalanceListener {
    private record Partitions(Set<Integer> assigned, List<Integer> revoked) {
        Partitions {
            assigned = Set.copyOf(assigned);
            revoked = List.copyOf(revoked);
        }
    }

    private final KafkaConsumer<String, String> consumer;
    private final Thread thread;
    /** Each callback replaces the whole snapshot, so that no check sees half of a change. Only the member's thread writes it. */
    private volatile Partitions snapshot = new Partitions(Set.of(), List.of());
    private final ConcurrentLinkedQueue<String> read = new ConcurrentLinkedQueue<>();
    /** What checks want to do with the consumer, which is only for its own thread. */
    private final ConcurrentLinkedQueue<Runnable> asked = new ConcurrentLinkedQueue<>();
    private volatile boolean stays = true;
    private volatile Exception failure;

    Member(Map<String, Object> settings, String topic) {
        consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        thread = new Thread(() -> run(topic));
        thread.setDaemon(true);
        thread.start();
    }

    /** The settings of a member that starts at the first record and commits only when it is told to. */
    static Map<String, Object> settings(String bootstrap, String protocol, String group) {
        Map<String, Object> settings = new HashMap<>(Map.of(
            "bootstrap.servers", bootstrap,
            "group.id", group,
            "group.protocol", protocol,
            "enable.auto.commit", false,
            "auto.offset.reset", "earliest"));
        if (protocol.equals("classic")) {
            // Members hear of a rebalance with a heartbeat. With the other protocol the server sets the interval.
            settings.put("heartbeat.interval.ms", 300);
        }
        return settings;
    }

    private void run(String topic) {
        try (consumer) {
            consumer.subscribe(List.of(topic), this);
            while (stays) {
                for (var record : consumer.poll(Duration.ofMillis(100))) {
                    read.add(Cluster.place(record.partition(), record.offset()));
                }
                for (var task = asked.poll(); task != null; task = asked.poll()) {
                    task.run();
                }
            }
        } catch (Exception why) { // it would end unseen with the thread
            failure = why;
        }
    }

    @Override
    public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
        var assigned = new HashSet<>(snapshot.assigned());
        partitions.forEach(each -> assigned.add(each.partition()));
        snapshot = new Partitions(assigned, snapshot.revoked());
    }

    @Override
    public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
        consumer.commitSync();
        var revoked = new ArrayList<>(snapshot.revoked());
        partitions.forEach(each -> revoked.add(each.partition()));
        snapshot = new Partitions(assignedWithout(partitions), revoked);
    }

    @Override
    public void onPartitionsLost(Collection<TopicPartition> partitions) {
        snapshot = new Partitions(assignedWithout(partitions), snapshot.revoked());
    }

    private Set<Integer> assignedWithout(Collection<TopicPartition> partitions) {
        var assigned = new HashSet<>(snapshot.assigned());
        partitions.forEach(each -> assigned.remove(each.partition()));
        return assigned;
    }

    /** The partitions that it has now. */
    Set<Integer> assigned() {
        checkAlive();
        return snapshot.assigned();
    }

    /** All partitions that were taken from it so far, in order. */
    List<Integer> revoked() {
        checkAlive();
        return snapshot.revoked();
    }

    /** The places of all records that it has read, in order. */
    List<String> read() {
        checkAlive();
        return List.copyOf(read);
    }

    /** The group's generation as the member knows it; with the protocol `consumer` the member's epoch. */
    int generation() throws Exception {
        return ask(consumer -> consumer.groupMetadata().generationId());
    }

    /** Does something with the consumer between two polls. */
    <T> T ask(Function<KafkaConsumer<String, String>, T> question) throws Exception {
        var answer = new CompletableFuture<T>();
        asked.add(() -> {
            try {
                answer.complete(question.apply(consumer));
            } catch (Exception why) {
                answer.completeExceptionally(why);
            }
        });
        Checks.waitFor(() -> {
            checkAlive();
            return answer.isDone();
        });
        return answer.get();
    }

    /** Waits until its consumer fails for good. */
    Exception awaitFailure() throws InterruptedException {
        thread.join();
        return failure;
    }

    private void checkAlive() {
        if (failure != null) {
            throw new IllegalStateException("the member has failed: " + failure, failure);
        }
    }

    /** Leaves the group. */
    @Override
    public void close() throws InterruptedException {
        stays = false;
        thread.join();
    }
}
