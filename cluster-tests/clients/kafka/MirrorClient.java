import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Does the same as mirror_client.py with the Java client: {@code MirrorClient PROTOCOL BOOTSTRAP TOPIC GROUP}. */
public class MirrorClient {
    public static void main(String[] arguments) {
        String at = arguments[1], topic = arguments[2];
        var writer = new Thread(() -> writeInput(at, topic));
        writer.setDaemon(true);
        writer.start();

        var settings = Map.<String, Object>of("bootstrap.servers", at, "group.id", arguments[3], "group.protocol", arguments[0],
            "auto.offset.reset", "earliest", "auto.commit.interval.ms", 200, "isolation.level", "read_committed");
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
        while (true) {
            for (var record : consumer.poll(Duration.ofMillis(100))) {
                System.out.println("record " + record.offset() + " " + record.value());
            }
        }
    }

    static void writeInput(String at, String topic) {
        var producer = new KafkaProducer<>(Map.of("bootstrap.servers", at), new StringSerializer(), new StringSerializer());
        for (var lines = new Scanner(System.in); lines.hasNextLine();) {
            producer.send(new ProducerRecord<>(topic, lines.nextLine()),
                (metadata, error) -> System.out.println(error == null ? "written" : "refused " + error));
        }
    }
}
