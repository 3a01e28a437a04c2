//! Decodes the messages that Kafka's consumers exchange through the coordinator of a classic group: a member's subscription
//! (ConsumerProtocolSubscription) and its assignment (ConsumerProtocolAssignment). Newer versions of both only add fields at
//! the end, which are ignored here.

use std::collections::BTreeSet;

use quorate_metadata::{ClassicMember, ClassicMembers};

/// The [`ClassicMembers::protocol_type`] of members that use these formats.
const CONSUMER: &str = "consumer";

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
    fields.list(|topic| Some((topic.string()?, topic.list(Fields::i32)?)))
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
