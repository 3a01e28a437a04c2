import java.io.OutputStream;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/**
 * Share consumers, each in a thread: QueueWorkers BOOTSTRAP QUEUE TOPIC MODE[#NUMBER]... queue_workers.py describes their
 * jobs and events. These are the modes:
 *
 * <ul>
 * <li>implicit: Kafka's defaults, with which the next poll accepts every record.
 * <li>explicit: acknowledges each record, and waits for the response.
 * <li>record_limit: the same, with a strict limit of RECORD_LIMIT records per response.
 * <li>renew: takes one record at a time, and keeps its first one for RENEWAL_ROUNDS times a third of the lock duration.
 * </ul>
 */
public class QueueWorkers extends Thread {
    static final int RECORD_LIMIT = 5;
    static final int RENEWAL_ROUNDS = 5;
    static final Duration POLL_TIMEOUT = Duration.ofMillis(200);
    static final int HALT_STATUS = 3;
    static volatile boolean isClosing;

    final String mode;
    final String topic;
    final Map<String, Object> settings;
    KafkaShareConsumer<byte[], byte[]> consumer;

    public static void main(String[] arguments) throws Exception {
        var workers = new ArrayList<QueueWorkers>();
        for (var name : List.of(arguments).subList(3, arguments.length)) {
            workers.add(new QueueWorkers(arguments[0], arguments[1], arguments[2], name));
        }
        workers.forEach(Thread::start);

        System.in.transferTo(OutputStream.nullOutputStream());
        isClosing = true;
    }

    QueueWorkers(String at, String queue, String topic, String name) {
        super(name);
        mode = name.split("#")[0];
        this.topic = topic;

        settings = new HashMap<>(Map.of("bootstrap.servers", at, "group.id", queue, "client.id", name));
        if (System.getenv("MAX_POLL_RECORDS") != null) {
            settings.put("max.poll.records", System.getenv("MAX_POLL_RECORDS"));
        }
        if (!mode.equals("implicit")) {
            settings.put("share.acknowledgement.mode", "explicit");
        }
        if (mode.equals("record_limit") || mode.equals("renew")) {
            settings.put("share.acquire.mode", "record_limit");
            settings.put("max.poll.records", mode.equals("renew") ? 1 : RECORD_LIMIT);
        }
    }

    void subscribe() {
        consumer = new KafkaShareConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());
        consumer.setAcknowledgementCommitCallback((offsets, error) -> {
            if (error != null) {
                report("refused " + offsets + " " + error);
            }
        });
        consumer.subscribe(List.of(topic));
    }

    static String encode(byte[] bytes) {
        return bytes == null ? "null" : "x" + HexFormat.of().formatHex(bytes);
    }

    /** Takes as long as the record says, and returns its job. */
    static String process(ConsumerRecord<byte[], byte[]> record) throws InterruptedException {
        var words = (record.value() == null ? "" : new String(record.value(), StandardCharsets.ISO_8859_1)).split(" ");
        if (words.length > 1 && words[1].endsWith("ms")) {
            sleep(Long.parseLong(words[1].replace("ms", "")));
        }
        return words[0];
    }

    void report(String event) {
        System.out.println(System.nanoTime() + " " + getName() + " " + event);
    }

    void report(ConsumerRecord<byte[], byte[]> record, String outcome) {
        var words = new ArrayList<Object>(List.of("record", record.partition(), record.offset()));
        words.add(record.deliveryCount().orElseThrow());
        words.add(outcome);
        words.addAll(List.of(record.timestamp(), encode(record.key()), encode(record.value())));
        record.headers().forEach(header -> words.add(header.key() + "=" + encode(header.value())));
        report(String.join(" ", words.stream().map(String::valueOf).toList()));
    }

    String outcome(String job, ConsumerRecord<byte[], byte[]> record) {
        var isImplicit = mode.equals("implicit");
        return switch (job) {
            case "halt", "throw" -> job;
            case "fail" -> isImplicit ? "throw" : "release";
            case "release" -> isImplicit || record.deliveryCount().orElseThrow() > 1 ? "accept" : "release";
            case "reject" -> isImplicit ? "accept" : "reject";
            default -> "accept";
        };
    }

    @Override
    public void run() {
        try {
            while (!isClosing) {
                subscribe();
                try {
                    work();
                } finally {
                    consumer.close();
                }
                report("closed");
            }
        } catch (RuntimeException | InterruptedException error) {
            report("error " + error + (error.getCause() == null ? "" : " caused by " + error.getCause()));
        }
    }

    /** Checks the size of responses, because one poll can return the records of two of them, and so exceed the limit. */
    void checkRecordLimit() {
        var metric = consumer.metrics().values().stream()
                .filter(candidate -> candidate.metricName().name().equals("records-per-request-max"))
                .findAny()
                .orElseThrow();
        var records = (double) metric.metricValue();
        if (records > RECORD_LIMIT) {
            throw new IllegalStateException("a response had " + (int) records + " records");
        }
    }

    /** Polls until the program ends or a job makes the consumer close. */
    void work() throws InterruptedException {
        if (mode.equals("renew")) {
            keepFirstRecord();
        }

        var isLastPoll = false;
        while (!isLastPoll) {
            var records = consumer.poll(POLL_TIMEOUT);
            if (mode.equals("record_limit")) {
                checkRecordLimit();
            }

            for (var record : records) {
                var job = process(record);
                var outcome = outcome(job, record);
                report(record, outcome);
                if (outcome.equals("halt")) {
                    Runtime.getRuntime().halt(HALT_STATUS);
                } else if (outcome.equals("throw")) {
                    return;
                } else if (!mode.equals("implicit")) {
                    consumer.acknowledge(record, AcknowledgeType.valueOf(outcome.toUpperCase(Locale.ROOT)));
                }
                isLastPoll |= job.equals("last");
            }

            isLastPoll |= isClosing;
            if (!records.isEmpty() && (isLastPoll || !mode.equals("implicit"))) {
                consumer.commitSync();
            }
        }
    }

    ConsumerRecord<byte[], byte[]> nextRecord() {
        while (!isClosing) {
            for (var record : consumer.poll(POLL_TIMEOUT)) {
                return record;
            }
        }
        throw new IllegalStateException("closed while it waited for a record");
    }

    /** After each renewal, the client returns the record again. */
    void keepFirstRecord() throws InterruptedException {
        var first = nextRecord();
        report(first, "accept");

        var record = first;
        for (int round = 1; round <= RENEWAL_ROUNDS; round++) {
            sleep(consumer.acquisitionLockTimeoutMs().orElseThrow() / 3);
            consumer.acknowledge(record, AcknowledgeType.RENEW);
            consumer.commitSync();
            record = nextRecord();
            if (record.partition() != first.partition() || record.offset() != first.offset()) {
                throw new IllegalStateException("renewal " + round + " of " + first + " was followed by " + record);
            }
        }
        consumer.acknowledge(record, AcknowledgeType.ACCEPT);
        consumer.commitSync();
        report("renewed");
    }
}
