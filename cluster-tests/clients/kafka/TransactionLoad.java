import java.util.Map;
import java.util.concurrent.atomic.AtomicLong;
import org.apache.kafka.clients.consumer.ConsumerGroupMetadata;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * Producers commit one transaction after another, each with three records of 100 bytes and an offset. Prints the
 * transactions a second, after a warm-up of the same length: TransactionLoad.java BOOTSTRAP TOPIC PRODUCERS SECONDS.
 */
public class TransactionLoad {
    static final AtomicLong committed = new AtomicLong();

    @SuppressWarnings("removal")
    static void transact(String at, String topic, String name) {
        var producer = new KafkaProducer<>(
            Map.of("bootstrap.servers", at, "transactional.id", name, "linger.ms", 0, "retry.backoff.ms", 5),
            new ByteArraySerializer(), new ByteArraySerializer());
        producer.initTransactions();
        for (long number = 0; ; number++) {
            producer.beginTransaction();
            for (int partition = 0; partition < 3; partition++) {
                producer.send(new ProducerRecord<>(topic, partition, null, new byte[100]));
            }
            var offsets = Map.of(new TopicPartition(topic, 0), new OffsetAndMetadata(number));
            producer.sendOffsetsToTransaction(offsets, new ConsumerGroupMetadata(name));
            producer.commitTransaction();
            committed.incrementAndGet();
        }
    }

    public static void main(String[] arguments) throws InterruptedException {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        for (int number = 0; number < Integer.parseInt(arguments[2]); number++) {
            String name = "load-" + number;
            new Thread(() -> transact(arguments[0], arguments[1], name)).start();
        }
        long seconds = Long.parseLong(arguments[3]);
        Thread.sleep(1000 * seconds);
        long before = committed.get();
        Thread.sleep(1000 * seconds);
        System.out.println((committed.get() - before) / seconds);
        Runtime.getRuntime().halt(0);
    }
}
