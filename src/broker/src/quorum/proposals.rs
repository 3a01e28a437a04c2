//! Carries the replicas' proposals to the metadata quorum.

use std::time::Duration;

use quorate_metadata::{AlterPartition, Command, MetadataImage, Outcome};
use quorate_quorum::{ProposeError, QuorumHandle};
use quorate_replication::{ProposalId, ProposalResult};
use quorate_types::TopicPartition;
use quorate_types::words::node_list;
use tokio::runtime::Handle;
use tracing::info;

use crate::quorum::accumulator::{Accumulator, Size};
use crate::replicas::mailbox::{EndedProposals, Mail, Mailbox};

/// The timeout of one proposal. After it, the outcome is unknown and the replica decides what to do.
const TIMEOUT: Duration = Duration::from_secs(2);

/// ISR changes are proposed in batches, one batch at a time.
const MAX_BATCHES_IN_FLIGHT: usize = 1;

/// Approximate size of an ISR change in the metadata log.
const ISR_CHANGE_BYTES: usize = 400;

/// An ISR change that a leader proposes for its partition.
type IsrChange = (TopicPartition, ProposalId, AlterPartition);

/// Sends the replicas' requests to the quorum and returns the outcomes to the replica loop. Each replica has at most one
/// request outstanding, so the number of partitions on this node bounds both the spawned tasks and the queue.
pub(crate) struct Proposals {
    quorum: QuorumHandle,
    runtime: Handle,
    mailbox: Mailbox,
    /// The queue of ISR changes. Those that arrive while a batch is in flight go into the next batch.
    isr_changes: Accumulator<IsrChange>,
}

fn result_of(outcomes: Result<Vec<Outcome>, ProposeError>) -> ProposalResult {
    match outcomes.map(|outcomes| outcomes.into_iter().next()) {
        Ok(Some(Outcome::Refused(refusal))) => ProposalResult::Refused(refusal.code),
        Ok(Some(_)) => ProposalResult::Applied,
        Ok(None) | Err(_) => ProposalResult::Unknown,
    }
}

/// Returns the result of each ISR change in a batch.
fn results_of(
    changes: Vec<IsrChange>,
    outcomes: Result<Vec<Outcome>, ProposeError>,
) -> Vec<(TopicPartition, ProposalId, ProposalResult)> {
    let refusals = match outcomes.as_deref() {
        // The batch was applied, except for the changes that are listed in `refused`.
        Ok([Outcome::ItemResults { refused }]) => refused.clone(),
        _ => Vec::new(),
    };

    let overall_result = result_of(outcomes);
    let mut results: Vec<_> = changes
        .into_iter()
        .map(|(partition, id, _)| (partition, id, overall_result))
        .collect();

    for refusal in refusals {
        // Despite its name, `group` is the position of the change in the batch. It is not a consumer group.
        let index = refusal.group as usize;
        if let Some((_, _, result)) = results.get_mut(index) {
            *result = ProposalResult::Refused(refusal.code);
        }
    }
    results
}

/// Logs one line for a batch, which can have thousands of changes. It describes the first one.
fn log_changes(image: &MetadataImage, changes: &[IsrChange]) {
    let Some((partition, _, change)) = changes.first() else {
        return;
    };

    let old_isr = image.partition(partition).map(|old| node_list(&old.isr));
    let new_isr: Vec<_> = change.isr.iter().map(|(node, _)| *node).collect();
    info!(
        partition = %image.partition_name(partition), epoch = %change.leader_epoch, from = %old_isr.unwrap_or_default(),
        to = %node_list(&new_isr), fsync_established = change.fsync_established, other_partitions = changes.len() - 1, "proposing a new ISR"
    );
}

/// Logs one line if changes of a batch were refused. It describes the first one.
fn log_refusals(image: &MetadataImage, results: &[(TopicPartition, ProposalId, ProposalResult)]) {
    let mut refusals = results
        .iter()
        .filter_map(|(partition, _, result)| match result {
            ProposalResult::Refused(code) => Some((partition, code)),
            ProposalResult::Applied | ProposalResult::Unknown => None,
        });
    if let Some((partition, code)) = refusals.next() {
        let other_partitions = refusals.count();
        info!(partition = %image.partition_name(partition), %code, other_partitions, "the ISR proposal was refused");
    }
}

