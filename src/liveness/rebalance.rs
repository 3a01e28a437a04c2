//! Gives leaderships back to their preferred leaders (Kafka's `auto.leader.rebalance.enable`).

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_metadata::{BrokerState, Command, MetadataImage, Registration};
use quorate_types::{BrokerEpoch, NodeId, TopicPartition};

use crate::messages::{Action, LivenessTiming};

/// The last transfer of a leadership to its preferred leader. A broker may lose the leadership again because
/// its disk hangs or fails. It then waits twice as long each time, since every transfer interrupts the clients
/// for a moment.
#[derive(Debug, Clone, Copy)]
struct Transfer {
    at: Duration,
    /// Transfers in a row to the same broker.
    in_a_row: u32,
    to: BrokerEpoch,
}

impl Transfer {
    /// The pause doubles at most this often.
    const MAX_DOUBLINGS: u32 = 7;
    /// A transfer from another leader is remembered for this many intervals at least: a leader with a slow disk
    /// resigns once a minute at most.
    const REMEMBERED: u32 = 40;

    /// The pause before the next transfer to the same broker.
    fn pause(&self, interval: Duration) -> Duration {
        interval * (1 << self.in_a_row.saturating_sub(1).min(Self::MAX_DOUBLINGS))
    }

    /// Transfers in a row to `to` so far. The count starts anew after a restart of the broker, and after it has
    /// kept the leadership for some time.
    fn in_a_row_to(
        &self,
        to: BrokerEpoch,
        interval: Duration,
        now: Duration,
        has_leader: bool,
    ) -> u32 {
        let least = interval * if has_leader { Self::REMEMBERED } else { 0 };
        let remembered = (self.pause(interval) * 4).max(least);
        let is_recent = now.saturating_sub(self.at) <= remembered;
        if self.to == to && is_recent {
            self.in_a_row
        } else {
            0
        }
    }

    fn is_allowed(last: Option<&Self>, to: BrokerEpoch, interval: Duration, now: Duration) -> bool {
        last.is_none_or(|transfer| {
            transfer.to != to || now.saturating_sub(transfer.at) >= transfer.pause(interval)
        })
    }
}

pub(crate) struct Rebalance {
    last: Duration,
    /// A proposal is in flight.
    proposing: bool,
    /// Only partitions without a leader get one.
    pub(crate) is_paused: bool,
    /// The last transfer of each leadership, at most one per partition.
    transfers: BTreeMap<TopicPartition, Transfer>,
}

impl Rebalance {
    pub(crate) fn new(now: Duration) -> Self {
        Self {
            last: now,
            proposing: false,
            is_paused: false,
            transfers: BTreeMap::new(),
        }
    }

    pub(crate) fn on_proposal_done(&mut self) {
        self.proposing = false;
    }

    /// Proposes the transfers that are due. A partition without a leader goes to an in-sync replica: its
    /// last leader was damaged, and may be able to lead all the same (R13).
    pub(crate) fn tick(
        &mut self,
        image: &MetadataImage,
        timing: &LivenessTiming,
        now: Duration,
        out: &mut Vec<Action>,
    ) {
        let interval = timing.rebalance_interval;
        if self.proposing || now.saturating_sub(self.last) < interval {
            return;
        }
        self.last = now;
        self.transfers.retain(|id, _| image.partition(id).is_some());
        let active = |node: &NodeId| {
            image
                .broker(*node)
                .filter(|broker| broker.state == BrokerState::Active && !broker.avoids_leading())
        };
        let is_paused = self.is_paused;
        let due = |reg: &Registration| {
            let to = if reg.leader.is_none() {
                // Also with a full disk: only a leader deletes expired records.
                let mut members = reg.isr.iter().filter_map(|node| image.broker(*node));
                members.find(|broker| broker.state == BrokerState::Active)
            } else {
                // The end of a move elects the preferred leader (OPS-6).
                let preferred = reg.nodes().next().filter(|_| reg.moving.is_none());
                preferred
                    .filter(|node| {
                        !is_paused && reg.leader != Some(*node) && reg.isr.contains(node)
                    })
                    .and_then(|node| active(&node))
            };
            to.map(|broker| broker.epoch)
        };
        let (transfers, mut partitions) = (&mut self.transfers, Vec::new());
        for (id, reg) in image.partitions() {
            if partitions.len() == timing.rebalance_batch {
                break;
            }
            if let Some(to) = due(reg)
                && Transfer::is_allowed(transfers.get(id), to, interval, now)
            {
                let in_a_row = transfers.get(id).map_or(0, |last| {
                    last.in_a_row_to(to, interval, now, reg.leader.is_some())
                });
                let transfer = Transfer {
                    at: now,
                    in_a_row: in_a_row + 1,
                    to,
                };
                transfers.insert(*id, transfer);
                partitions.push(*id);
            }
        }
        if !partitions.is_empty() {
            self.proposing = true;
            let command = Command::ElectPreferredLeaders { partitions };
            out.push(Action::Propose {
                node: None,
                command,
            });
        }
    }
}
