//! The checkers' state for one partition: its replicas, and the batches that clients rely on.

use std::collections::{BTreeMap, BTreeSet};

use quorate_replication::{FetchPosition, Status};
use quorate_types::{LeaderEpoch, NodeId};

use crate::checks::compacted_reader::LatestValues;
use crate::checks::conditional_appends::ConditionalAppends;
use crate::checks::observation::{AckedBatch, ObservedReplica, UncleanElection};
use crate::checks::original_batches::OriginalBatches;
use crate::invariants::i27_retention_safety::RetentionSafety;
use crate::invariants::{self, Checker};

/// Whether a partition may be compacted during the run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Compaction {
    Never,
    WithoutTransactions,
    WithTransactions,
    /// The partition may be a mirror, whose log has gaps even before it is compacted.
    WithGaps,
}

pub(crate) struct PartitionMonitor {
    pub(crate) replicas: BTreeMap<NodeId, ObservedReplica>,
    /// In runs with recoveries, the replicas of each node's last registered process, as they were when it ended.
    pub(crate) stopped_replicas: BTreeMap<NodeId, ObservedReplica>,
    /// From a recovery until the next election, the replicas whose acknowledged batches must not be lost.
    pub(crate) survivors: Option<BTreeSet<NodeId>>,
    /// No unclean election may have lost a record below this offset.
    pub(crate) intact_end: u64,
    /// Batches acknowledged with `acks=all` that no later leader may lack.
    pub(crate) acked: Vec<AckedBatch>,
    /// Changes whenever batches are taken out of `acked`.
    pub(crate) acked_version: u64,
    pub(crate) unclean: Option<UncleanElection>,
    /// Acknowledged batches that an unclean election may have lost, with the election's epoch.
    pub(crate) doubtful: Vec<(LeaderEpoch, AckedBatch)>,
    pub(crate) checkers: Vec<Box<dyn Checker>>,
    /// Whether acknowledged batches may exist only in page caches.
    pub(crate) page_cache: bool,
    /// Whether a replica was damaged or its disk replaced, in which case some losses may never be reported.
    pub(crate) damaged: bool,
    /// The highest start of any replica's log; retention may have deleted all records below.
    pub(crate) highest_log_start: u64,
    /// Replicas that started with an empty log and have not been in sync since (I26).
    pub(crate) copies: BTreeSet<NodeId>,
    /// The last leader epoch in which each node was elected as a listed copy, other than by report (OPS-8).
    pub(crate) elected_copies: BTreeMap<NodeId, LeaderEpoch>,
    /// Whether a replica has disappeared since an unclean election, perhaps before it reported what was lost (R7).
    pub(crate) may_have_unreported_loss: bool,
    /// Whether the topic is compacted, or may become so during the run.
    pub(crate) compacts: bool,
    /// Used only in runs that change all settings.
    pub(crate) retention_safety: RetentionSafety,
    /// Empty in runs without conditional appends.
    pub(crate) conditions: ConditionalAppends,
    /// The batches as they were before compaction. `None` if the topic is not compacted, in runs with transactions, and
    /// after an unclean election.
    pub(crate) originals: Option<OriginalBatches>,
    /// What a consumer has read of a compacted partition.
    pub(crate) latest_values: Option<LatestValues>,
    /// The next position of the partition's consumer.
    pub(crate) reader: FetchPosition,
    /// The consumer's earlier positions.
    pub(crate) read_positions: Vec<FetchPosition>,
}

impl PartitionMonitor {
    /// Creates a monitor. A compacted partition in a run with transactions gets no batch checkers, because they cannot
    /// explain how transactions are compacted. The transaction oracle checks it instead. Likewise, I60 and I61 check
    /// a compacted mirror.
    pub(crate) fn new(compaction: Compaction) -> Self {
        let restores_batches = compaction == Compaction::WithoutTransactions;
        Self {
            replicas: BTreeMap::new(),
            stopped_replicas: BTreeMap::new(),
            survivors: None,
            intact_end: u64::MAX,
            acked: Vec::new(),
            acked_version: 0,
            unclean: None,
            doubtful: Vec::new(),
            compacts: compaction != Compaction::Never,
            retention_safety: RetentionSafety::default(),
            conditions: ConditionalAppends::default(),
            checkers: match compaction {
                Compaction::WithTransactions | Compaction::WithGaps => Vec::new(),
                Compaction::Never | Compaction::WithoutTransactions => {
                    invariants::partition_checkers()
                }
            },
            page_cache: false,
            damaged: false,
            highest_log_start: 0,
            copies: BTreeSet::new(),
            elected_copies: BTreeMap::new(),
            may_have_unreported_loss: false,
            originals: restores_batches.then(OriginalBatches::default),
            latest_values: (restores_batches || compaction == Compaction::WithGaps)
                .then(LatestValues::default),
            reader: FetchPosition::default(),
            read_positions: Vec::new(),
        }
    }

