import com.fasterxml.jackson.databind.ObjectMapper;
import io.openmessaging.benchmark.utils.distributor.KeyDistributorType;
import io.openmessaging.benchmark.worker.LocalWorker;
import io.openmessaging.benchmark.worker.commands.*;
import java.io.File;
import java.util.*;
import java.util.concurrent.TimeoutException;
import org.HdrHistogram.Histogram;

/**
 * Drives the worker of the OpenMessaging Benchmark, whose own main program counts in whole minutes and cannot step through rates.
 * Each line of the input is answered with a line of JSON, in which times are seconds:
 *
 * <pre>
 * open BOOTSTRAP TOPIC KEY_DISTRIBUTOR   starts a producer and a consumer on a topic that exists
 * rate RECORDS_PER_SECOND                begins a new schedule
 * measure SECONDS                        the load goes on afterwards
 * close
 * </pre>
 */
public final class Load {
    static final ObjectMapper JSON = new ObjectMapper();
    static final LocalWorker WORKER = new LocalWorker();

    public static void main(String[] arguments) {
        try (Scanner input = new Scanner(System.in)) {
            while (input.hasNextLine()) {
                String[] words = input.nextLine().split(" ");
                Map<String, Number> answer = Map.of();
                switch (words[0]) {
                    case "open" -> open(words[1], words[2], KeyDistributorType.valueOf(words[3]));
                    case "rate" -> WORKER.adjustPublishRate(Double.parseDouble(words[1]));
                    case "measure" -> answer = measure(Double.parseDouble(words[1]));
                    case "close" -> WORKER.stopAll();
                    default -> throw new IllegalArgumentException("no such command: " + words[0]);
                }
                System.out.println(JSON.writeValueAsString(answer));
            }
        } catch (Throwable failure) {
            failure.printStackTrace();
            System.exit(1);
        }
        System.exit(0);
    }

    static void open(String bootstrap, String topic, KeyDistributorType keys) throws Exception {
        File driver = new File("driver.json");
        JSON.writeValue(driver, Map.of(
                "driverClass", "io.openmessaging.benchmark.driver.kafka.KafkaBenchmarkDriver",
                "topicConfig", "",
                "commonConfig", "bootstrap.servers=" + bootstrap,
                "producerConfig", "acks=all\nlinger.ms=1\nbatch.size=131072",
                "consumerConfig", "auto.offset.reset=earliest\nenable.auto.commit=false\nmax.partition.fetch.bytes=10485760"));
        // The worker resets its counters before it closes its clients, so their last records are still counted.
        WORKER.stopAll();
        WORKER.initializeDriver(driver);
        ConsumerAssignment consumers = new ConsumerAssignment();
        consumers.topicsSubscriptions.add(new TopicSubscription(topic, topic));
        WORKER.createConsumers(consumers);
        WORKER.createProducers(List.of(topic));
        WORKER.probeProducers();
        for (int waitedMs = 0; WORKER.getCountersStats().messagesReceived == 0; waitedMs += 20) {
            if (waitedMs > 120_000) throw new TimeoutException("the consumer got no first record");
            Thread.sleep(20);
        }

        byte[] payload = new byte[1024];
        new Random(1).nextBytes(payload);
        ProducerWorkAssignment work = new ProducerWorkAssignment();
        work.payloadData = List.of(payload);
        work.publishRate = 100;
        work.keyDistributorType = keys;
        WORKER.startLoad(work);
    }

    static Map<String, Number> measure(double length) throws Exception {
        // The worker reads its counters first, and then takes a while to swap its histograms.
        long began = System.nanoTime();
        WORKER.getPeriodStats();
        Thread.sleep(Math.round(length * 1000));
        double seconds = (System.nanoTime() - began) / 1e9;
        PeriodStats period = WORKER.getPeriodStats();
        // The worker leaves out records that arrived within the millisecond of their timestamp.
        period.endToEndLatency.recordValueWithCount(0, Math.max(0, period.messagesReceived - period.endToEndLatency.getTotalCount()));

        Map<String, Number> figures = new TreeMap<>();
        figures.put("seconds", seconds);
        figures.put("rate", period.messagesSent / seconds);
        figures.put("consumed", period.messagesReceived / seconds);
        figures.put("behind", period.totalMessagesSent - period.totalMessagesReceived);
        figures.put("errors", period.messageSendErrors);
        figures.put("lag", period.publishDelayLatency.getValueAtPercentile(99) / 1e6);
        putPercentiles(figures, "", period.publishLatency);
        putPercentiles(figures, "e2e ", period.endToEndLatency);
        return figures;
    }

    static void putPercentiles(Map<String, Number> figures, String prefix, Histogram micros) {
        Map.of("p50", 50.0, "p99", 99.0, "p99.9", 99.9, "longest", 100.0)
                .forEach((name, at) -> figures.put(prefix + name, micros.getValueAtPercentile(at) / 1e6));
    }
}
