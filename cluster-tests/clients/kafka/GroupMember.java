import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Timer;
import java.util.TimerTask;
import java.util.concurrent.LinkedBlockingQueue;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.CooperativeStickyAssignor;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.consumer.RangeAssignor;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/** A member of a consumer group that uses Kafka's Java client. managed_groups.py describes its commands and events. */
public class GroupMember implements ConsumerRebalanceListener {
    static final long COMMIT_INTERVAL_NANOS = 200_000_000;
    static final Map<String, String> ASSIGNORS = Map.of(
        "range", RangeAssignor.class.getName(), "cooperative-sticky", CooperativeStickyAssignor.class.getName());

    final KafkaConsumer<String, String> consumer;
    final Map<TopicPartition, OffsetAndMetadata> uncommitted = new HashMap<>();
    final Timer timer = new Timer(true);
    long nextCommit = System.nanoTime();
    long revocationDelayMs;

    public static void main(String[] arguments) throws InterruptedException {
        var commands = new LinkedBlockingQueue<String[]>();
        var input = new Thread(() -> {
            new BufferedReader(new InputStreamReader(System.in)).lines().forEach(line -> commands.add(line.split(" ")));
            Runtime.getRuntime().halt(0);
        });
        input.setDaemon(true);
        input.start();

        report("ready");
        while (true) {
            var member = new GroupMember(arguments[0], commands.take());
            while (true) {
                while (commands.isEmpty()) {
                    member.poll();
                }
                var command = commands.take();
                if (command[0].equals("leave")) {
                    break;
                }
                member.stall(Long.parseLong(command[1]), Long.parseLong(command[2]));
            }
            member.leave();
        }
    }

    static void report(String event) {
        System.out.println(System.nanoTime() + " " + event);
    }

    static void report(String kind, Collection<TopicPartition> partitions) {
        var event = new StringBuilder(kind);
        partitions.forEach(partition -> event.append(" ").append(partition.partition()));
        report(event.toString());
    }

    static void sleep(long milliseconds) {
        try {
            Thread.sleep(milliseconds);
        } catch (InterruptedException error) {
            throw new IllegalStateException(error);
        }
    }

    GroupMember(String at, String[] join) {
        var settings = new HashMap<String, Object>(
            Map.of("bootstrap.servers", at, "auto.offset.reset", "earliest", "enable.auto.commit", false));
        for (var setting : List.of(join).subList(2, join.length)) {
            settings.put(setting.split("=")[0], setting.split("=")[1]);
        }
        settings.computeIfPresent("partition.assignment.strategy", (key, name) -> ASSIGNORS.get(name));
        consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());

        if (settings.get("statistics.interval.ms") instanceof String interval) {
            reportHeartbeats(Long.parseLong(interval));
        }
        report("joining");
        consumer.subscribe(List.of(join[1]), this);
    }

    void reportHeartbeats(long intervalMs) {
        var total = consumer.metrics().values().stream()
            .filter(metric -> metric.metricName().name().equals("heartbeat-total"))
            .findAny().orElseThrow();
        timer.schedule(new TimerTask() {
            @Override
            public void run() {
                report("heartbeats " + ((Number) total.metricValue()).longValue());
            }
        }, 0, intervalMs);
    }

    @Override
    public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
        report("assigned", partitions);
    }

    @Override
    public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
        commit();
        uncommitted.keySet().removeAll(partitions);
        report("revoked", partitions);
        sleep(revocationDelayMs);
        revocationDelayMs = 0;
    }

    @Override
    public void onPartitionsLost(Collection<TopicPartition> partitions) {
        uncommitted.keySet().removeAll(partitions);
        report("lost", partitions);
    }

    void commit() {
        if (uncommitted.isEmpty()) {
            return;
        }

        try {
            consumer.commitSync(uncommitted);
            uncommitted.clear();
            report("committed");
        } catch (KafkaException error) {
            // Between JoinGroup and SyncGroup, a classic consumer fails a commit without sending it.
            if (!String.valueOf(error.getMessage()).contains("the consumer is undergoing a rebalance")) {
                report("refused " + error);
            }
        }
        nextCommit = System.nanoTime() + COMMIT_INTERVAL_NANOS;
    }

    void poll() {
        var values = new ArrayList<String>();
        for (var record : consumer.poll(Duration.ofMillis(50))) {
            values.add(record.value());
            var partition = new TopicPartition(record.topic(), record.partition());
            uncommitted.put(partition, new OffsetAndMetadata(record.offset() + 1));
        }
        if (!values.isEmpty()) {
            report("read " + String.join(" ", values));
        }

        if (System.nanoTime() > nextCommit) {
            commit();
        }
    }

    void stall(long beforePollMs, long inRevocationMs) {
        commit();
        revocationDelayMs = inRevocationMs;
        report("stalling");
        sleep(beforePollMs);
    }

    void leave() {
        commit();
        report("leaving");
        timer.cancel();
        consumer.close();
        report("left");
    }
}
