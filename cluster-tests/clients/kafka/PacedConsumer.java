import java.time.Duration;
import java.util.Arrays;
import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.locks.LockSupport;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/**
 * Reads one batch with each fetch, at a fixed rate: {@code PacedConsumer BOOTSTRAP RECORDS_PER_SECOND TOPIC...}.
 * For each number on its input, it reads that many records and prints the offset of the last one.
 */
public class PacedConsumer {
    public static void main(String[] arguments) {
        var settings = Map.<String, Object>of(
            "bootstrap.servers", arguments[0], "auto.offset.reset", "none", "max.partition.fetch.bytes", 1);
        var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());
        var interval = 1_000_000_000L / Integer.parseInt(arguments[1]);

        var partitions = Arrays.stream(arguments, 2, arguments.length)
            .flatMap(topic -> consumer.partitionsFor(topic).stream())
            .map(it -> new TopicPartition(it.topic(), it.partition()))
            .toList();
        consumer.assign(partitions);
        partitions.forEach(partition -> consumer.seek(partition, 0));

        var input = new Scanner(System.in);
        while (input.hasNextInt()) {
            var remaining = input.nextInt();
            var offset = -1L;
            while (remaining > 0) {
                var next = System.nanoTime() + interval;
                var records = consumer.poll(Duration.ofSeconds(60));
                if (records.isEmpty()) {
                    throw new IllegalStateException("no record arrived for a minute");
                }
                for (var record : records) {
                    offset = record.offset();
                    remaining--;
                }
                LockSupport.parkNanos(next - System.nanoTime());
            }
            System.out.println(offset);
        }
        consumer.close();
    }
}
