import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.state.Stores;

/**
 * Numbers the values that end in the same digit, and writes "RANK VALUE" for each, exactly once.
 * Arguments: servers, input topic, output topic, state directory.
 */
public class StreamsRanks {
    public static void main(String[] args) {
        var settings = new Properties();
        settings.put("bootstrap.servers", args[0]);
        settings.put("application.id", "ranks");
        settings.put("state.dir", args[3]);
        settings.put("default.key.serde", Serdes.StringSerde.class);
        settings.put("default.value.serde", Serdes.StringSerde.class);
        settings.put("processing.guarantee", "exactly_once_v2");
        var builder = new StreamsBuilder();
        builder.<String, String>stream(args[1])
            .groupBy((key, value) -> value.substring(value.length() - 1))
            .aggregate(
                () -> "0",
                (digit, value, last) -> (Long.parseLong(last.split(" ")[0]) + 1) + " " + value,
                Materialized.<String, String>as(Stores.inMemoryKeyValueStore("ranks")).withCachingDisabled())
            .toStream()
            .to(args[2]);
        var streams = new KafkaStreams(builder.build(), settings);
        streams.setStateListener((state, before) -> {
            System.out.println(state);
            if (state == KafkaStreams.State.ERROR) {
                Runtime.getRuntime().halt(1);
            }
        });
        streams.start();
    }
}
