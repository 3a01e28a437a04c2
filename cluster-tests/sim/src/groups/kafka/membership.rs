//! The state that a Kafka consumer has with either protocol: its identity and the partitions that it reads.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_metadata::{Member, MemberProtocol};
use quorate_types::{GroupEpoch, MemberId, TopicPartition};

pub(crate) type Partitions = BTreeSet<TopicPartition>;

/// The change to a new assignment. It takes time, because the consumer commits and runs the application's callbacks.
/// Until it ends, the consumer reads its old partitions.
#[derive(Debug)]
pub(super) struct Reconciliation {
    pub(super) target: Partitions,
    /// When it ends. `None` until that is scheduled.
    pub(super) until: Option<Duration>,
}

/// What the checkers of I47 and I48 know about a consumer's session. The consumer never acts on it.
#[derive(Debug, Default)]
pub(crate) struct SessionFacts {
    /// The epoch at which the consumer last joined without partitions; 0 after it has lost them.
    pub(crate) joined_at: GroupEpoch,
    /// The highest epoch at which the group is known to have continued without the consumer.
    pub(crate) lost_at: GroupEpoch,
    /// Whether one of its JoinGroup requests arrived after a newer request, and so reported outdated partitions (G8).
    pub(crate) has_late_join: bool,
    /// The partitions that it was about to read when it had to send a full heartbeat, which omits them (G2).
    pub(crate) unreported: Partitions,
    /// The simulated time before which the coordinator must not remove it.
    pub(crate) safe_until: Duration,
    /// The earliest simulated time at which its rebalance timeout can expire, if it must revoke partitions.
    revocation_deadline: Option<Duration>,
}

impl SessionFacts {
    pub(crate) fn keeps_session(&self) -> bool {
        self.joined_at > self.lost_at && !self.has_late_join
    }

    fn protects(&self, partition: &TopicPartition) -> bool {
        self.keeps_session() && !self.unreported.contains(partition)
    }

    pub(crate) fn lose_at(&mut self, epoch: GroupEpoch) {
        self.lost_at = self.lost_at.max(epoch);
    }
}

#[derive(Debug, Default)]
pub(crate) struct Membership {
    /// `None` until the coordinator has named a classic member.
    pub(crate) id: Option<MemberId>,
    /// The member epoch or the generation; 0 while the consumer is not a member.
    pub(crate) epoch: GroupEpoch,
    pub(crate) reading: Partitions,
    pub(super) reconciliation: Option<Reconciliation>,
    pub(crate) session_facts: SessionFacts,
}

impl Membership {
    pub(super) fn reconcile(&mut self, target: Partitions) {
        self.reconciliation = Some(Reconciliation {
            target,
            until: None,
        });
    }

    /// Stops reading at once, because the coordinator has rejected the consumer's ID or epoch.
    pub(super) fn lose_partitions(&mut self) {
        self.epoch = GroupEpoch::ZERO;
        self.reading.clear();
        self.reconciliation = None;
        self.session_facts.joined_at = GroupEpoch::ZERO;
        self.session_facts.safe_until = Duration::ZERO;
    }

    /// Records, from the member in a new image, when the consumer's rebalance timeout can expire. Returns whether it may have
    /// expired while the consumer is still joining. Such a consumer has missed the response to its join, and is removed at
    /// once when it repeats the join (G5).
    pub(crate) fn track_revocation(&mut self, stored: Option<&Member>, now: Duration) -> bool {
        let is_joining = self.epoch == GroupEpoch::ZERO;
        let deadline = &mut self.session_facts.revocation_deadline;
        let is_overdue = is_joining && deadline.is_some_and(|deadline| deadline <= now);

        match stored.filter(|member| member.profile.protocol == MemberProtocol::Consumer) {
            Some(member) if member.revoking().next().is_some() => {
                // The node's clock may be fast.
                let timeout = Duration::from_millis(member.profile.rebalance_timeout_ms.into());
                deadline.get_or_insert(now + timeout * 7 / 8);
            }
            // A member that was overdue remains so, even if it may keep its partitions after all.
            Some(_) if is_overdue => {}
            _ => *deadline = None,
        }
        is_overdue
    }

    /// The partitions that the group must not take from the consumer, because it reads them or is starting to (I47).
    pub(crate) fn needed_partitions(&self) -> impl Iterator<Item = &TopicPartition> {
        let upcoming = self
            .reconciliation
            .iter()
            .flat_map(|reconciliation| &reconciliation.target);
        let partitions = self.reading.iter().chain(upcoming);
        partitions.filter(|partition| self.session_facts.protects(partition))
    }

    /// The partitions that no other member may read (I47).
    pub(crate) fn exclusive_partitions(&self) -> impl Iterator<Item = TopicPartition> {
        let reading = self.reading.iter().copied();
        reading.filter(|partition| self.session_facts.protects(partition))
    }
}

#[cfg(test)]
mod tests {
    use quorate_metadata::{MemberProfile, Owned};
    use quorate_types::{Assignor, PartitionId, RaftIndex, TopicId};

    use super::*;
    use crate::environment::clock::ms;

    /// A member that must revoke a partition within 80 ms.
    fn revoking_member() -> Member {
        let partition = TopicPartition::new(TopicId::from_bytes([1; 16]), PartitionId::ZERO);
        let owned = Owned {
            assigned_epoch: GroupEpoch::new(1),
            revoking: true,
        };
        Member {
            epoch: GroupEpoch::new(1),
            known_epoch: GroupEpoch::new(1),
            profile: MemberProfile {
                instance: None,
                client_id: String::new(),
                client_host: String::new(),
                topics: BTreeSet::new(),
                session_timeout_ms: 1_000,
                rebalance_timeout_ms: 80,
                assignor: Assignor::Uniform,
                protocol: MemberProtocol::Consumer,
                pattern: None,
                is_away: false,
                is_worker: false,
                assignment_checksum: None,
            },
            subscribed_at: RaftIndex::new(1),
            owned: [(partition, owned)].into_iter().collect(),
        }
    }

    /// Such a consumer has missed the response to its join, and the coordinator may remove it within its session (G5).
    #[test]
    fn a_consumer_is_overdue_only_if_it_is_still_joining_after_its_rebalance_timeout() {
        let is_overdue_at_removal = |epoch, removed_at| {
            let mut membership = Membership {
                epoch: GroupEpoch::new(epoch),
                ..Membership::default()
            };
            assert!(!membership.track_revocation(Some(&revoking_member()), ms(0)));
            membership.track_revocation(None, removed_at)
        };

        assert!(is_overdue_at_removal(0, ms(80)));
        assert!(!is_overdue_at_removal(0, ms(40)));
        assert!(!is_overdue_at_removal(1, ms(80)));
    }
}
