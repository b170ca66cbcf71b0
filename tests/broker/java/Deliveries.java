import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.Map;
import java.util.stream.IntStream;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** The Java client of the delivery campaign. Arguments: servers, its name, the topic to tail, and its partitions. */
public class Deliveries {
    public static void main(String[] args) throws Exception {
        new Thread(() -> tail(args)).start();
        Map<String, Object> settings = Map.of("bootstrap.servers", args[0]);
        var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
        new BufferedReader(new InputStreamReader(System.in)).lines().map(line -> line.split(" ")).forEach(words ->
            producer.send(
                new ProducerRecord<>(words[0], Integer.valueOf(words[1]), null, args[1] + " " + words[2]),
                (stored, error) -> System.out.println(error == null
                    ? "delivered " + words[2] + " " + stored.offset()
                    : "failed " + words[2] + " " + error.getClass().getSimpleName())));
        System.exit(0);
    }

    static void tail(String[] args) {
        Map<String, Object> settings = Map.of("bootstrap.servers", args[0], "group.id", args[1]);
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        var partitions = IntStream.range(0, Integer.parseInt(args[3])).mapToObj(n -> new TopicPartition(args[2], n)).toList();
        consumer.assign(partitions);
        consumer.seekToBeginning(partitions);
        while (true) {
            for (var record : consumer.poll(Duration.ofSeconds(1))) {
                System.out.println("consumed " + record.partition() + " " + record.offset());
            }
        }
    }
}
