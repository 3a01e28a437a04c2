//! Maps Kafka's broker settings to their Quorate equivalents, so that the error for a Kafka name can suggest ours, and so
//! that Kafka's tools can change the defaults of topics.

use crate::topic_setting::TopicSetting;

/// Pairs of a dynamic broker setting of Kafka, and the topic setting whose default it is.
#[rustfmt::skip]
const TOPIC_DEFAULTS: [(&str, &str); 28] = [
    ("compression.gzip.level", "compression.gzip.level"),
    ("compression.lz4.level", "compression.lz4.level"),
    ("compression.type", "compression.type"),
    ("compression.zstd.level", "compression.zstd.level"),
    ("log.cleaner.delete.retention.ms", "delete.retention.ms"),
    ("log.cleaner.max.compaction.lag.ms", "max.compaction.lag.ms"),
    ("log.cleaner.min.cleanable.ratio", "min.cleanable.dirty.ratio"),
    ("log.cleaner.min.compaction.lag.ms", "min.compaction.lag.ms"),
    ("log.cleanup.policy", "cleanup.policy"),
    ("log.flush.interval.messages", "flush.messages"),
    ("log.flush.interval.ms", "flush.ms"),
    ("log.index.interval.bytes", "index.interval.bytes"),
    ("log.index.size.max.bytes", "segment.index.bytes"),
    ("log.local.retention.bytes", "local.retention.bytes"),
    ("log.local.retention.ms", "local.retention.ms"),
    ("log.message.timestamp.after.max.ms", "message.timestamp.after.max.ms"),
    ("log.message.timestamp.before.max.ms", "message.timestamp.before.max.ms"),
    ("log.message.timestamp.type", "message.timestamp.type"),
    ("log.preallocate", "preallocate"),
    ("log.retention.bytes", "retention.bytes"),
    ("log.retention.ms", "retention.ms"),
    ("log.roll.jitter.ms", "segment.jitter.ms"),
    ("log.roll.ms", "segment.ms"),
    ("log.segment.bytes", "segment.bytes"),
    ("log.segment.delete.delay.ms", "file.delete.delay.ms"),
    ("message.max.bytes", "max.message.bytes"),
    ("min.insync.replicas", "min.insync.replicas"),
    ("unclean.leader.election.enable", "unclean.leader.election.enable"),
];

/// Pairs of another Kafka setting and its Quorate equivalent.
const NAMES: [(&str, &str); 33] = [
    ("advertised.listeners", "kafka-listen"),
    ("auto.create.topics.enable", "auto-create-topics"),
    ("broker.heartbeat.interval.ms", "broker-session-timeout"),
    ("broker.id", "node-id"),
    ("broker.rack", "rack"),
    ("broker.session.timeout.ms", "broker-session-timeout"),
    ("controller.quorum.bootstrap.servers", "controllers"),
    ("controller.quorum.voters", "controllers"),
    ("default.replication.factor", "default-replication-factor"),
    (
        "group.consumer.heartbeat.interval.ms",
        "group-heartbeat-interval",
    ),
    ("group.consumer.max.size", "group-max-members"),
    ("group.consumer.session.timeout.ms", "group-session-timeout"),
    ("group.max.session.timeout.ms", "group-session-timeout-max"),
    ("group.max.size", "group-max-members"),
    ("group.min.session.timeout.ms", "group-session-timeout-min"),
    ("listeners", "kafka-listen"),
    ("log.dir", "data-dir"),
    ("log.dirs", "data-dir"),
    ("log.retention.hours", "retention.ms"),
    ("log.retention.minutes", "retention.ms"),
    ("log.roll.hours", "segment.ms"),
    ("log.segment.delete.delay.ms", "delete-grace"),
    ("max.connections", "max-connections"),
    ("node.id", "node-id"),
    ("num.partitions", "num-partitions"),
    ("offsets.retention.minutes", "offsets-retention"),
    ("producer.id.expiration.ms", "producer-id-expiration"),
    ("transaction.max.timeout.ms", "transaction-timeout-max"),
    ("queued.max.requests", "max-requests"),
    ("remote.log.storage.manager.class.name", "store"),
    ("remote.log.storage.system.enable", "store"),
    ("replica.lag.time.max.ms", "replica-lag-time-max"),
    ("zookeeper.session.timeout.ms", "broker-session-timeout"),
];

/// Returns the Quorate equivalent of a Kafka setting, whose words may be separated by `.`, `-` or `_`.
pub(crate) fn equivalent(name: &str) -> Option<&'static str> {
    let normalized = name.to_lowercase().replace(['-', '_'], ".");
    let topic_defaults = TOPIC_DEFAULTS.iter().filter(|(kafka_name, name)| {
        kafka_name != name && TopicSetting::find(name).is_some_and(|setting| setting.has_effect)
    });
    NAMES
        .iter()
        .chain(topic_defaults)
        .find(|(kafka_name, _)| *kafka_name == normalized)
        .map(|(_, quorate_name)| *quorate_name)
}

impl TopicSetting {
    /// The name of Kafka's broker setting that holds the default of this setting, if Kafka has one.
    pub fn broker_name(&self) -> Option<&'static str> {
        let mut pairs = TOPIC_DEFAULTS.into_iter();
        pairs.find_map(|(broker_name, name)| (name == self.name).then_some(broker_name))
    }

    /// The reverse of [`Self::broker_name`].
    pub fn find_by_broker_name(broker_name: &str) -> Option<&'static Self> {
        let (_, name) = TOPIC_DEFAULTS
            .iter()
            .find(|(other, _)| *other == broker_name)?;
        Self::find(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{SettingDefinition, TopicSettings};

    #[test]
    fn each_of_kafkas_names_leads_to_a_setting() {
        for (kafkas, ours) in NAMES {
            let mut topic = TopicSettings::names();
            assert!(
                SettingDefinition::find(ours).is_some() || topic.any(|name| name == ours),
                "{kafkas}: {ours}"
            );
        }
        for (kafkas, _) in TOPIC_DEFAULTS {
            let setting = TopicSetting::find_by_broker_name(kafkas);
            assert_eq!(setting.and_then(TopicSetting::broker_name), Some(kafkas));
        }
        assert_eq!(equivalent("LOG_DIRS"), Some("data-dir"));
    }
}
