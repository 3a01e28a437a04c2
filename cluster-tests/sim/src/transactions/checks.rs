//! Runs the transaction oracle on new images and on the replicas' logs.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_metadata::MetadataImage;
use quorate_record::{AbortedBatches, Batch};
use quorate_types::{NodeId, Offset, TopicPartition};
use rand::RngExt;

use crate::invariants::Violation;
use crate::world::World;

impl World {
    pub(crate) fn check_transactions_of_entry(&mut self, image: &MetadataImage) {
        let Some(transactions) = &mut self.transactions else {
            return;
        };

        match transactions.oracle.on_entry(
            image,
            transactions
                .input
                .filter(|id| image.partition(id).is_some()),
        ) {
            Ok(commits) => self.counts.transactions += commits,
            Err(reason) => self.report_violation(None, reason),
        }
    }

    /// Handles the recovery from `old` to `new`. Most clients are restarted, and the others continue unaware.
    pub(crate) fn recover_transactions(&mut self, old: &MetadataImage, new: &MetadataImage) {
        let Some(transactions) = &mut self.transactions else {
            return;
        };
        transactions.oracle.on_recovery(old, transactions.input);

        for client in 0..transactions.clients.len() {
            if self.rng.random_bool(0.7) {
                self.restart_client(client);
            }
        }
        self.check_transactions_of_entry(new);
    }

    /// Reads a replica's whole log as a `read_committed` consumer, if the replica believes that it leads or may serve
    /// as a follower.
    pub(crate) fn read_transactions(&mut self, id: TopicPartition, node: NodeId) {
        let state = &self.nodes[&node];
        let replica = state
            .process
            .as_ref()
            .and_then(|process| process.replica(id));
        let (Some(transactions), Some(replica), Some(monitor)) =
            (&mut self.transactions, replica, self.partitions.get(&id))
        else {
            return;
        };

        let view = replica.read_view();
        let previous_last_stable = match view.leading {
            // A start that only the remote log has also raises the last stable offset, but ends if that log is switched off.
            Some(_) if view.last_stable <= view.log_start && view.log_start > view.local_start => {
                None
            }
            Some((epoch, _)) => transactions
                .oracle
                .last_stable_offsets
                .insert((id, epoch), view.last_stable),
            None if view.serves_as_follower => None,
            None => return,
        };

        let violation = match state
            .disk
            .without_bit_rot(|| transactions.oracle.read(replica))
        {
            _ if previous_last_stable > Some(view.last_stable) => Some(format!(
                "I16 the last stable offset decreases from {previous_last_stable:?}"
            )),
            Err(reason) => Some(reason),
            Ok(_) if state.has_flipped_bit => None,
            Ok(visible_records) => transactions.oracle.find_missing_record(
                id,
                view.log_start.max(view.local_start)
                    ..view.last_stable.min(Offset::new(monitor.intact_end)),
                monitor.compacts,
                &visible_records,
            ),
        };
        if let Some(reason) = violation {
            self.report_violation(Some(id), format!("{reason}: node {node}"));
        }
    }

    /// Checks what a committed reader has got from a remote log for a range of offsets.
    pub(crate) fn check_remote_transactions(
        &self,
        id: TopicPartition,
        range: Range<Offset>,
        batches: &[Batch],
        aborted: &AbortedBatches,
    ) -> Result<(), String> {
        let (Some(transactions), Some(monitor)) = (&self.transactions, self.partitions.get(&id))
        else {
            return Ok(());
        };

        let mut visible_records = BTreeMap::new();
        for batch in batches {
            if !batch.header().is_control
                && !aborted.contains(batch.header())
                && batch.end_offset() > range.start
            {
                transactions
                    .oracle
                    .check_visible_batch(batch, &mut visible_records)?;
            }
        }

        let range = range.start..range.end.min(Offset::new(monitor.intact_end));
        transactions
            .oracle
            .find_missing_record(id, range, monitor.compacts, &visible_records)
            .map_or(Ok(()), Err)
    }

    /// The leaders without a permanent fault. Empty in runs without transactions.
    fn healthy_leaders(&self) -> Vec<(TopicPartition, NodeId)> {
        let partitions = self.quorum.latest().partitions().iter();
        let leaders = partitions.filter_map(|(id, registration)| Some((*id, registration.leader?)));
        leaders
            .filter(|(_, node)| self.transactions.is_some() && self.is_healthy(*node))
            .collect()
    }

    /// Finds a transaction that is still open. None may remain once the faults have stopped and the clients are gone
    /// (I16).
    pub(crate) fn open_transaction(&self) -> Option<Violation> {
        self.healthy_leaders().into_iter().find_map(|(id, node)| {
            let core = self.replica(node, id)?;
            core.read_view().leading?;
            let open = core.log().producers().open_transactions().next()?;
            Some((
                Some(id),
                format!("I16 no transaction stays open: node {node} has {open:?}"),
            ))
        })
    }

    pub(crate) fn read_all_transactions(&mut self) {
        for (id, node) in self.healthy_leaders() {
            self.read_transactions(id, node);
        }
    }
}
