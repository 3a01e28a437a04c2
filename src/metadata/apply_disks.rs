//! What brokers report about their disks (R13, R19).

use quorate_types::{BrokerEpoch, NodeId};

use crate::apply::PendingImage;
use crate::broker::DiskState;
use crate::cause::{Cause, Reason};
use crate::command::{DiskReport, Outcome};
use crate::election::Unclean;
use crate::event::EventKind;
use crate::partition::Registration;

impl PendingImage<'_> {
    pub(crate) fn report_disk(
        &mut self,
        node: NodeId,
        epoch: BrokerEpoch,
        report: DiskReport,
        why: &str,
    ) -> Outcome {
        if let Err(refused) = self.check_broker_epoch(node, epoch) {
            return refused;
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

    /// Moves a broker's leaderships to in-sync replicas whose disks take records, if there are enough of those for
    /// `acks=all`.
    fn move_from_full_disk(&mut self, node: NodeId) {
        let cause = Cause::from(Reason::FullDisk { node });
        for (id, old) in self.partitions_of(node) {
            if old.leader != Some(node) {
                continue;
            }
            let takes_records = |member: &&NodeId| {
                self.image.is_active(**member) && !self.image.has_full_disk(**member)
            };
            if old.isr.iter().filter(takes_records).count() < self.min_isr(id, &old) {
                continue;
            }
            let mut new = Registration::clone(&old);
            self.elect(id, &mut new, Some(node), Unclean::Never);
            self.update_partition(id, new, cause.clone());
        }
    }
}
