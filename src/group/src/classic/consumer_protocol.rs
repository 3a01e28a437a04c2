//! Decodes the messages that Kafka's consumers exchange through the coordinator of a classic group: a member's subscription
//! (ConsumerProtocolSubscription) and its assignment (ConsumerProtocolAssignment). Newer versions of both only add fields at
//! the end, which are ignored here.

use std::collections::BTreeSet;

use quorate_metadata::{ClassicMember, ClassicMembers, MetadataImage};
use quorate_types::{PartitionId, TopicName, TopicPartition};

/// The [`ClassicMembers::protocol_type`] of members that use these formats.
pub(crate) const CONSUMER: &str = "consumer";

/// Topic names, each with partition numbers.
pub(crate) type NamedPartitions<'a> = Vec<(&'a str, Vec<i32>)>;

/// The unread part of a message. Lists are read item by item, so an invalid length cannot cause a large allocation.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(bytes)
    }

    fn i16(&mut self) -> Option<i16> {
        let bytes = self.take(2)?.try_into().ok()?;
        Some(i16::from_be_bytes(bytes))
    }

    fn i32(&mut self) -> Option<i32> {
        let bytes = self.take(4)?.try_into().ok()?;
        Some(i32::from_be_bytes(bytes))
    }

    fn string(&mut self) -> Option<&'a str> {
        let length = usize::try_from(self.i16()?).ok()?;
        std::str::from_utf8(self.take(length)?).ok()
    }

    fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let count = usize::try_from(self.i32()?).ok()?;
        (0..count).map(|_| item(self)).collect()
    }

    /// Reads an opaque byte string. Null counts as empty.
    fn user_data(&mut self) -> Option<&'a [u8]> {
        let length = self.i32()?;
        self.take(usize::try_from(length).unwrap_or(0))
    }

    fn partitions(&mut self) -> Option<NamedPartitions<'a>> {
        self.list(|topic| Some((topic.string()?, topic.list(Fields::i32)?)))
    }
}

/// A member's subscription.
pub(crate) struct Subscription<'a> {
    pub(crate) topics: Vec<&'a str>,
    /// The partitions that the member continues to read while it rejoins (KIP-429).
    pub(crate) owned: NamedPartitions<'a>,
}

impl<'a> Subscription<'a> {
    /// Decodes a member's metadata. Returns `None` if it has another format.
    pub(crate) fn parse(metadata: &'a [u8]) -> Option<Self> {
        let mut fields = Fields(metadata);
        let version = fields.i16()?;
        let topics = fields.list(Fields::string)?;
        fields.user_data()?;

        // Some clients declare version 1 but end the message as in version 0.
        let has_owned = version >= 1 && !fields.0.is_empty();
        let owned = if has_owned {
            fields.partitions()?
        } else {
            Vec::new()
        };
        Some(Self { topics, owned })
    }
}

/// The group leader's assignment for one member.
#[derive(Default)]
pub(crate) struct MemberAssignment<'a> {
    pub(crate) partitions: NamedPartitions<'a>,
    /// What the leader's assignor tells the member's assignor.
    pub(crate) user_data: &'a [u8],
}

impl<'a> MemberAssignment<'a> {
    /// Decodes an assignment, which is empty if the leader left the member out. Returns `None` if it has another format.
    pub(crate) fn parse(assignment: &'a [u8]) -> Option<Self> {
        if assignment.is_empty() {
            return Some(Self::default());
        }

        let mut fields = Fields(assignment);
        let _version = fields.i16()?;
        Some(Self {
            partitions: fields.partitions()?,
            user_data: fields.user_data()?,
        })
    }
}

/// Looks up partitions by topic name and number, and omits those that do not exist.
pub(crate) fn existing_partitions(
    image: &MetadataImage,
    partitions: &NamedPartitions<'_>,
) -> BTreeSet<TopicPartition> {
    let topics = partitions.iter().filter_map(|(name, numbers)| {
        let topic = image.topic_by_name(&TopicName::new(name).ok()?)?;
        Some((topic, numbers))
    });
    let partitions = topics.flat_map(|(topic, numbers)| {
        let ids = numbers.iter().copied().flat_map(PartitionId::from_signed);
        ids.filter(|id| id.get() < topic.partitions)
            .map(|id| TopicPartition::new(topic.id, id))
    });
    partitions.collect()
}

/// The topics that a member subscribes to. `None` if its metadata has another format.
pub fn subscribed_topics(member: &ClassicMember) -> Option<Vec<&str>> {
    let mut fields = Fields(&member.metadata);
    let _version = fields.i16()?;
    fields.list(Fields::string)
}

/// The partitions that a member may read, by topic. `None` if its assignment has another format.
pub fn assigned_partitions(member: &ClassicMember) -> Option<Vec<(&str, Vec<i32>)>> {
    let mut fields = Fields(&member.assignment);
    let _version = fields.i16()?;
    fields.partitions()
}

/// The topics that at least one member subscribes to. `None` if the members are not consumers, or if the metadata of one
/// of them has another format.
pub fn topics_of_all(members: &ClassicMembers) -> Option<BTreeSet<&str>> {
    if members.protocol_type != CONSUMER {
        return None;
    }

    let mut topics = BTreeSet::new();
    for member in members.members.values() {
        topics.extend(subscribed_topics(member)?);
    }
    Some(topics)
}
