import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicReference;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArraySerializer;
import org.apache.kafka.common.serialization.LongDeserializer;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Kafka's side of beside_kafka.py: {@code java Peer BROKERS STATE_FOLDER}. It reads one command per line, and responds
 * with one line of JSON. All runs share this process, so that the JVM stays warm.
 */
public final class Peer {
    /** Divides evenly among three brokers, and among two stream threads. */
    private static final int PARTITIONS = 6;
    /** The messages are those of backlog.py. */
    private static final int AMOUNTS = 7;
    private static final String PADDING = "v".repeat(75);
    private static final int WARM_UP_MESSAGES = 20;
    private static final Duration POLL_TIMEOUT = Duration.ofMillis(100);
    private static final Duration TIME_LIMIT = Duration.ofMinutes(10);

    private record Run(double seconds, double cpuSeconds, Map<String, Long> sums) {}

    private interface Condition {
        boolean holds() throws Exception;
    }

    private final String brokers;
    private final String stateFolder;
    private final Admin admin;
    private final Random random = new Random(1);
    private int applications;

    private Peer(String brokers, String stateFolder) {
        this.brokers = brokers;
        this.stateFolder = stateFolder;
        this.admin = Admin.create(Map.of("bootstrap.servers", brokers));
    }

    public static void main(String[] arguments) throws Exception {
        // Kafka's threads would otherwise keep the process alive after a failure.
        Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });

        var peer = new Peer(arguments[0], arguments[1]);
        var commands = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        var json = new ObjectMapper();

        waitFor("three brokers have joined", () -> peer.admin.describeCluster().nodes().get().size() == 3);

        for (String line = commands.readLine(); line != null; line = commands.readLine()) {
            System.out.println(json.writeValueAsString(peer.execute(line.split(" "))));
        }

        peer.admin.close();
    }

    private Object execute(String[] words) throws Exception {
        return switch (words[0]) {
            case "fill" -> fill(words[1], Integer.parseInt(words[2]), Integer.parseInt(words[3]));
            case "sum" -> sum(words[1], Integer.parseInt(words[2]));
            case "delays" -> delaysMicros(Integer.parseInt(words[1]), Integer.parseInt(words[2]));
            default -> throw new IllegalArgumentException("unknown command '" + words[0] + "'");
        };
    }

    /** Creates a topic with a backlog, and returns the number of its messages. */
    private int fill(String topic, int keys, int messages) throws Exception {
        createTopic(topic);

        var failure = new AtomicReference<Exception>();
        try (var producer = producer(Map.of("batch.size", 256 * 1024, "linger.ms", 100))) {
            for (int number = 0; number < messages; number++) {
                producer.send(message(topic, number, keys), (metadata, error) -> failure.compareAndSet(null, error));
            }
        }

        if (failure.get() != null) {
            throw failure.get();
        }
        return messages;
    }

    /** Times a new application from its first message until it has committed the last. */
    private Run sum(String topic, int messages) throws Exception {
        String id = "sums-" + ++applications;
        double cpuBefore = cpuSeconds();
        double seconds;

        try (var sums = new Sums(brokers, stateFolder, id, topic)) {
            waitFor("the backlog is handled", () -> sums.handled() >= messages);
            waitFor("the backlog is committed", () -> committedMessages(id) >= messages);
            seconds = sums.secondsSinceFirstMessage();
        }

        double cpuSeconds = cpuSeconds() - cpuBefore;
        return new Run(seconds, cpuSeconds, committedSums(id));
    }

    private static double cpuSeconds() {
        return ProcessHandle.current().info().totalCpuDuration().orElseThrow().toMillis() / 1e3;
    }

    /** Times single messages, with random pauses, until a reader of the changelog sees their committed sums. */
    private List<Long> delaysMicros(int messages, int longestPauseMs) throws Exception {
        String id = "sums-" + ++applications;
        String topic = id + "-input";
        createTopic(topic);

        var delays = new ArrayList<Long>();
        try (var sums = new Sums(brokers, stateFolder, id, topic); var producer = producer(Map.of("linger.ms", 0))) {
            waitFor("the application is running", sums::isRunning);

            try (var reader = changelogReader(id)) {
                for (int number = 0; number < WARM_UP_MESSAGES + messages; number++) {
                    Thread.sleep(random.nextInt(longestPauseMs));

                    long publishedAt = System.nanoTime();
                    producer.send(message(topic, number, Integer.MAX_VALUE));
                    repeatUntil("the sum is visible", () -> !reader.poll(POLL_TIMEOUT).isEmpty());
                    delays.add((System.nanoTime() - publishedAt) / 1000);
                }
            }
        }

        return delays.subList(WARM_UP_MESSAGES, delays.size());
    }

    private static ProducerRecord<String, byte[]> message(String topic, int number, int keys) {
        String body = "{\"amount\":" + (1 + number % AMOUNTS) + ",\"padding\":\"" + PADDING + "\"}";
        return new ProducerRecord<>(topic, "bench.k" + number % keys, body.getBytes(StandardCharsets.UTF_8));
    }

    /** The input has one replica. */
    private void createTopic(String topic) throws Exception {
        var settings = Map.of("min.insync.replicas", "1");
        admin.createTopics(List.of(new NewTopic(topic, PARTITIONS, (short) 1).configs(settings))).all().get();

        // A producer's first batches could otherwise reach a broker before it leads their partition.
        waitFor("the topic has its leaders", () -> hasLeaders(topic));
    }

    private boolean hasLeaders(String topic) throws InterruptedException {
        var requests = new HashMap<TopicPartition, OffsetSpec>();
        partitions(topic).forEach(partition -> requests.put(partition, OffsetSpec.latest()));

        try {
            return admin.listOffsets(requests).all().get().size() == PARTITIONS;
        } catch (ExecutionException unknownTopic) {
            return false;
        }
    }

    private static List<TopicPartition> partitions(String topic) {
        var partitions = new ArrayList<TopicPartition>();
        for (int number = 0; number < PARTITIONS; number++) {
            partitions.add(new TopicPartition(topic, number));
        }

        return partitions;
    }

    private KafkaProducer<String, byte[]> producer(Map<String, Object> tuning) {
        var settings = new HashMap<>(tuning);
        settings.put("bootstrap.servers", brokers);

        return new KafkaProducer<>(settings, new StringSerializer(), new ByteArraySerializer());
    }

    /** The offsets commit in the same transaction as the sums. */
    private long committedMessages(String id) throws Exception {
        var offsets = admin.listConsumerGroupOffsets(id).partitionsToOffsetAndMetadata().get();
        return offsets.values().stream().mapToLong(OffsetAndMetadata::offset).sum();
    }

    private KafkaConsumer<String, Long> changelogReader(String id) {
        Map<String, Object> settings = Map.of(
                "bootstrap.servers", brokers,
                "isolation.level", "read_committed",
                "auto.offset.reset", "earliest",
                "max.poll.records", 10_000);

        var reader = new KafkaConsumer<>(settings, new StringDeserializer(), new LongDeserializer());
        reader.assign(partitions(Sums.changelog(id)));

        return reader;
    }

    private Map<String, Long> committedSums(String id) throws Exception {
        var sums = new HashMap<String, Long>();

        try (var reader = changelogReader(id)) {
            var ends = reader.endOffsets(reader.assignment());

            repeatUntil("the changelog is read", () -> {
                reader.poll(POLL_TIMEOUT).forEach(change -> sums.put(change.key(), change.value()));
                return ends.entrySet().stream().allMatch(end -> reader.position(end.getKey()) >= end.getValue());
            });
        }

        return sums;
    }

    private static void waitFor(String what, Condition condition) throws Exception {
        repeatUntil(what, () -> {
            Thread.sleep(10);
            return condition.holds();
        });
    }

    private static void repeatUntil(String what, Condition condition) throws Exception {
        long startedAt = System.nanoTime();

        while (!condition.holds()) {
            if (System.nanoTime() - startedAt > TIME_LIMIT.toNanos()) {
                throw new TimeoutException(what);
            }
        }
    }
}
