import java.util.List;
import java.util.Map;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.StreamsConfig;
import org.apache.kafka.streams.kstream.Produced;

/**
 * Kafka Streams with exactly_once_v2: ExactlyOnce.java BOOTSTRAP STATE_DIRECTORY. It counts the words of "lines" in
 * "counts", and copies "lines" through "middle" to "chained". The process ends if a thread of Streams dies.
 */
public class ExactlyOnce {
    public static void main(String[] arguments) {
        var builder = new StreamsBuilder();
        var lines = builder.<String, String>stream("lines");
        lines.flatMapValues(line -> List.of(line.split(" "))).groupBy((key, word) -> word).count()
            .toStream().to("counts", Produced.with(Serdes.String(), Serdes.Long()));
        lines.to("middle");
        builder.stream("middle").to("chained");
        var streams = new KafkaStreams(builder.build(), new StreamsConfig(Map.of(
            "application.id", "exactly-once", "bootstrap.servers", arguments[0], "state.dir", arguments[1],
            "processing.guarantee", "exactly_once_v2", "num.stream.threads", 2, "request.timeout.ms", 3000,
            "default.key.serde", Serdes.StringSerde.class, "default.value.serde", Serdes.StringSerde.class)));
        streams.setUncaughtExceptionHandler(error -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
            return null;
        });
        Runtime.getRuntime().addShutdownHook(new Thread(streams::close));
        streams.start();
    }
}
