import java.time.Duration;
import java.util.Map;
import java.util.Random;
import java.util.Scanner;
import java.util.concurrent.atomic.AtomicLong;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * A producer with default settings that sends records as fast as the cluster accepts them. One JVM serves a whole
 * benchmark, so that no measurement includes the client's own startup and JIT compilation.
 *
 * <p>It reads three commands from standard input: "start BOOTSTRAP TOPIC RECORD_SIZE", "count" and "stop". It responds
 * to each with a line that holds the number of acknowledged records and the number of failed records since "start".
 */
public class ProducerLoad extends Thread {
    final AtomicLong acknowledged = new AtomicLong();
    final AtomicLong failed = new AtomicLong();
    final KafkaProducer<byte[], byte[]> producer;
    final ProducerRecord<byte[], byte[]> record;
    volatile boolean stopping;

    ProducerLoad(String bootstrap, String topic, int recordSize) {
        var value = new byte[recordSize];
        new Random().nextBytes(value);
        record = new ProducerRecord<>(topic, value);
        producer = new KafkaProducer<>(
            Map.of("bootstrap.servers", bootstrap), new ByteArraySerializer(), new ByteArraySerializer());
        producer.partitionsFor(topic);
        setDaemon(true);
    }

    @Override
    public void run() {
        try {
            while (!stopping) {
                producer.send(record, this::count);
            }
        } catch (RuntimeException error) {
            count(null, error);
        }
    }

    void count(RecordMetadata metadata, Exception error) {
        if (error == null) {
            acknowledged.incrementAndGet();
        } else if (!stopping && failed.getAndIncrement() == 0) {
            error.printStackTrace();
        }
    }

    /** Discards the records that are still buffered, because the measurement is over. */
    void finish() throws InterruptedException {
        stopping = true;
        producer.close(Duration.ZERO);
        join();
    }

    public static void main(String[] arguments) throws InterruptedException {
        ProducerLoad load = null;
        var input = new Scanner(System.in);
        System.out.println("ready");
        while (input.hasNextLine()) {
            var words = input.nextLine().split(" ");
            if (words[0].equals("start")) {
                load = new ProducerLoad(words[1], words[2], Integer.parseInt(words[3]));
                load.start();
            } else if (words[0].equals("stop")) {
                load.finish();
            }
            System.out.println(load.acknowledged + " " + load.failed);
        }
    }
}
