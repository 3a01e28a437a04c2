//! The most recent rates and lags of all topics and groups, for `quorate topic list` and `quorate group list`.

use std::collections::BTreeMap;

use quorate_client::Client;
use quorate_proto::v1;

/// The key of a sample: its topic, its group, and the name of its quantity.
type Key = (Option<String>, Option<String>, String);

/// The samples of the last 10 seconds. Each getter returns `None` if the value is unknown.
#[derive(Debug, Default)]
pub(crate) struct Latest(Option<BTreeMap<Key, f32>>);

impl Latest {
    /// Reads the samples from the cluster. Errors are ignored, because a list is useful without these values.
    pub(crate) async fn read(client: &Client) -> Self {
        let request = v1::ReadHistoryRequest {
            latest: true,
            sizes: true,
            ..v1::ReadHistoryRequest::default()
        };
        let response = client.read_history(request).await.ok();
        Self(response.map(|history| {
            let samples = history.series.into_iter().map(|series| {
                let last = series.samples.last().copied().unwrap_or_default();
                ((series.topic, series.group, series.quantity), last)
            });
            samples.collect()
        }))
    }

    fn get(&self, key: Key) -> Option<u64> {
        let sample = self.0.as_ref()?.get(&key).copied().unwrap_or_default();
        (!sample.is_nan()).then(|| sample.ceil() as u64)
    }

    fn of_topic(&self, topic: &str, quantity: &str) -> Option<u64> {
        self.get((Some(topic.to_owned()), None, quantity.to_owned()))
    }

    fn of_group(&self, group: &str, quantity: &str) -> Option<u64> {
        self.get((None, Some(group.to_owned()), quantity.to_owned()))
    }

    /// The number of records written to a topic per second.
    pub(crate) fn writes(&self, topic: &str) -> Option<u64> {
        self.of_topic(topic, "records")
    }

    /// The size of a topic in bytes, counting one replica of each partition. Accurate to about seven digits.
    pub(crate) fn size(&self, topic: &str) -> Option<u64> {
        self.of_topic(topic, "size")
    }

    /// The number of records in a topic that its groups have not read.
    pub(crate) fn topic_lag(&self, topic: &str) -> Option<u64> {
        self.of_topic(topic, "lag")
    }

    /// The number of records that a group has not read.
    pub(crate) fn group_lag(&self, group: &str) -> Option<u64> {
        self.of_group(group, "lag")
    }

    /// The age in seconds of the oldest record that a group has not read, or 0 if it has read everything.
    pub(crate) fn group_behind(&self, group: &str) -> Option<u64> {
        self.of_group(group, "behind")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_unknown_is_not_0() {
        let lag = |group: &str| (None, Some(group.to_owned()), "lag".to_owned());
        let latest = Latest(Some([(lag("a"), 7.0), (lag("b"), f32::NAN)].into()));
        let lags = ["a", "b", "c"].map(|group| latest.group_lag(group));
        assert_eq!(lags, [Some(7), None, Some(0)]);
        assert_eq!(Latest::default().group_lag("a"), None);
    }
}
