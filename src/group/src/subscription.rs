//! The limits on the subscription of a Kafka client whose partitions the coordinator assigns (G7).

use quorate_types::TopicName;

use crate::events::GroupError;

/// The maximum number of topics in a subscription.
const MAX_TOPICS: usize = 10_000;
/// The maximum total length of the topic names in a subscription, in bytes.
const MAX_BYTES: usize = 256 << 10;

/// Counts the topics of a subscription against its limits: 10,000 topics, whose names take at most 256 KiB.
#[derive(Debug, Clone, Copy, Default)]
pub struct SubscriptionSize {
    topics: usize,
    bytes: usize,
}

impl SubscriptionSize {
    /// Counts all `topics`.
    ///
    /// # Errors
    /// As for [`Self::add`].
    pub fn of<'a>(topics: impl IntoIterator<Item = &'a TopicName>) -> Result<Self, GroupError> {
        let mut size = Self::default();
        for topic in topics {
            size.add(topic)?;
        }
        Ok(size)
    }

    /// Counts one more topic.
    ///
    /// # Errors
    /// [`GroupError::Invalid`] if the topic does not fit. It is then not counted.
    pub fn add(&mut self, topic: &TopicName) -> Result<(), GroupError> {
        let bytes = self.bytes + topic.as_str().len();
        if self.topics == MAX_TOPICS || bytes > MAX_BYTES {
            return Err(GroupError::Invalid(format!(
                "a subscription can have at most {MAX_TOPICS} topics, whose names take at most {MAX_BYTES} bytes; \
                 subscribe to fewer topics"
            )));
        }

        self.topics += 1;
        self.bytes = bytes;
        Ok(())
    }
}
