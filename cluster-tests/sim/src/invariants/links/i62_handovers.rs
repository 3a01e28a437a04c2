//! I62: no record of a client is committed below the handover of a promoted partition, and no copy at or above it. A planned
//! promotion loses no record that the source had committed when it was requested.
//!
//! I64: a closed partition commits nothing after its handover, and then only copies.
//!
//! This module also checks that no in-sync replica has a longer log when a leader reports its end (LK-14), and makes the
//! checkers of I3 and I8 treat committed copies like acknowledged batches.
//!
//! Not verified: partitions that have had an unclean election in either cluster, the other cluster's half of I64, and
//! transactions that are open when a topic is closed.

use quorate_metadata::{Command, Handover, LeaderChange, LinkChange, MirrorState};
use quorate_types::{NodeId, TopicId, TopicPartition};

use crate::checks::observation::AckedBatch;
use crate::invariants::Violation;
use crate::invariants::links::oracle::Writer;
use crate::links::source::history::TopicIndex;
use crate::world::World;

const NAME: &str = "I62 and I64 a handover separates the writers";

impl World {
    /// Checks who has written the batches that a leader's high watermark has just passed.
    pub(super) fn check_committed_writes(
        &mut self,
        id: TopicPartition,
        node: NodeId,
    ) -> Result<(), String> {
        let (Some(run), Some(partition)) = (&mut self.link, self.partitions.get_mut(&id)) else {
            return Ok(());
        };
        let (Some(monitor), Some(replica)) = (
            run.oracle.partitions.get_mut(&id),
            partition.replicas.get(&node),
        ) else {
            return Ok(());
        };
        let committed = monitor.committed_end + 1..=replica.high_watermark;
        let Some(epoch) = replica.leading_epoch().filter(|_| !committed.is_empty()) else {
            return Ok(());
        };
        monitor.committed_end = replica.high_watermark;

        let log = &monitor.logs[&node];
        for (offsets, writer) in log
            .batches
            .iter()
            .filter(|(it, _)| committed.contains(&it.end))
        {
            if *writer != monitor.writer && partition.unclean.is_none() {
                let expected = monitor.writer;
                return Err(format!(
                    "{NAME}: {writer:?} wrote {offsets:?}, but the writer is {expected:?}"
                ));
            }
            let is_after_promotion = *writer == Writer::Clients && monitor.copied_end.is_some();
            self.counts.link.batches_after_promotion += u64::from(is_after_promotion);
        }
        let copies = log
            .copies
            .iter()
            .filter(|(offset, _)| committed.contains(&(offset + 1)));
        self.counts.link.copied_records += copies.count() as u64;

        if monitor.writer == Writer::Link && !partition.compacts {
            let batches = replica
                .batches
                .iter()
                .filter(|it| committed.contains(&it.end));
            let acked = batches.map(|batch| AckedBatch {
                base: batch.base,
                end: batch.end,
                payload: batch.payload,
                epoch,
            });
            for acked in Vec::from_iter(acked) {
                partition.acknowledge(acked);
            }
        }
        Ok(())
    }

    /// Checks a replica's proposal if it reports a handover that the quorum would accept.
    pub(crate) fn check_handover_report(&mut self, command: &Command) {
        let Command::AlterLinks(change) = command else {
            return;
        };
        let LinkChange::Leader { changes } = &**change else {
            return;
        };
        let [(id, epoch, state_index, LeaderChange::HandOver(handover))] = changes[..] else {
            return;
        };

        let image = self.quorum.latest();
        let links = image.links();
        let is_awaited = links
            .mirror(id.topic_id)
            .is_some_and(|it| it.state_index == state_index)
            && links.partition(&id).is_some_and(|it| it.handover.is_none());
        let registration = image
            .partition(&id)
            .filter(|it| is_awaited && it.leader_epoch == epoch);
        let (Some(registration), Some(partition)) = (registration, self.partitions.get(&id)) else {
            return;
        };

        let end = handover.end.get();
        let is_longer = |node: &&NodeId| {
            partition
                .replicas
                .get(node)
                .is_some_and(|it| it.log_end > end)
        };
        if let Some(node) = registration.isr.iter().find(is_longer) {
            let reason =
                format!("LK-14 a handover is final: it is {end}, but node {node} has more records");
            self.report_violation(Some(id), reason);
        }
    }

    /// Changes the writer of a partition whose handover the quorum has recorded.
    pub(super) fn on_handover(
        &mut self,
        id: TopicPartition,
        state: MirrorState,
        handover: Handover,
    ) -> Result<(), Violation> {
        let is_clean = self
            .partitions
            .get(&id)
            .is_some_and(|it| it.unclean.is_none());
        let monitor = self.link_run().oracle.partitions.entry(id).or_default();
        let end = handover.end.get();
        if is_clean && end != monitor.committed_end {
            let committed_end = monitor.committed_end;
            return Err((
                Some(id),
                format!("{NAME}: it is {end}, but {committed_end} is committed"),
            ));
        }

        if monitor.writer == Writer::Link {
            monitor.copied_end = Some(end);
        }
        monitor.has_had_clients = true;
        monitor.writer = if state.is_promoted() {
            Writer::Clients
        } else {
            Writer::Nobody
        };
        Ok(())
    }

    /// Checks a planned promotion that the quorum has applied.
    pub(super) fn check_planned_promotion(
        &mut self,
        topic_id: TopicId,
        origin: TopicIndex,
    ) -> Result<(), Violation> {
        let run = self.link_run();
        let mut requests = run.oracle.requests.values();
        let Some(request) = requests.find(|request| request.promotes.contains(&topic_id)) else {
            return Err((
                None,
                format!("LK-15 topic {topic_id} is promoted after its request has failed"),
            ));
        };

        match run
            .oracle
            .find_uncopied_record(&run.source, origin, Some(topic_id), request.at)
        {
            Some((key, offset)) => Err((
                None,
                format!(
                    "I62 a planned promotion loses no record: it loses offset {offset} of {key:?}"
                ),
            )),
            None => Ok(()),
        }
    }
}
