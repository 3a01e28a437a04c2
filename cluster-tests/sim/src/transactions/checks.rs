//! When the oracle of transactions looks at the quorum and at the leaders' logs.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_metadata::MetadataImage;
use quorate_record::{AbortedBatches, Batch};
use quorate_types::{NodeId, Offset, TopicPartition};
use rand::Rng;

use crate::invariants::Violation;
use crate::world::World;

impl World {
    pub(crate) fn check_transactions_of_entry(&mut self, image: &MetadataImage) {
        let Some(all) = &mut self.transactions else {
            return;
        };
        match all
            .oracle
            .on_entry(image, all.input.filter(|id| image.partition(id).is_some()))
        {
            Ok(commits) => self.counts.transactions += commits,
            Err(why) => self.report_violation(None, why),
        }
    }

    /// Handles the recovery from `old` to `new`. Most clients are restarted, and the others continue unaware.
    pub(crate) fn recover_transactions(&mut self, old: &MetadataImage, new: &MetadataImage) {
        let Some(all) = &mut self.transactions else {
            return;
        };
        all.oracle.on_recovery(old, all.input);

        for client in 0..all.clients.len() {
            if self.rng.random_bool(0.7) {
                self.restart_client(client);
            }
        }
        self.check_transactions_of_entry(new);
    }

    /// A committed reader reads all that a node has of a partition, if that node believes that it leads or may
    /// serve as a follower.
    pub(crate) fn read_transactions(&mut self, id: TopicPartition, node: NodeId) {
        let host = &self.nodes[&node];
        let replica = host
            .process
            .as_ref()
            .and_then(|process| process.replicas.get(&id));
        let (Some(all), Some(hosted), Some(monitor)) =
            (&mut self.transactions, replica, self.partitions.get(&id))
        else {
            return;
        };
        let view = hosted.core.read_view();
        let before = match view.leading {
            // A start that only the remote log has also raises the last stable offset, but ends if that log is switched off.
            Some(_) if view.last_stable <= view.log_start && view.log_start > view.local_start => {
                None
            }
            Some((epoch, _)) => all.oracle.stable.insert((id, epoch), view.last_stable),
            None if view.serves_as_follower => None,
            None => return,
        };
        let found = match host.disk.without_bit_rot(|| all.oracle.read(&hosted.core)) {
            _ if before > Some(view.last_stable) => {
                Some(format!("I16 the last stable offset falls from {before:?}"))
            }
            Err(why) => Some(why),
            Ok(_) if host.has_flipped_bit => None,
            Ok(seen) => all.oracle.missing(
                id,
                view.log_start.max(view.local_start)
                    ..view.last_stable.min(Offset::new(monitor.intact_end)),
                monitor.compacts,
                &seen,
            ),
        };
        if let Some(why) = found {
            self.report_violation(Some(id), format!("{why}: node {node}"));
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
        let (Some(all), Some(monitor)) = (&self.transactions, self.partitions.get(&id)) else {
            return Ok(());
        };

        let mut seen = BTreeMap::new();
        for batch in batches {
            if !batch.header().is_control
                && !aborted.contains(batch.header())
                && batch.end_offset() > range.start
            {
                all.oracle.see(batch, &mut seen)?;
            }
        }
        let range = range.start..range.end.min(Offset::new(monitor.intact_end));
        all.oracle
            .missing(id, range, monitor.compacts, &seen)
            .map_or(Ok(()), Err)
    }

    /// The leaders that can work.
    fn healthy_leaders(&self) -> Vec<(TopicPartition, NodeId)> {
        let partitions = self.quorum.latest().partitions().iter();
        let leaders = partitions.filter_map(|(id, known)| Some((*id, known.leader?)));
        leaders
            .filter(|(_, node)| self.transactions.is_some() && self.is_healthy(*node))
            .collect()
    }

    /// I16: once faults stop and clients are gone, no transaction stays open.
    pub(crate) fn open_transaction(&self) -> Option<Violation> {
        self.healthy_leaders().into_iter().find_map(|(id, node)| {
            let core = &self.process(node)?.replicas.get(&id)?.core;
            core.read_view().leading?;
            let open = core.log().producers().open_transactions().next()?;
            Some((
                Some(id),
                format!("I16 nothing hangs: node {node} has {open:?}"),
            ))
        })
    }

    pub(crate) fn read_all_transactions(&mut self) {
        for (id, node) in self.healthy_leaders() {
            self.read_transactions(id, node);
        }
    }
}
