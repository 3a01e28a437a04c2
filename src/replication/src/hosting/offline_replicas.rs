//! Replicas whose logs this node could not create or open. They are retried with a backoff. They are also
//! reported to the metadata quorum, so that other nodes lead their partitions.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::{LeaderEpoch, TopicPartition};

use crate::events::{ProposalId, ProposalResult};

/// The maximum delay between two attempts, as a multiple of the initial delay.
const MAX_BACKOFF_FACTOR: u32 = 30;

/// Why a log could not be opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenFailure {
    /// `false` if only a restart of the process can help.
    pub can_retry: bool,
    /// The error message, for operators.
    pub reason: String,
}

struct OfflineReplica {
    retry_at: Duration,
    backoff: Duration,
    /// `false` if only a restart of the process can help.
    can_retry: bool,
    /// The error of the last attempt.
    reason: String,
    report: Report,
    /// The newest leader epoch at which the quorum named this replica leader although it is offline.
    elected_in_epoch: Option<LeaderEpoch>,
}

impl OfflineReplica {
    fn postpone(&mut self, now: Duration, max_backoff: Duration) {
        self.retry_at = now + self.backoff;
        self.backoff = (self.backoff * 2).min(max_backoff);
    }
}

/// Whether the quorum knows that a replica is offline.
enum Report {
    Due,
    InFlight(ProposalId),
    Done,
}

/// The offline replicas of this node, at most as many as the metadata image assigns to it.
pub(crate) struct OfflineReplicas {
    replicas: BTreeMap<TopicPartition, OfflineReplica>,
    proposals: u64,
    /// The wait before the second attempt.
    backoff: Duration,
}

impl OfflineReplicas {
    pub(crate) fn new(backoff: Duration) -> Self {
        Self {
            replicas: BTreeMap::new(),
            proposals: 0,
            backoff,
        }
    }

    /// Records a failed attempt to create or open a replica's log, and schedules the next one.
    pub(crate) fn on_failure(&mut self, id: TopicPartition, now: Duration, failure: OpenFailure) {
        let OpenFailure { can_retry, reason } = failure;
        let replica = self.replicas.entry(id).or_insert(OfflineReplica {
            retry_at: now,
            backoff: self.backoff,
            can_retry,
            reason: String::new(),
            report: Report::Due,
            elected_in_epoch: None,
        });

        replica.can_retry = can_retry;
        replica.reason = reason;
        replica.postpone(now, self.backoff * MAX_BACKOFF_FACTOR);
    }

    pub(crate) fn contains(&self, id: &TopicPartition) -> bool {
        self.replicas.contains_key(id)
    }

    /// The error of the last attempt.
    pub(crate) fn reason(&self, id: &TopicPartition) -> &str {
        self.replicas.get(id).map_or("", |replica| &replica.reason)
    }

    /// Marks a replica as reported, because the broker's registration lists it as damaged.
    pub(crate) fn set_reported(&mut self, id: &TopicPartition) {
        if let Some(replica) = self.replicas.get_mut(id) {
            replica.report = Report::Done;
        }
    }

    /// Makes a report due, even if the replica has been reported before.
    pub(crate) fn require_report(&mut self, id: &TopicPartition) {
        if let Some(replica) = self.replicas.get_mut(id) {
            replica.report = Report::Due;
        }
    }

    /// Whether the replica is offline and must not be retried now, because of its backoff or because it needs a
    /// restart.
    pub(crate) fn must_wait(&self, id: &TopicPartition, now: Duration) -> bool {
        self.replicas
            .get(id)
            .is_some_and(|replica| !replica.can_retry || replica.retry_at > now)
    }

    pub(crate) fn needs_restart(&self, id: &TopicPartition) -> bool {
        self.replicas
            .get(id)
            .is_some_and(|replica| !replica.can_retry)
    }

    /// Handles the election of an offline replica as the leader of `epoch`. Returns whether a new report is due, which
    /// is the case once per epoch for a replica that needs a restart.
    pub(crate) fn on_elected(&mut self, id: &TopicPartition, epoch: LeaderEpoch) -> bool {
        let Some(replica) = self.replicas.get_mut(id) else {
            return false;
        };
        if replica.can_retry || replica.elected_in_epoch >= Some(epoch) {
            return false;
        }

        replica.elected_in_epoch = Some(epoch);
        replica.report = Report::Due;
        true
    }

    /// The replicas that are to be retried or reported now.
    pub(crate) fn due(&self, now: Duration) -> Vec<TopicPartition> {
        let due_replicas = self.replicas.iter().filter(|(_, replica)| {
            replica.retry_at <= now && (replica.can_retry || matches!(replica.report, Report::Due))
        });
        due_replicas.map(|(id, _)| *id).collect()
    }

