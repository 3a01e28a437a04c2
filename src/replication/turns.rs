//! The order in which a node begins the copies that moves add (OPS-9): one at a time from each leader, and the partitions
//! with the fewest in-sync replicas first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_metadata::Registration;
use quorate_types::{Bug, NodeId, TopicPartition, is_injected};

/// After this time a copy lets the next one begin, so that a huge partition holds up no others.
const TURN: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(crate) struct CopyTurns {
    /// The copies that have no log yet, by leader and with the sizes of their ISRs.
    queues: BTreeMap<NodeId, BTreeSet<(usize, TopicPartition)>>,
    /// Their places in the queues.
    waiting: BTreeMap<TopicPartition, (NodeId, usize)>,
    /// The copies that have begun: their leaders, and since when.
    running: BTreeMap<TopicPartition, (Option<NodeId>, Duration)>,
    /// When a turn ends that others wait for.
    pub(crate) next_at: Option<Duration>,
}

impl CopyTurns {
    pub(crate) fn has_begun(&self, id: &TopicPartition) -> bool {
        self.running.contains_key(id)
    }

    /// The replica is no added copy any more.
    pub(crate) fn remove(&mut self, id: &TopicPartition) {
        self.running.remove(id);
        if let Some((leader, in_sync)) = self.waiting.remove(id)
            && let Some(queue) = self.queues.get_mut(&leader)
        {
            queue.remove(&(in_sync, *id));
        }
    }

    /// Takes the newest registration of an added copy.
    pub(crate) fn update(
        &mut self,
        id: TopicPartition,
        registration: &Registration,
        has_log: bool,
        now: Duration,
    ) {
        let since = self.running.get(&id).map(|(_, since)| *since);
        self.remove(&id);
        if let Some(began) = since.or(has_log.then_some(now)) {
            self.running.insert(id, (registration.leader, began));
        } else if let Some(leader) = registration.leader {
            let in_sync = registration.isr.len();
            self.waiting.insert(id, (leader, in_sync));
            self.queues.entry(leader).or_default().insert((in_sync, id));
        }
    }

    /// The copies whose turn has come.
    pub(crate) fn begin(&mut self, now: Duration) -> Vec<TopicPartition> {
        self.queues.retain(|_, queue| !queue.is_empty());
        self.next_at = None;
        let mut begun = Vec::new();
        for (leader, queue) in &mut self.queues {
            let is_source =
                |from: Option<NodeId>| from.map_or(is_injected(Bug::KeepTurn), |it| it == *leader);
            let turns = self.running.values().filter(|(from, _)| is_source(*from));
            let mut ends = turns.map(|(_, since)| *since + TURN).max();
            if ends.is_none_or(|at| at <= now)
                && let Some((_, id)) = queue.pop_first()
            {
                self.waiting.remove(&id);
                self.running.insert(id, (Some(*leader), now));
                ends = Some(now + TURN);
                begun.push(id);
            }
            self.next_at = self.next_at.into_iter().chain(ends).min();
        }
        begun
    }
}
