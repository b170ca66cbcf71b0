import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Comparator;
import java.util.Optional;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SerializationSchema;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.sink.TransactionNamingStrategy;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/**
 * Does what StreamsRanks does, on Flink's MiniCluster. It resumes from the newest checkpoint.
 * Arguments: servers, input topic, output topic, checkpoint directory, naming strategy for transactions.
 */
public class FlinkRanks {
    public static void main(String[] args) throws Exception {
        var settings = new Configuration();
        settings.setString("execution.checkpointing.interval", "1 s");
        settings.setString("execution.checkpointing.dir", Path.of(args[3]).toUri().toString());
        settings.setString("execution.checkpointing.externalized-checkpoint-retention", "RETAIN_ON_CANCELLATION");
        settings.setString("jobmanager.bind-host", "127.0.0.1");
        settings.setString("rest.bind-address", "127.0.0.1");
        newestCheckpoint(args[3]).ifPresent(
            found -> settings.setString("execution.state-recovery.path", found.toUri().toString()));
        var source = KafkaSource.<String>builder()
            .setBootstrapServers(args[0])
            .setTopics(args[1])
            .setGroupId("ranks")
            .setValueOnlyDeserializer(new SimpleStringSchema())
            .build();
        SerializationSchema<String> key = line -> digit(line).getBytes();
        var sink = KafkaSink.<String>builder()
            .setBootstrapServers(args[0])
            .setRecordSerializer(KafkaRecordSerializationSchema.<String>builder()
                .setTopic(args[2])
                .setKeySerializationSchema(key)
                .setValueSerializationSchema(new SimpleStringSchema())
                .build())
            .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
            .setTransactionalIdPrefix("ranks")
            .setTransactionNamingStrategy(TransactionNamingStrategy.valueOf(args[4]))
            .setProperty("transaction.timeout.ms", "900000") // the default exceeds every broker's default limit
            .build();
        var environment = StreamExecutionEnvironment.createLocalEnvironment(2, settings);
        environment.fromSource(source, WatermarkStrategy.noWatermarks(), "input")
            .map(value -> "1 " + value, Types.STRING)
            .keyBy(FlinkRanks::digit, Types.STRING)
            .reduce((last, next) -> (Long.parseLong(last.split(" ")[0]) + 1) + " " + next.split(" ")[1])
            .sinkTo(sink);
        environment.execute();
    }

    static String digit(String line) {
        return line.substring(line.length() - 1);
    }

    static Optional<Path> newestCheckpoint(String directory) throws IOException {
        try (var files = Files.walk(Files.createDirectories(Path.of(directory)))) {
            return files.filter(file -> file.endsWith("_metadata"))
                .map(Path::getParent)
                .max(Comparator.comparingLong(each -> Long.parseLong(each.getFileName().toString().split("-")[1])));
        }
    }
}
