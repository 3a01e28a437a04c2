//! Moves partitions back to their preferred leaders, like Kafka's `auto.leader.rebalance.enable` (M20).

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_metadata::{BrokerState, Command, MetadataImage, Registration};
use quorate_types::{BrokerEpoch, TopicPartition};

use crate::messages::{Action, LivenessTiming};

/// The maximum number of partitions in one round. It bounds the size of the entry, and the number of partitions whose
/// clients look for a new leader at once.
const MAX_ROUND: usize = 2_048;

/// The last transfer of a partition to its preferred leader.
///
/// A broker may lose the leadership again because its disk hangs or fails. Every transfer briefly interrupts clients, so
/// the backoff before the next transfer to that broker doubles each time.
#[derive(Debug, Clone, Copy)]
struct Transfer {
    at: Duration,
    /// The number of consecutive transfers to the same broker.
    streak: u32,
    to: BrokerEpoch,
}

impl Transfer {
    /// The maximum number of times that the backoff doubles.
    const MAX_DOUBLINGS: u32 = 7;
    /// A streak lasts at least this many rebalance intervals after its last transfer. That must exceed a minute, because
    /// a leader with a slow disk resigns at most once a minute. Does not apply to partitions without a leader.
    const MIN_STREAK_INTERVALS: u32 = 40;

    /// The minimum time before the next transfer to the same broker.
    fn backoff(&self, interval: Duration) -> Duration {
        interval * (1 << self.streak.saturating_sub(1).min(Self::MAX_DOUBLINGS))
    }

    /// The number of consecutive transfers to `to` so far. The count is reset when the broker restarts, and when it has
    /// kept the leadership for some time.
    fn streak_to(
        &self,
        to: BrokerEpoch,
        interval: Duration,
        now: Duration,
        has_leader: bool,
    ) -> u32 {
        let min_intervals = if has_leader {
            Self::MIN_STREAK_INTERVALS
        } else {
            0
        };
        let remembered_for = (self.backoff(interval) * 4).max(interval * min_intervals);
        let is_recent = now.saturating_sub(self.at) <= remembered_for;
        if self.to == to && is_recent {
            self.streak
        } else {
            0
        }
    }

    fn is_allowed(last: Option<&Self>, to: BrokerEpoch, interval: Duration, now: Duration) -> bool {
        last.is_none_or(|transfer| {
            transfer.to != to || now.saturating_sub(transfer.at) >= transfer.backoff(interval)
        })
    }
}

/// Proposes preferred leader elections at regular intervals.
pub(crate) struct Rebalance {
    last_run: Duration,
    /// The number of partitions that the last round transferred, if that was as many as it was allowed to.
    full_round: Option<usize>,
    /// Whether a proposal is in flight.
    is_proposing: bool,
    /// Whether elections are limited to partitions without a leader, because a broker was recently fenced as unreachable.
    pub(crate) only_leaderless: bool,
    /// The last transfer of each partition.
    transfers: BTreeMap<TopicPartition, Transfer>,
}

impl Rebalance {
    pub(crate) fn new(now: Duration) -> Self {
        Self {
            last_run: now,
            full_round: None,
            is_proposing: false,
            only_leaderless: false,
            transfers: BTreeMap::new(),
        }
    }

    pub(crate) fn on_proposal_done(&mut self) {
        self.is_proposing = false;
    }

    /// Proposes the transfers that are due.
    ///
    /// A partition has no leader if its last leader resigned with a damaged log (R13). That replica is still in the ISR
    /// and may have recovered since, so this also tries to elect an ISR member for such a partition.
    pub(crate) fn tick(
        &mut self,
        image: &MetadataImage,
        timing: &LivenessTiming,
        now: Duration,
        out: &mut Vec<Action>,
    ) {
        let interval = timing.rebalance_interval;
        if self.is_proposing || now.saturating_sub(self.last_run) < interval {
            return;
        }
        self.transfers.retain(|id, _| image.partition(id).is_some());

        // Rounds stay small unless the brokers keep what they get, so that one that cannot lead interrupts few clients.
        let limit = match self.full_round {
            Some(size) if self.was_last_round_kept(image) => (size * 2).min(MAX_ROUND),
            _ => timing.rebalance_batch,
        };
        self.last_run = now;
        let mut partitions = Vec::new();
        for (id, registration) in image.partitions() {
            if partitions.len() == limit {
                break;
            }

            let last = self.transfers.get(id);
            if let Some(to) = self.next_leader(image, id, registration)
                && Transfer::is_allowed(last, to, interval, now)
            {
                let has_leader = registration.leader.is_some();
                let streak = last.map_or(0, |last| last.streak_to(to, interval, now, has_leader));
                self.transfers.insert(
                    *id,
                    Transfer {
                        at: now,
                        streak: streak + 1,
                        to,
                    },
                );
                partitions.push(*id);
            }
        }

        self.full_round = (partitions.len() == limit).then_some(limit);
        if !partitions.is_empty() {
            self.is_proposing = true;
            let command = Command::ElectPreferredLeaders { partitions };
            out.push(Action::Propose {
                node: None,
                command,
            });
        }
    }

    /// Whether every partition of the last round is led by the broker that it was transferred to.
    fn was_last_round_kept(&self, image: &MetadataImage) -> bool {
        let leader_epoch = |id| Some(image.broker(image.partition(id)?.leader?)?.epoch);
        self.transfers
            .iter()
            .filter(|(_, transfer)| transfer.at == self.last_run)
            .all(|(id, transfer)| leader_epoch(id) == Some(transfer.to))
    }

    /// Returns the epoch of the broker that should take over a partition, if there is one.
    fn next_leader(
        &self,
        image: &MetadataImage,
        id: &TopicPartition,
        registration: &Registration,
    ) -> Option<BrokerEpoch> {
        if registration.leader.is_none() {
            // A broker with a full disk qualifies too, because only a leader can delete expired records.
            let mut members = registration
                .isr
                .iter()
                .filter_map(|node| image.broker(*node));
            return members
                .find(|broker| broker.state == BrokerState::Active)
                .map(|broker| broker.epoch);
        }
        // A moving partition gets its preferred leader when the move finishes (OPS-6).
        if self.only_leaderless || registration.moving.is_some() {
            return None;
        }

        let preferred = registration.nodes().next()?;
        let broker = image.broker(preferred)?;
        let should_lead = registration.leader != Some(preferred)
            && registration.isr.contains(&preferred)
            && broker.state == BrokerState::Active
            && !broker.avoids_leading()
            && !image.lacks_store_for(id, preferred);
        should_lead.then_some(broker.epoch)
    }
}

#[cfg(test)]
mod tests;
