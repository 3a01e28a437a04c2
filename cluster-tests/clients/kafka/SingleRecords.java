import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.protocol.Errors;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/** Sends each value in a batch of its own, and prints its error code: {@code SingleRecords BOOTSTRAP TOPIC HEX_VALUE...}. */
public class SingleRecords {
    public static void main(String[] arguments) throws InterruptedException {
        var settings = Map.<String, Object>of("bootstrap.servers", arguments[0]);
        try (var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer())) {
            for (var value : List.of(arguments).subList(2, arguments.length)) {
                try {
                    producer.send(new ProducerRecord<>(arguments[1], HexFormat.of().parseHex(value))).get();
                    System.out.println(0);
                } catch (ExecutionException error) {
                    System.out.println(Errors.forException(error.getCause()).code());
                }
            }
        }
    }
}
