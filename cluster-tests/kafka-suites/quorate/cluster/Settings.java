package quorate.cluster;

import static java.util.Map.entry;

import java.util.HashMap;
import java.util.Map;

/**
 * Translates the broker settings of a test. Those without a counterpart are ignored, so a test that relies on one fails.
 */
public record Settings(Map<String, ?> brokerSettings) {
    private static final Map<String, String> NODE_DEFAULTS = Map.of(
        // Kafka's defaults.
        "default-replication-factor", "1",
        "min.insync.replicas", "1",
        // Many clusters run at once. None may lose a node, or find its disk full, because of the others.
        "broker-session-timeout", "15s",
        "disk-reserve", "1MiB",
        // The default causes a warning about the limit of open files.
        "max-connections", "1000");

    /** Node settings and defaults for topics, by the name of the broker setting. */
    private static final Map<String, String> NODE_SETTINGS = Map.ofEntries(
        entry("auto.create.topics.enable", "auto-create-topics"),
        entry("broker.rack", "rack"),
        entry("compression.type", "compression.type"),
        entry("default.replication.factor", "default-replication-factor"),
        entry("group.consumer.max.size", "group-max-members"),
        entry("group.max.size", "group-max-members"),
        entry("group.share.max.size", "group-max-members"),
        entry("log.cleanup.policy", "cleanup.policy"),
        entry("log.message.timestamp.type", "message.timestamp.type"),
        entry("log.retention.ms", "retention.ms"),
        entry("log.segment.bytes", "segment.bytes"),
        entry("message.max.bytes", "max.message.bytes"),
        entry("min.insync.replicas", "min.insync.replicas"),
        entry("num.partitions", "num-partitions"),
        entry("unclean.leader.election.enable", "unclean.leader.election.enable"));

    /** Like {@link #NODE_SETTINGS}, for durations that need a unit. */
    private static final Map<String, String> NODE_DURATIONS = Map.of(
        "group.consumer.heartbeat.interval.ms", "group-heartbeat-interval",
        "group.consumer.session.timeout.ms", "group-session-timeout",
        "group.max.session.timeout.ms", "group-session-timeout-max",
        "group.min.session.timeout.ms", "group-session-timeout-min",
        "group.share.min.session.timeout.ms", "group-session-timeout-min");

    /** Group settings, by the name of the broker setting. */
    private static final Map<String, String> QUEUE_SETTINGS = Map.of(
        "group.share.delivery.count.limit", "share.delivery.count.limit",
        "group.share.heartbeat.interval.ms", "share.heartbeat.interval.ms",
        "group.share.partition.max.record.locks", "share.partition.max.record.locks",
        "group.share.record.lock.duration.ms", "share.record.lock.duration.ms",
        "group.share.session.timeout.ms", "share.session.timeout.ms");

    public boolean hasAcls() {
        return brokerSettings.containsKey("authorizer.class.name");
    }

    /** Returns the settings that Kafka has for all share groups, and Quorate for each. */
    public Map<String, String> forQueues() {
        return translate(QUEUE_SETTINGS, "");
    }

    Map<String, String> forNode() {
        var settings = new HashMap<>(NODE_DEFAULTS);
        settings.putAll(translate(NODE_SETTINGS, ""));
        settings.putAll(translate(NODE_DURATIONS, "ms"));
        return settings;
    }

    private Map<String, String> translate(Map<String, String> names, String unit) {
        var settings = new HashMap<String, String>();
        names.forEach((kafkaName, name) -> {
            if (brokerSettings.containsKey(kafkaName)) {
                settings.put(name, brokerSettings.get(kafkaName) + unit);
            }
        });
        return settings;
    }
}
