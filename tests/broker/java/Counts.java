import java.nio.file.Files;
import java.util.Properties;
import java.util.concurrent.CountDownLatch;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.state.Stores;

/** Counts equal values with Kafka Streams, from an empty local state. Arguments: servers, topic, updates, guarantee. */
public class Counts {
    public static void main(String[] args) throws Exception {
        var settings = new Properties();
        settings.put("bootstrap.servers", args[0]);
        settings.put("application.id", args[1] + "-counts");
        settings.put("state.dir", Files.createTempDirectory(java.nio.file.Path.of("."), "state").toString());
        settings.put("default.key.serde", Serdes.StringSerde.class);
        settings.put("default.value.serde", Serdes.StringSerde.class);
        settings.put("processing.guarantee", args[3]);
        var updates = new CountDownLatch(Integer.parseInt(args[2]));
        var builder = new StreamsBuilder();
        builder.<String, String>stream(args[1])
            .groupBy((key, value) -> value)
            .count(Materialized.<String, Long>as(Stores.inMemoryKeyValueStore("counts")).withCachingDisabled())
            .toStream()
            .foreach((word, count) -> {
                System.out.println(word + "=" + count);
                updates.countDown();
            });
        var streams = new KafkaStreams(builder.build(), settings);
        streams.start();
        updates.await();
        streams.close(new KafkaStreams.CloseOptions().leaveGroup(true));
    }
}
