//! Applies the reports of brokers about their disks (R13, R19).

use quorate_types::{BrokerEpoch, NodeId};

use crate::apply::PendingImage;
use crate::apply::election::Unclean;
use crate::command::{DiskReport, Outcome};
use crate::event::EventKind;
use crate::event::cause::{Cause, Reason};
use crate::image::broker::DiskState;
use crate::image::partition::Registration;

impl PendingImage<'_> {
    pub(crate) fn report_disk(
        &mut self,
        node: NodeId,
        epoch: BrokerEpoch,
        report: DiskReport,
        why: &str,
    ) -> Outcome {
        if let Err(refusal) = self.check_broker_epoch(node, epoch) {
            return refusal;
        }

        let state = match report {
            DiskReport::State(state) => state,
            DiskReport::Repaired => {
                self.emit(node, EventKind::DiskRepaired, why);
                return Outcome::Done;
            }
        };

        if let Some(broker) = self.image.brokers.get_mut(&node)
            && broker.disk != state
        {
            broker.disk = state;
            self.emit(node, EventKind::DiskStateChanged(state), why);
            if state == DiskState::Full {
                self.move_from_full_disk(node);
            }
        }
        Outcome::Done
    }

    /// Elects new leaders for the partitions that a broker with a full disk leads. A partition is skipped unless enough
    /// of its in-sync replicas have space to serve `acks=all`.
    fn move_from_full_disk(&mut self, node: NodeId) {
        let cause = Cause::from(Reason::DiskFull { node });
        for (id, old) in self.partitions_of(node) {
            if old.leader != Some(node) {
                continue;
            }

            let accepts_records = |member: &&NodeId| {
                self.image.is_active(**member) && !self.image.has_full_disk(**member)
            };
            if old.isr.iter().filter(accepts_records).count() < self.min_isr(id, &old) {
                continue;
            }

            let mut new = Registration::clone(&old);
            self.elect(id, &mut new, Some(node), Unclean::Never);
            self.update_partition(id, new, cause.clone());
        }
    }
}
