import java.time.Duration;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/** Does the same as rack_consumer.py with the Java client: {@code RackConsumer BOOTSTRAP TOPIC RACK}. */
public class RackConsumer {
    public static void main(String[] arguments) {
        var topic = arguments[1];
        var settings = Map.<String, Object>of(
            "bootstrap.servers", arguments[0], "client.rack", arguments[2], "auto.offset.reset", "none");
        var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());

        var partitions = consumer.partitionsFor(topic).stream().map(it -> new TopicPartition(topic, it.partition())).toList();
        consumer.assign(partitions);
        partitions.forEach(partition -> consumer.seek(partition, 0));
        while (true) {
            for (var record : consumer.poll(Duration.ofSeconds(1))) {
                System.out.println(record.partition() + " " + record.offset());
            }
        }
    }
}