    /// Postpones a replica that is still due because no attempt could be made.
    pub(crate) fn postpone(&mut self, id: &TopicPartition, now: Duration) {
        if let Some(replica) = self.replicas.get_mut(id)
            && replica.retry_at <= now
        {
            replica.postpone(now, self.backoff * MAX_BACKOFF_FACTOR);
        }
    }

    pub(crate) fn is_report_due(&self, id: &TopicPartition) -> bool {
        self.replicas
            .get(id)
            .is_some_and(|replica| matches!(replica.report, Report::Due))
    }

    /// Marks a report as in flight and returns its proposal ID. The IDs count down from the maximum, so they differ
    /// from those of a replica's own proposals.
    pub(crate) fn begin_report(&mut self, id: &TopicPartition) -> ProposalId {
        let proposal = ProposalId(u64::MAX - self.proposals);
        self.proposals += 1;
        if let Some(replica) = self.replicas.get_mut(id) {
            replica.report = Report::InFlight(proposal);
        }
        proposal
    }

    /// Handles the outcome of a report; ignores all other proposals.
    pub(crate) fn on_proposal_result(
        &mut self,
        id: &TopicPartition,
        proposal: ProposalId,
        result: &ProposalResult,
    ) {
        if let Some(replica) = self.replicas.get_mut(id)
            && matches!(replica.report, Report::InFlight(report) if report == proposal)
        {
            replica.report = match result {
                ProposalResult::Unknown => Report::Due,
                ProposalResult::Applied | ProposalResult::Refused(_) => Report::Done,
            };
        }
    }

    /// Removes a replica that is hosted now, or no longer assigned to this node.
    pub(crate) fn remove(&mut self, id: &TopicPartition) {
        self.replicas.remove(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_types::{PartitionId, TopicId};

    const ID: TopicPartition =
        TopicPartition::new(TopicId::from_bytes([1; 16]), PartitionId::new(0));

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn temporary() -> OpenFailure {
        OpenFailure {
            can_retry: true,
            reason: "why".into(),
        }
    }

    fn permanent() -> OpenFailure {
        OpenFailure {
            can_retry: false,
            ..temporary()
        }
    }

    #[test]
    fn retries_back_off_and_end_if_only_a_restart_helps() {
        let mut offline = OfflineReplicas::new(seconds(1));
        assert!(!offline.must_wait(&ID, seconds(0)));
        let mut now = seconds(0);
        for wait in [1, 2, 4, 8, 16, 30, 30] {
            offline.on_failure(ID, now, temporary());
            assert!(
                offline
                    .due(now + seconds(wait) - Duration::from_nanos(1))
                    .is_empty()
            );
            now += seconds(wait);
            assert_eq!(offline.due(now), [ID]);
            assert!(!offline.must_wait(&ID, now));
        }
        offline.on_failure(ID, now, permanent());
        assert!(offline.must_wait(&ID, seconds(9_999)));
        assert_eq!(offline.due(seconds(9_999)), [ID], "the report is due");
        offline.set_reported(&ID);
        assert!(offline.due(seconds(9_999)).is_empty());
        offline.remove(&ID);
        assert!(!offline.must_wait(&ID, now));
    }

    #[test]
    fn the_report_is_repeated_until_its_outcome_is_known() {
        let mut offline = OfflineReplicas::new(seconds(1));
        offline.on_failure(ID, seconds(0), temporary());
        assert!(offline.is_report_due(&ID));
        assert_eq!(offline.reason(&ID), "why");
        let first = offline.begin_report(&ID);
        assert!(!offline.is_report_due(&ID));
        offline.on_proposal_result(&ID, first, &ProposalResult::Unknown);
        assert!(offline.is_report_due(&ID));
        let second = offline.begin_report(&ID);
        offline.on_proposal_result(&ID, first, &ProposalResult::Unknown);
        assert!(!offline.is_report_due(&ID));
        offline.on_proposal_result(&ID, second, &ProposalResult::Applied);
        offline.on_failure(ID, seconds(1), temporary());
        assert!(!offline.is_report_due(&ID));
    }

    #[test]
    fn a_leader_that_needs_a_restart_is_reported_once_per_epoch() {
        let mut offline = OfflineReplicas::new(seconds(1));
        offline.on_failure(ID, seconds(0), temporary());
        let epoch = LeaderEpoch::new(3);
        assert!(!offline.on_elected(&ID, epoch), "a retry may help");
        offline.on_failure(ID, seconds(0), permanent());
        offline.set_reported(&ID);
        assert!(!offline.is_report_due(&ID));
        assert!(offline.on_elected(&ID, epoch));
        assert!(offline.is_report_due(&ID));
        offline.set_reported(&ID);
        assert!(!offline.on_elected(&ID, epoch));
        assert!(offline.on_elected(&ID, epoch.next()));
    }
}
