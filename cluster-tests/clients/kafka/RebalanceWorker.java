import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.CommitFailedException;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.CooperativeStickyAssignor;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.consumer.RangeAssignor;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Does the same as rebalance_worker.py with Kafka's Java client: RebalanceWorker.java BOOTSTRAP NAME PROTOCOL WORKER. */
public class RebalanceWorker {
    public static void main(String[] arguments) throws InterruptedException {
        String at = arguments[0], name = arguments[1], worker = arguments[3];
        boolean isClassic = !arguments[2].equals("consumer");
        var producer = new KafkaProducer<>(
            Map.of("bootstrap.servers", at, "transactional.id", name + "-" + worker, "linger.ms", 0),
            new StringSerializer(), new StringSerializer());
        producer.initTransactions();

        var settings = new HashMap<String, Object>(Map.of("bootstrap.servers", at, "group.id", name,
            "enable.auto.commit", false, "auto.offset.reset", "earliest", "fetch.max.wait.ms", 100, "max.poll.records", 1));
        if (isClassic) {
            var assignor = arguments[2].equals("eager") ? RangeAssignor.class : CooperativeStickyAssignor.class;
            settings.putAll(Map.of("heartbeat.interval.ms", 100, "partition.assignment.strategy", assignor.getName()));
        } else {
            settings.put("group.protocol", "consumer");
        }
        while (true) {
            try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
                consumer.subscribe(List.of(name + "-in"));
                long joinedAt = System.nanoTime();
                while (!worker.equals("visitor") || System.nanoTime() - joinedAt < 1_000_000_000L) {
                    for (var record : consumer.poll(Duration.ofMillis(100))) {
                        copy(record, name + "-out", consumer, producer, isClassic);
                    }
                    // With the new protocol, a visit begins when the others have handed partitions over.
                    if (!isClassic && consumer.assignment().isEmpty()) {
                        joinedAt = System.nanoTime();
                    }
                }
            }
            Thread.sleep(1000);
        }
    }

    static void copy(ConsumerRecord<String, String> record, String output, KafkaConsumer<String, String> consumer,
            KafkaProducer<String, String> producer, boolean isClassic) throws InterruptedException {
        var partition = new TopicPartition(record.topic(), record.partition());
        producer.beginTransaction();
        producer.send(new ProducerRecord<>(output, record.partition(), null, record.value()));
        try {
            producer.sendOffsetsToTransaction(Map.of(partition, new OffsetAndMetadata(record.offset() + 1)), consumer.groupMetadata());
        } catch (CommitFailedException error) {
            // A cooperative member reads during a rebalance, so its generation may be out of date. With the new protocol,
            // an old epoch is valid for a partition that the member still owns (KIP-1251).
            if (!isClassic) {
                throw error;
            }
            producer.abortTransaction();
            consumer.seek(partition, record.offset());
            return;
        }
        Thread.sleep(20);
        producer.commitTransaction();
    }
}
