import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Does the same as transactor.py with Kafka's Java client: Transactor.java BOOTSTRAP NAME. */
public class Transactor {
    public static void main(String[] arguments) {
        String at = arguments[0], name = arguments[1];
        var producer = new KafkaProducer<>(
            Map.of("bootstrap.servers", at, "transactional.id", name, "linger.ms", 0, "request.timeout.ms", 5000),
            new StringSerializer(), new StringSerializer());
        producer.initTransactions();
        var consumer = new KafkaConsumer<>(
            Map.of("bootstrap.servers", at, "group.id", name, "enable.auto.commit", false, "auto.offset.reset", "earliest",
                "session.timeout.ms", 6000, "heartbeat.interval.ms", 1000, "max.poll.records", 20),
            new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(name + "-in"));
        while (true) {
            for (var record : consumer.poll(Duration.ofSeconds(1))) {
                String input = record.value();
                for (String value : Integer.parseInt(input) % 5 == 0 ? List.of("aborted", input) : List.of(input)) {
                    producer.beginTransaction();
                    producer.send(new ProducerRecord<>(name + "-out", input, value));
                    producer.send(new ProducerRecord<>(name + "-too", input, value));
                    producer.flush();
                    if (!value.equals(input)) {
                        producer.abortTransaction();
                        continue;
                    }
                    var partition = new TopicPartition(record.topic(), record.partition());
                    var after = Map.of(partition, new OffsetAndMetadata(record.offset() + 1));
                    producer.sendOffsetsToTransaction(after, consumer.groupMetadata());
                    producer.commitTransaction();
                }
            }
        }
    }
}
