import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.testcontainers.containers.GenericContainer;
import org.testcontainers.containers.wait.strategy.Wait;

/** Produces and consumes a record with the Java recipe of the manual, which test_testcontainers.py inserts. */
public class Recipe {
    // RECIPE

    public static void main(String[] arguments) throws Exception {
        try {
            String bootstrapServers = startQuorate();
            Instant startedAt = Instant.parse(quorate.getContainerInfo().getState().getStartedAt());
            System.out.println("ready after " + Duration.between(startedAt, Instant.now()).toMillis() + " ms");

            produce(bootstrapServers);
            consume(bootstrapServers);
        } finally {
            quorate.stop();
        }
    }

    static void produce(String bootstrapServers) throws Exception {
        Map<String, Object> settings = Map.of("bootstrap.servers", bootstrapServers);
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            producer.send(new ProducerRecord<>("orders", "first order")).get();
        }
    }

    static void consume(String bootstrapServers) {
        Map<String, Object> settings =
                Map.of("bootstrap.servers", bootstrapServers, "group.id", "readers", "auto.offset.reset", "earliest");
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of("orders"));
            consumer.poll(Duration.ofSeconds(60)).forEach(record -> System.out.println("consumed " + record.value()));
        }
    }
}