    /// Whether replicas with the same records may have different batches. That is so if compaction has removed batches that
    /// cannot be reconstructed.
    pub(crate) fn may_lack_batches(&self) -> bool {
        self.compacts && self.originals.is_none()
    }

    /// Whether the node is a copy that still follows a leader from before its own election. It may then complete a reset
    /// that it has reported, although the election has taken it off the list of copies (OPS-8).
    pub(crate) fn is_unaware_of_election(&self, node: NodeId, status: &Status) -> bool {
        match (status, self.elected_copies.get(&node)) {
            (Status::Follower { epoch, .. }, Some(elected_in)) => epoch < elected_in,
            _ => false,
        }
    }

    /// Records a batch that a leader has acknowledged with `acks=all`.
    pub(crate) fn acknowledge(&mut self, acked: AckedBatch) {
        match self.unclean {
            // A former leader acknowledged it and does not know of the unclean election yet.
            Some(unclean) if acked.epoch < unclean.epoch => {
                self.doubtful.push((unclean.epoch, acked));
            }
            _ => self.acked.push(acked),
        }
    }

    /// A leader has named `end` in a refusal, which promises as much as an acknowledgment of the batch that ends there (I57).
    pub(crate) fn acknowledge_end(&mut self, node: NodeId, end: u64) {
        let Some(replica) = self.replicas.get(&node) else {
            return;
        };

        let batch = replica.batches.iter().rfind(|batch| batch.end == end);
        if let (Some(batch), Some(epoch)) = (batch, replica.leading_epoch())
            && !self.may_lack_batches()
        {
            self.acknowledge(AckedBatch {
                base: batch.base,
                end,
                payload: batch.payload,
                epoch,
            });
        }
    }

    /// All acknowledged batches are in doubt until the elected leader is observed.
    pub(crate) fn on_unclean_election(&mut self, epoch: LeaderEpoch) {
        let acked = std::mem::take(&mut self.acked);
        self.doubtful
            .extend(acked.into_iter().map(|acked| (epoch, acked)));
        self.acked_version += 1;

        if self.latest_values.is_some() {
            // Consumers are notified of the data loss and restart.
            self.latest_values = Some(LatestValues::default());
            // Compaction may have removed records because of later ones that are lost now. So from here on, only the
            // last values are checked.
            self.originals = None;
            self.checkers.clear();
        }

        self.unclean = Some(UncleanElection {
            epoch,
            lost_from: None,
        });
    }

    /// If the node is the leader from the unclean election, moves the doubtful batches that it has back to `acked`.
    pub(crate) fn confirm_doubtful(&mut self, node: NodeId) {
        let (Some(unclean), Some(replica)) = (&mut self.unclean, self.replicas.get(&node)) else {
            return;
        };
        if unclean.lost_from.is_some() || replica.leading_epoch() < Some(unclean.epoch) {
            return;
        }

        let epoch_start = match replica.status {
            Status::Leader { epoch_start, .. } => epoch_start.get(),
            _ => replica.log_end,
        };
        let mut lost_from = epoch_start;
        for (election, acked) in std::mem::take(&mut self.doubtful) {
            // If its disk fails now, unsynced batches are lost.
            if replica.holds(&acked) && acked.end <= replica.flushed {
                self.acked.push(acked);
            } else {
                lost_from = lost_from.min(acked.base);
                self.doubtful.push((election, acked));
            }
        }

        self.acked.sort_by_key(|acked| acked.base);
        unclean.lost_from = Some(lost_from);
        self.acked_version += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_elected_copy_is_unaware_of_its_election_only_while_it_follows_an_earlier_leader() {
        let copy = NodeId::new(1);
        let following = |epoch| Status::Follower {
            leader: NodeId::new(2),
            epoch: LeaderEpoch::new(epoch),
        };
        let mut monitor = PartitionMonitor::new(Compaction::Never);
        assert!(!monitor.is_unaware_of_election(copy, &following(4)));

        monitor.elected_copies.insert(copy, LeaderEpoch::new(5));
        assert!(monitor.is_unaware_of_election(copy, &following(4)));
        assert!(!monitor.is_unaware_of_election(copy, &following(6)));
        assert!(!monitor.is_unaware_of_election(copy, &Status::Idle));
    }
}
