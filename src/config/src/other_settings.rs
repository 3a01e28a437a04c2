//! Kafka's topic settings for which `TopicSettings` has no field. Applications set them out of habit or copy them from
//! other clusters, so a topic accepts, stores and lists every value that Kafka accepts. Most have no effect, and their
//! help text says so. Only [`check_supported`] rejects values that Kafka would accept.

use std::collections::BTreeMap;

use quorate_types::InvalidValue;

use crate::throttles::Throttle;
use crate::topic_setting::TopicValue::{Bool, Bytes, Count, Millis, Replicas, Signed, Text};
use crate::topic_setting::{INT_MAX, LONG_MAX, NEVER, TopicSetting, TopicValue, key};

/// Kafka 3's single limit for timestamps in the past and in the future.
pub(crate) const TIMESTAMP_DIFFERENCE: &str = "message.timestamp.difference.max.ms";
/// The setting that test suites use to get segments below Kafka's minimum of 1 MiB.
pub(crate) const INTERNAL_SEGMENT_BYTES: &str = "internal.segment.bytes";

/// The setting with which a topic agrees to be the dead-letter topic of queues (KIP-1191).
pub const ACCEPTS_DEAD_LETTERS: &str = "errors.deadletterqueue.group.enable";

const FLUSH: &str =
    "Has no effect: with durability=fsync, acks=all waits until every record is flushed to disk";
const INDEX: &str = "Has no effect: the size and density of indexes are chosen automatically";
const UPLOAD_LAG: &str =
    "Has no effect: the cluster setting store-interval controls when records are uploaded";

const fn without_effect(
    name: &'static str,
    help: &'static str,
    kind: TopicValue,
    default: &'static str,
) -> TopicSetting {
    TopicSetting {
        has_effect: false,
        ..key(name, help, kind, default)
    }
}

/// The settings that Kafka 4.3 lists for every topic, with its ranges and defaults.
#[rustfmt::skip]
pub(crate) static KAFKA_SETTINGS: [TopicSetting; 10] = [
    key(Throttle::Leader.replicas_name(),
        "Replicas whose outgoing traffic for replica moves is limited by their node's leader.replication.throttled.rate", Replicas, ""),
    key(Throttle::Follower.replicas_name(),
        "Replicas whose incoming traffic for replica moves is limited by their node's follower.replication.throttled.rate", Replicas, ""),
    without_effect("file.delete.delay.ms",
        "Has no effect: the node setting delete-grace controls how long a deleted partition is kept", Millis(0..=LONG_MAX), "60000"),
    without_effect("flush.messages", FLUSH, Count(1..=LONG_MAX), NEVER),
    without_effect("flush.ms", FLUSH, Millis(0..=LONG_MAX), NEVER),
    without_effect("index.interval.bytes", INDEX, Bytes(0..=INT_MAX), "4096"),
    without_effect("preallocate", "Has no effect: segments grow as they are written", Bool, "false"),
    without_effect("remote.log.copy.disable", "Has no effect: uploads cannot be paused", Bool, "false"),
    without_effect("segment.index.bytes", INDEX, Bytes(4..=INT_MAX), "10485760"),
    without_effect("segment.jitter.ms", "Has no effect: segments are closed at segment.ms", Millis(0..=LONG_MAX), "0"),
];

/// The settings of other Kafka versions, and one internal setting. They are listed only for topics that set them.
#[rustfmt::skip]
pub(crate) static OLDER_AND_NEWER_SETTINGS: [TopicSetting; 7] = [
    key(INTERNAL_SEGMENT_BYTES, "Overrides segment.bytes in tests; values below 1 KiB are raised to 1 KiB",
        Signed(i32::MIN as i64..=i32::MAX as i64), "1073741824"),
    key(TIMESTAMP_DIFFERENCE, "The default for message.timestamp.before.max.ms and message.timestamp.after.max.ms",
        Millis(0..=LONG_MAX), NEVER),
    key(ACCEPTS_DEAD_LETTERS, "Whether queues may write their dead letters to this topic", Bool, "false"),
    without_effect("message.downconversion.enable", "Has no effect: records are always converted for old clients", Bool, "true"),
    without_effect("message.format.version", "Has no effect: records are always stored in format 2", Text, "3.0-IV1"),
    without_effect("remote.copy.lag.bytes", UPLOAD_LAG, Signed(-1..=i64::MAX), "-1"),
    without_effect("remote.copy.lag.ms", UPLOAD_LAG, Signed(-1..=i64::MAX), "0"),
];

/// Rejects a value that Kafka would honor to keep records safe, but that would silently have no effect here.
pub(crate) fn check_supported(
    config: &BTreeMap<String, String>,
    key: &str,
    value: &str,
) -> Result<(), InvalidValue> {
    let skips_sync = config
        .get("durability")
        .is_some_and(|mode| mode == "page-cache");
    let uploads = config
        .get("remote.storage.enable")
        .is_some_and(|value| value == "true");

    match (key, value) {
        ("remote.log.copy.disable", "true") if uploads => {
            Err("uploads cannot be paused; omit this setting".into())
        }
        ("flush.messages", "1") | ("flush.ms", "0") if skips_sync => Err(
            "requires an fsync for every record, which durability=page-cache disables; remove \
             one of the two settings"
                .into(),
        ),
        _ => Ok(()),
    }
}
