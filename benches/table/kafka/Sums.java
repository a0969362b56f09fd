import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.ObjectReader;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.Properties;
import java.util.concurrent.atomic.LongAdder;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.StreamsConfig;
import org.apache.kafka.streams.Topology;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.state.Stores;

/** A running Kafka Streams application that sums the JSON field {@code amount} per key, exactly once. */
final class Sums implements AutoCloseable {
    private static final String STORE = "sums";
    private static final ObjectReader MESSAGES =
            new ObjectMapper().disable(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES).readerFor(Message.class);

    record Message(long amount) {}

    private final KafkaStreams streams;
    private final LongAdder handled = new LongAdder();
    private volatile long firstMessageAt;

    Sums(String brokers, String stateFolder, String id, String topic) {
        var settings = new Properties();
        settings.put(StreamsConfig.BOOTSTRAP_SERVERS_CONFIG, brokers);
        settings.put(StreamsConfig.APPLICATION_ID_CONFIG, id);
        settings.put(StreamsConfig.STATE_DIR_CONFIG, stateFolder);
        settings.put(StreamsConfig.PROCESSING_GUARANTEE_CONFIG, StreamsConfig.EXACTLY_ONCE_V2);
        settings.put(StreamsConfig.REPLICATION_FACTOR_CONFIG, 3);
        settings.put(StreamsConfig.NUM_STREAM_THREADS_CONFIG, Runtime.getRuntime().availableProcessors());
        // An idle thread commits only between two polls, which last 100 ms by default.
        settings.put(StreamsConfig.POLL_MS_CONFIG, 10);
        // The default of 16 KiB would split the changes of one commit into many requests.
        settings.put(StreamsConfig.producerPrefix("batch.size"), 256 * 1024);

        streams = new KafkaStreams(topology(topic), settings);
        streams.start();
    }

    static String changelog(String id) {
        return id + "-" + STORE + "-changelog";
    }

    private Topology topology(String topic) {
        var store = Materialized.<String, Long>as(Stores.inMemoryKeyValueStore(STORE))
                .withKeySerde(Serdes.String())
                .withValueSerde(Serdes.Long());

        var builder = new StreamsBuilder();
        builder.stream(topic, Consumed.with(Serdes.String(), Serdes.ByteArray()))
                .groupByKey()
                .aggregate(() -> 0L, (key, body, sum) -> add(body, sum), store);

        return builder.build();
    }

    private long add(byte[] body, long sum) {
        if (firstMessageAt == 0) {
            firstMessageAt = System.nanoTime();
        }
        handled.increment();

        try {
            return sum + MESSAGES.<Message>readValue(body).amount();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    boolean isRunning() {
        return streams.state() == KafkaStreams.State.RUNNING;
    }

    long handled() {
        if (streams.state().hasStartedOrFinishedShuttingDown()) {
            throw new IllegalStateException("the application has failed");
        }

        return handled.sum();
    }

    double secondsSinceFirstMessage() {
        return (System.nanoTime() - firstMessageAt) / 1e9;
    }

    @Override
    public void close() {
        streams.close();
    }
}
