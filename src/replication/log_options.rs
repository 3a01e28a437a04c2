//! How a topic's settings become those of its logs.

use quorate_config::TopicSettings;
use quorate_log::LogOptions;

/// The options for the logs of a topic. Retention deletes only closed segments, so segments are small in comparison to what
/// the topic keeps (R15). Otherwise a topic that keeps 10 MB would take 1 GiB of each disk.
pub fn log_options(settings: &TopicSettings) -> LogOptions {
    let keeps = |limit: Option<u64>| {
        limit
            .filter(|_| settings.cleanup.deletes)
            .unwrap_or(u64::MAX)
    };
    let early_bytes = (keeps(settings.retention_bytes) / 4).max(LogOptions::EARLY_BYTES);
    LogOptions {
        segment_bytes: settings.segment_bytes.min(early_bytes),
        segment_ms: if settings.cleanup.compacts {
            // Only closed segments are compacted.
            settings.segment_ms.min(settings.max_compaction_lag_ms)
        } else {
            settings.segment_ms
        },
        early_ms: keeps(settings.retention_ms),
        ..LogOptions::default()
    }
}

#[cfg(test)]
mod tests {
    use quorate_config::CleanupPolicy;

    use super::*;

    #[test]
    fn a_topic_that_keeps_little_has_small_segments() {
        let segment_bytes = |bytes, deletes| {
            let settings = TopicSettings {
                retention_bytes: Some(bytes),
                cleanup: CleanupPolicy {
                    deletes,
                    compacts: false,
                },
                ..TopicSettings::default()
            };
            log_options(&settings).segment_bytes
        };
        assert_eq!(segment_bytes(10_000_000, true), 2_500_000);
        assert_eq!(segment_bytes(10_000_000, false), 1 << 30);
        assert_eq!(segment_bytes(1 << 40, true), 1 << 30);
        assert_eq!(segment_bytes(0, true), 1 << 20);
    }
}
