//! The simulated consumers. They read from any node that believes that it leads, including former leaders, and the
//! production code decides what they may read.
//!
//! Like Quorate's own client, they send the leader epochs that they know, and forget them when they must resume at
//! another offset.

use std::sync::Arc;

use quorate_log::{LogSlice, ReadError};
use quorate_replication::{Event, FetchError, FetchPosition, ReadHistory, Readable};
use quorate_types::{NodeId, Offset, TopicPartition};
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::checks::observation::{ConsumerRead, FinalAnswer, StepEvent};
use crate::environment::clock::us;
use crate::events::SimEvent;
use crate::world::World;

/// The maximum number of bytes in one read.
pub(super) const MAX_READ_BYTES: usize = 2_000;

impl World {
    /// Reads from a random leader. Returns whether there was anything to read.
    pub(crate) fn consumer_turn(&mut self) -> bool {
        if !self.is_converging {
            let wait = us(self.rng.random_range(2_000..20_000));
            self.schedule(wait, SimEvent::ConsumerTurn);
        }

        let mut leaders = Vec::new();
        for (id, monitor) in &self.partitions {
            let replicas = monitor
                .replicas
                .iter()
                .filter(|(_, replica)| replica.leading_epoch().is_some());
            leaders.extend(replicas.map(|(node, _)| (*id, *node)));
        }

        let Some((id, node)) = leaders.choose(&mut self.rng).copied() else {
            return false;
        };

        self.read_latest_values(id, node);
        self.read_transactions(id, node);
        self.read_from_followers(id);
        self.consume(node, id)
    }

    /// At the end of a run, resumes a consumer at each position at which one may have stopped.
    pub(crate) fn resume_consumers(&mut self) {
        let image = Arc::clone(self.quorum.latest());
        let ids: Vec<TopicPartition> = self.partitions.keys().copied().collect();
        for id in ids {
            let leader = image
                .partition(&id)
                .and_then(|registration| registration.leader);
            let monitor = self.partitions.get_mut(&id);
            let positions = monitor.map(|monitor| std::mem::take(&mut monitor.read_positions));
            for position in positions.unwrap_or_default() {
                if let (Some(node), Some(monitor)) = (leader, self.partitions.get_mut(&id)) {
                    monitor.reader = position;
                    self.consume(node, id);
                }
            }
        }
    }

    /// Continues to read at one node. Returns whether there was anything to read.
    fn consume(&mut self, node: NodeId, id: TopicPartition) -> bool {
        let process = self.nodes.get(&node).and_then(|node| node.process.as_ref());
        let replica = process.and_then(|process| process.replicas.get(&id));
        let (Some(monitor), Some(replica)) = (self.partitions.get_mut(&id), replica) else {
            return false;
        };

        let view = replica.view;
        let history = replica.history.clone();
        // The consumer's metadata never regresses, so a former leader refuses it once it knows of a later one.
        let current_epoch = monitor.reader.current_epoch;
        monitor.reader.current_epoch = current_epoch.max(Some(view.leader_epoch));

        let position = monitor.reader;
        let offset = position.offset;
        let resume_at = match view.next_read(&position, || &history) {
            Ok(Readable::UpTo(end)) => {
                monitor.reader.seen_epoch.get_or_insert(view.leader_epoch);
                if offset < end && view.is_remote(offset) {
                    let position = monitor.reader;
                    self.fetch_remote(node, id, position);
                    return true;
                }
                if offset < end {
                    let read = replica.reader.read(offset, end, MAX_READ_BYTES);
                    if view.check_not_truncated(&replica.reader).is_ok() {
                        self.on_read_result(node, id, position, history, read);
                    }
                    return true;
                }
                // A client may look up the end of the log, and begin there.
                view.latest().ok().filter(|latest| *latest < offset)
            }
            Ok(Readable::Diverging(_, end)) => Some(end),
            Err(FetchError::DataLoss { from, .. }) => Some(from),
            Err(FetchError::OutOfRange {
                log_start, log_end, ..
            }) => Some(offset.min(log_end).max(log_start)),
            // The client tries again.
            Err(_) => None,
        };

        if let Some(resume_at) = resume_at {
            let answer = FinalAnswer::Reader {
                id,
                position,
                resume_at,
            };
            self.answer_as_leader(node, id, answer);
        }
        false
    }

    fn on_read_result(
        &mut self,
        node: NodeId,
        id: TopicPartition,
        position: FetchPosition,
        history: ReadHistory,
        read: Result<LogSlice, ReadError>,
    ) {
        match read {
            Ok(slice) if slice.to > position.offset => {
                if let Some(monitor) = self.partitions.get_mut(&id) {
                    let last = Offset::new(slice.to.get() - 1);
                    monitor.reader.offset = slice.to;
                    monitor.reader.last_fetched_epoch = history.epochs.epoch_at(last);
                    monitor.read_positions.push(monitor.reader);
                }

                let read = ConsumerRead {
                    node,
                    position,
                    end: slice.to.get(),
                    losses: history.losses,
                };
                self.check_partition(id, None, StepEvent::RecordsConsumed(read));
            }
            Ok(_) => {}
            // As in the broker, the reader reports it to the replica.
            Err(error) => {
                if let Some(damage) = error.damage() {
                    self.deliver_event(node, id, Event::Unreadable(damage));
                }
            }
        }
    }
}
