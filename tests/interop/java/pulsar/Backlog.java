import java.util.Arrays;
import java.util.Random;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.apache.pulsar.client.api.Consumer;
import org.apache.pulsar.client.api.Message;
import org.apache.pulsar.client.api.Producer;
import org.apache.pulsar.client.api.PulsarClient;

/**
 * Gives a Pulsar subscription a backlog, or consumes it and checks each message. It runs from source, with Pulsar's jars.
 * Arguments: `produce` or `consume`, service URL, topic, and the number of messages.
 */
public final class Backlog {
    private static final int MESSAGE_BYTES = 1000;

    public static void main(String[] args) throws Exception {
        String topic = args[2];
        int count = Integer.parseInt(args[3]);
        try (PulsarClient client = PulsarClient.builder().serviceUrl(args[1]).build()) {
            Consumer<byte[]> consumer = client.newConsumer().topic(topic).subscriptionName("backlog").subscribe();
            if (args[0].equals("produce")) {
                consumer.close(); // the subscription stays
                produce(client, topic, count);
            } else {
                consume(consumer, count);
            }
        }
    }

    private static byte[] payload(int number) {
        byte[] payload = new byte[MESSAGE_BYTES];
        new Random(number).nextBytes(payload);
        return payload;
    }

    private static void produce(PulsarClient client, String topic, int count) throws Exception {
        Producer<byte[]> producer = client.newProducer().topic(topic).enableBatching(false).blockIfQueueFull(true).create();
        CompletableFuture<?>[] sent = new CompletableFuture<?>[count];
        for (int number = 0; number < count; number++) {
            sent[number] = producer.sendAsync(payload(number));
        }
        CompletableFuture.allOf(sent).get();
    }

    private static void consume(Consumer<byte[]> consumer, int count) throws Exception {
        for (int number = 0; number < count; number++) {
            Message<byte[]> message = consumer.receive(120, TimeUnit.SECONDS);
            if (message == null || !Arrays.equals(message.getData(), payload(number))) {
                throw new IllegalStateException("message " + number + " was not delivered next");
            }
            consumer.acknowledgeAsync(message);
        }
        if (consumer.receive(1, TimeUnit.SECONDS) != null) {
            throw new IllegalStateException("a message was delivered after the last one");
        }
        System.out.println("received " + count + " messages in order");
    }
}