impl Proposals {
    pub(crate) fn new(quorum: QuorumHandle, runtime: Handle, mailbox: Mailbox) -> Self {
        Self {
            quorum,
            runtime,
            mailbox,
            isr_changes: Accumulator::new(MAX_BATCHES_IN_FLIGHT),
        }
    }

    /// Proposes a command. An ISR change is held back until [`Self::send_isr_changes`].
    pub(crate) fn propose(&mut self, partition: TopicPartition, id: ProposalId, command: Command) {
        if let Command::AlterPartition(alter) = command {
            let size = Size {
                items: 1,
                bytes: ISR_CHANGE_BYTES,
            };
            self.isr_changes.push((partition, id, alter), size);
            return;
        }

        let quorum = self.quorum.clone();
        let mailbox = self.mailbox.clone();
        self.runtime.spawn(async move {
            let result = result_of(quorum.propose(vec![command], TIMEOUT).await);
            mailbox.notify(Mail::ProposalsEnded(EndedProposals {
                results: vec![(partition, id, result)],
                is_isr_batch: false,
            }));
        });
    }

    /// Proposes a command without waiting for its outcome. This is for commands that the replica loop sends
    /// periodically, such as its report that the transaction markers in its logs are committed.
    pub(crate) fn propose_and_forget(&self, command: Command) {
        let quorum = self.quorum.clone();
        self.runtime
            .spawn(async move { quorum.propose(vec![command], TIMEOUT).await });
    }

    /// Proposes the queued ISR changes as a batch, unless a batch is already in flight.
    pub(crate) fn send_isr_changes(&mut self) {
        let keep_every_change = |_: &IsrChange| true;
        while let Some(batch) = self.isr_changes.next_batch(keep_every_change) {
            let quorum = self.quorum.clone();
            let mailbox = self.mailbox.clone();
            self.runtime.spawn(async move {
                log_changes(&quorum.image(), &batch);
                let changes = batch.iter().map(|(_, _, change)| change.clone());
                let command = Command::AlterPartitions {
                    changes: changes.collect(),
                };
                let outcomes = quorum.propose(vec![command], TIMEOUT).await;
                let results = results_of(batch, outcomes);
                log_refusals(&quorum.image(), &results);
                mailbox.notify(Mail::ProposalsEnded(EndedProposals {
                    results,
                    is_isr_batch: true,
                }));
            });
        }
    }

    /// Must be called for each [`Mail::ProposalsEnded`].
    pub(crate) fn on_ended(&mut self, ended: &EndedProposals) {
        if ended.is_isr_batch {
            self.isr_changes.on_outcome();
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_metadata::RefusedItem;
    use quorate_types::{
        BrokerEpoch, ErrorCode, LeaderEpoch, NodeId, Offset, PartitionEpoch, PartitionId, TopicId,
    };

    use super::*;

    fn change(number: u32) -> IsrChange {
        let topic = TopicId::from_bytes([1; 16]);
        let partition = TopicPartition::new(topic, PartitionId::new(number));
        let alter = AlterPartition {
            partition,
            leader: NodeId::new(1),
            leader_broker_epoch: BrokerEpoch::new(1),
            leader_epoch: LeaderEpoch::ZERO,
            partition_epoch: PartitionEpoch::ZERO,
            isr: Vec::new(),
            fsync_established: false,
            tombstone_horizon: Offset::ZERO,
        };
        (partition, ProposalId(number.into()), alter)
    }

    #[test]
    fn each_replica_gets_the_result_of_its_own_change() {
        let results = |outcomes| {
            let results = results_of((0..3).map(change).collect(), outcomes)
                .into_iter()
                .zip(0..3)
                .map(|((partition, id, result), number)| {
                    assert_eq!((partition, id), (change(number).0, change(number).1));
                    result
                });
            results.collect::<Vec<_>>()
        };
        let code = ErrorCode::InvalidUpdateVersion;
        let refused = vec![RefusedItem {
            group: 1,
            item: 0,
            code,
        }];
        let (applied, refusal) = (ProposalResult::Applied, ProposalResult::Refused(code));
        let judged = results(Ok(vec![Outcome::ItemResults { refused }]));
        assert_eq!(judged, [applied, refusal, applied]);
        let unknown = Err(ProposeError::Unknown("no answer".to_owned()));
        assert_eq!(results(unknown), [ProposalResult::Unknown; 3]);
    }
}
