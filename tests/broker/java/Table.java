import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Properties;
import java.util.concurrent.CountDownLatch;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.Topology;
import org.apache.kafka.streams.processor.api.ContextualProcessor;
import org.apache.kafka.streams.processor.api.Record;
import org.apache.kafka.streams.state.KeyValueStore;
import org.apache.kafka.streams.state.Stores;

/** Stores the last value of each key until the key "print" arrives. Arguments: servers, topic, scratch directory. */
public class Table extends ContextualProcessor<String, String, Void, Void> {
    static final CountDownLatch printed = new CountDownLatch(1);

    @Override
    public void process(Record<String, String> record) {
        KeyValueStore<String, String> store = context().getStateStore("table");
        if (!record.key().equals("print")) {
            store.put(record.key(), record.value());
            return;
        }
        try (var rows = store.all()) {
            rows.forEachRemaining(row -> System.out.println("row " + row.key + " " + row.value));
        }
        printed.countDown();
    }

    public static void main(String[] args) throws Exception {
        var settings = new Properties();
        settings.put("bootstrap.servers", args[0]);
        settings.put("application.id", "job");
        settings.put("state.dir", Files.createTempDirectory(Path.of(args[2]), "state").toString());
        settings.put("session.timeout.ms", 15000);
        var text = Serdes.String();
        var topology = new Topology()
            .addSource("input", text.deserializer(), text.deserializer(), args[1])
            .addProcessor("update", Table::new, "input")
            .addStateStore(Stores.keyValueStoreBuilder(Stores.inMemoryKeyValueStore("table"), text, text), "update");
        var streams = new KafkaStreams(topology, settings);
        streams.start();
        printed.await();
        streams.close(new KafkaStreams.CloseOptions().leaveGroup(true));
    }
}
