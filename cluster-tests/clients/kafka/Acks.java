import java.util.Properties;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Writes 50 records a second to each of 6 partitions with Java's producer, and prints the partition of each record
 * that is acknowledged. For tests/timing/vanished.rs.
 *
 * <p>Acks.java BOOTSTRAP TOPIC [SETTING=VALUE ...]
 */
public class Acks {
    private static final int PARTITIONS = 6;
    private static final long EVERY_MS = 20;

    public static void main(String[] arguments) throws InterruptedException {
        var settings = new Properties();
        settings.put("bootstrap.servers", arguments[0]);
        for (int at = 2; at < arguments.length; at++) {
            var setting = arguments[at].split("=");
            settings.put(setting[0], setting[1]);
        }
        var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
        // Printing fails once the test has ended.
        while (!System.out.checkError()) {
            for (int partition = 0; partition < PARTITIONS; partition++) {
                producer.send(new ProducerRecord<>(arguments[1], partition, null, "record"), (stored, error) -> {
                    if (error == null) {
                        System.out.println(stored.partition());
                    } else {
                        System.err.println(error);
                    }
                });
            }
            Thread.sleep(EVERY_MS);
        }
    }
}
