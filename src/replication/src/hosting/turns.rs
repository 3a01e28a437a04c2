//! Schedules the copies of a replica loop: the new replicas that reassignments (moves) add to it, and that it must fill
//! from their leaders (OPS-9). The loop runs one copy at a time from each leader, and starts with the partitions that
//! have the fewest in-sync replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_metadata::Registration;
use quorate_types::{Bug, NodeId, TopicPartition, is_injected};

/// A copy's turn: how long it runs alone before the next one starts anyway, so that a huge partition blocks no others.
const TURN: Duration = Duration::from_secs(600);

/// The waiting and running copies of one replica loop.
#[derive(Default)]
pub(crate) struct CopyTurns {
    /// The copies that have no log yet. Each leader has a queue, which is ordered by ISR size.
    queues: BTreeMap<NodeId, BTreeSet<(usize, TopicPartition)>>,
    /// The leader and ISR size under which each waiting copy is found in `queues`.
    waiting: BTreeMap<TopicPartition, (NodeId, usize)>,
    /// The leader and start time of each running copy.
    running: BTreeMap<TopicPartition, (Option<NodeId>, Duration)>,
    /// The earliest time at which a waiting copy can start.
    pub(crate) next_at: Option<Duration>,
}

impl CopyTurns {
    pub(crate) fn has_begun(&self, id: &TopicPartition) -> bool {
        self.running.contains_key(id)
    }

    /// Forgets a replica that is not, or no longer, a copy added by a move.
    pub(crate) fn remove(&mut self, id: &TopicPartition) {
        self.running.remove(id);
        if let Some((leader, isr_size)) = self.waiting.remove(id)
            && let Some(queue) = self.queues.get_mut(&leader)
        {
            queue.remove(&(isr_size, *id));
        }
    }

    /// Applies the newest registration of an added copy. A copy that already has a log counts as running.
    pub(crate) fn update(
        &mut self,
        id: TopicPartition,
        registration: &Registration,
        has_log: bool,
        now: Duration,
    ) {
        let since = self.running.get(&id).map(|(_, since)| *since);
        self.remove(&id);

        let running_since = since.or(has_log.then_some(now));
        if let Some(since) = running_since {
            self.running.insert(id, (registration.leader, since));
        } else if let Some(leader) = registration.leader {
            let isr_size = registration.isr.len();
            self.waiting.insert(id, (leader, isr_size));
            self.queues
                .entry(leader)
                .or_default()
                .insert((isr_size, id));
        }
    }

    /// Starts the copies whose turn has come, and returns their partitions.
    pub(crate) fn begin(&mut self, now: Duration) -> Vec<TopicPartition> {
        self.queues.retain(|_, queue| !queue.is_empty());
        self.next_at = None;

        let mut partitions = Vec::new();
        for (leader, queue) in &mut self.queues {
            let is_from_leader = |source: Option<NodeId>| match source {
                Some(source) => source == *leader,
                None => is_injected(Bug::KeepTurn),
            };
            let mut turn_end = self
                .running
                .values()
                .filter(|(source, _)| is_from_leader(*source))
                .map(|(_, since)| *since + TURN)
                .max();

            if turn_end.is_none_or(|at| at <= now)
                && let Some((_, id)) = queue.pop_first()
            {
                self.waiting.remove(&id);
                self.running.insert(id, (Some(*leader), now));
                turn_end = Some(now + TURN);
                partitions.push(id);
            }
            self.next_at = self.next_at.into_iter().chain(turn_end).min();
        }
        partitions
    }
}
