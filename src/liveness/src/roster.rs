//! Tracks which brokers observe each other, and when each broker's state last changed (M27, M28). A broker's *observers*
//! are the nodes that monitor its pulses, the heartbeats that nodes send directly to each other.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_metadata::{BrokerState, LastBrokerEvents, MetadataImage};
use quorate_types::{Incarnation, NodeId};

/// The maximum number of nodes that observe one broker.
const MAX_OBSERVERS: usize = 8;

/// A registered broker.
#[derive(Debug, Clone)]
pub(crate) struct Member {
    pub(crate) incarnation: Incarnation,
    pub(crate) is_active: bool,
    pub(crate) record: LastBrokerEvents,
    /// When this node last saw its state change.
    pub(crate) changed_at: Duration,
    /// When this node last saw it fenced as vanished, that is, because its observers missed its pulses.
    pub(crate) vanished_at: Option<Duration>,
    /// When this node saw it fenced because its process had exited. `None` if it has been fenced for another reason since.
    pub(crate) exited_at: Option<Duration>,
    /// Its observers, active or not.
    pub(crate) observers: Vec<NodeId>,
}

/// All registered brokers, as of this node's image.
#[derive(Debug, Default)]
pub(crate) struct Roster {
    pub(crate) members: BTreeMap<NodeId, Member>,
    pub(crate) voters: Vec<NodeId>,
    /// When an observer of any broker was last replaced or removed. An observer can be replaced only if a broker has more
    /// than [`MAX_OBSERVERS`] other brokers to choose from.
    pub(crate) reshuffled_at: Duration,
}

impl Roster {
    /// Updates the brokers from a newer image. Returns those with a new false alarm: they were fenced as vanished, but
    /// turned out to be running (M30).
    pub(crate) fn update(&mut self, image: &MetadataImage, now: Duration) -> Vec<NodeId> {
        let ids: Vec<NodeId> = image.brokers().keys().copied().collect();
        let mut old_members = std::mem::take(&mut self.members);
        let mut false_alarms = Vec::new();

        for broker in image.brokers().values() {
            let node = broker.node;
            let record = image.last_broker_events(node);
            let mut member = Member {
                incarnation: broker.incarnation,
                is_active: broker.state == BrokerState::Active,
                record,
                changed_at: now,
                vanished_at: None,
                exited_at: None,
                observers: observers(node, &ids, &self.voters),
            };

            if let Some(old) = old_members.remove(&node) {
                if old.record.changed == record.changed {
                    member.changed_at = old.changed_at;
                }
                let has_vanished = record.vanished > old.record.vanished;
                member.vanished_at = has_vanished.then_some(now).or(old.vanished_at);
                if record.exited == old.record.exited {
                    member.exited_at = old.exited_at;
                } else if record.exited.is_some() {
                    member.exited_at = Some(now);
                }
                if record.false_alarm > old.record.false_alarm {
                    false_alarms.push(node);
                }
                if !old.observers.iter().all(|id| member.observers.contains(id)) {
                    self.reshuffled_at = now;
                }
            }
            self.members.insert(node, member);
        }
        false_alarms
    }

    /// The observers of a broker, active or not.
    pub(crate) fn observers_of(&self, node: NodeId) -> impl Iterator<Item = (NodeId, &Member)> {
        let ids = self.members.get(&node).map(|member| &member.observers);
        ids.into_iter()
            .flatten()
            .filter_map(|id| Some((*id, self.members.get(id)?)))
    }

    pub(crate) fn observes(&self, observer: NodeId, node: NodeId) -> bool {
        self.observers_of(node).any(|(id, _)| id == observer)
    }

    pub(crate) fn is_active(&self, node: NodeId) -> bool {
        self.members
            .get(&node)
            .is_some_and(|member| member.is_active)
    }
}

/// Chooses up to [`MAX_OBSERVERS`] observers for `node`: first the other voters, then the brokers that follow it in ID
/// order. `brokers` must be sorted.
fn observers(node: NodeId, brokers: &[NodeId], voters: &[NodeId]) -> Vec<NodeId> {
    let after = brokers.iter().filter(|other| **other > node);
    let ring = after.chain(brokers.iter().filter(|other| **other < node));
    let (voting, others): (Vec<NodeId>, Vec<NodeId>) = ring.partition(|id| voters.contains(id));
    voting
        .into_iter()
        .chain(others)
        .take(MAX_OBSERVERS)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_observe_first() {
        let brokers: Vec<NodeId> = (1..=20).map(NodeId::new).collect();
        let ids = |observed: u32| -> Vec<u32> {
            let nodes = observers(NodeId::new(observed), &brokers, &brokers[..3]);
            nodes.iter().map(|id| id.get()).collect()
        };
        assert_eq!(ids(2), [3, 1, 4, 5, 6, 7, 8, 9]);
        assert_eq!(ids(18), [1, 2, 3, 19, 20, 4, 5, 6]);
    }
}
