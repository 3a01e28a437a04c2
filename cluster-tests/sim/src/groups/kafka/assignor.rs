//! The messages that classic consumers exchange through the coordinator, in Kafka's format, and the group leader's assignor.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::BufMut;
use quorate_metadata::{Assignment, ClassicMember, MetadataImage};
use quorate_types::{GroupEpoch, MemberId, TopicName};

use super::membership::Partitions;

/// The classic protocol identifies a partition by its topic's name and its number.
type NamedPartition = (TopicName, u32);

/// The length of a null string or byte string.
const NULL: i32 = -1;

#[derive(Debug)]
struct Subscription {
    topics: BTreeSet<TopicName>,
    owned: BTreeSet<NamedPartition>,
}

/// The subscriptions of a run by their encoding, so that a group leader does not depend on the decoder under test.
#[derive(Debug, Default)]
pub(crate) struct EncodedSubscriptions(BTreeMap<Arc<[u8]>, Subscription>);

impl EncodedSubscriptions {
    /// Encodes a ConsumerProtocolSubscription of version 2.
    pub(super) fn encode(
        &mut self,
        image: &MetadataImage,
        topics: &BTreeSet<TopicName>,
        owned: &Partitions,
        generation: GroupEpoch,
    ) -> Arc<[u8]> {
        let named_partitions = owned.iter().filter_map(|id| {
            let topic = image.topic(id.topic_id)?;
            Some((topic.name.clone(), id.partition.get()))
        });
        let owned = named_partitions.collect();

        let mut bytes = Vec::new();
        bytes.put_i16(2);
        bytes.put_u32(topics.len() as u32);
        for topic in topics {
            put_name(&mut bytes, topic);
        }
        bytes.put_i32(NULL);
        put_partitions(&mut bytes, &owned);
        bytes.put_u32(generation.get());

        let bytes: Arc<[u8]> = bytes.into();
        let topics = topics.clone();
        self.0
            .insert(Arc::clone(&bytes), Subscription { topics, owned });
        bytes
    }

    /// Assigns the partitions as a cooperative assignor does (KIP-429): a partition that has to move is assigned to nobody
    /// until its owner has rejoined without it. Eager members own nothing when they join, so all partitions are free.
    pub(super) fn assign(
        &self,
        image: &MetadataImage,
        members: &[(MemberId, Arc<ClassicMember>)],
    ) -> Vec<Assignment> {
        let subscriptions = members.iter().map(|(_, member)| &self.0[&member.metadata]);
        let subscriptions: Vec<&Subscription> = subscriptions.collect();
        let members_with = |predicate: &dyn Fn(&Subscription) -> bool| -> Vec<usize> {
            let members = 0..subscriptions.len();
            members
                .filter(|index| predicate(subscriptions[*index]))
                .collect()
        };

        let mut shares = vec![BTreeSet::new(); members.len()];
        let mut free = Vec::new();
        let mut kept = Vec::new();
        for topic in image.topics().values() {
            let readers = members_with(&|subscription| subscription.topics.contains(&topic.name));
            for number in 0..topic.partitions {
                let partition = (topic.name.clone(), number);
                match members_with(&|subscription| subscription.owned.contains(&partition))[..] {
                    [] if !readers.is_empty() => free.push((partition, readers.clone())),
                    [owner] if readers.contains(&owner) => {
                        shares[owner].insert(partition.clone());
                        kept.push((partition, owner, readers.clone()));
                    }
                    _ => {}
                }
            }
        }

        // A round that hands out free partitions moves no others, so a rebalance ends after two rounds.
        if free.is_empty() {
            let mut loads: Vec<usize> = shares.iter().map(BTreeSet::len).collect();
            for (partition, owner, readers) in kept {
                let next_owner = readers
                    .into_iter()
                    .find(|index| loads[*index] + 1 < loads[owner]);
                if let Some(next_owner) = next_owner {
                    shares[owner].remove(&partition);
                    loads[owner] -= 1;
                    loads[next_owner] += 1;
                }
            }
        }

        for (partition, readers) in free {
            if let Some(reader) = readers.into_iter().min_by_key(|index| shares[*index].len()) {
                shares[reader].insert(partition);
            }
        }

        let assignments = members
            .iter()
            .zip(&shares)
            .map(|((id, _), share)| Assignment {
                member: id.clone(),
                assignment: encode_assignment(share),
            });
        assignments.collect()
    }
}

/// Encodes a ConsumerProtocolAssignment.
fn encode_assignment(partitions: &BTreeSet<NamedPartition>) -> Arc<[u8]> {
    let mut bytes = Vec::new();
    bytes.put_i16(2);
    put_partitions(&mut bytes, partitions);
    bytes.put_i32(NULL);
    bytes.into()
}

fn put_name(bytes: &mut Vec<u8>, name: &TopicName) {
    bytes.put_u16(name.as_str().len() as u16);
    bytes.put_slice(name.as_str().as_bytes());
}

fn put_partitions(bytes: &mut Vec<u8>, partitions: &BTreeSet<NamedPartition>) {
    let mut by_topic: BTreeMap<&TopicName, Vec<u32>> = BTreeMap::new();
    for (topic, number) in partitions {
        by_topic.entry(topic).or_default().push(*number);
    }

    bytes.put_u32(by_topic.len() as u32);
    for (topic, numbers) in by_topic {
        put_name(bytes, topic);
        bytes.put_u32(numbers.len() as u32);
        for number in numbers {
            bytes.put_u32(number);
        }
    }
}
