//! The replica loop's part in transactions: keeping its image current (TX-4), listing open transactions, and reporting
//! *settlements*. A settlement says up to which metadata entry all logs that this node leads have committed their
//! transaction markers. The image can forget the aborted transactions that all leaders have settled (TX-11).

use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::MetadataImage;
use quorate_replication::Settlement;

use crate::calls::PartitionTransaction;
use crate::replicas::mailbox::Inspection;
use crate::replicas::replica_loop::ReplicaLoop;

/// How often a node reports a settlement.
const SETTLE_INTERVAL: Duration = Duration::from_secs(10);
/// Nothing is reported while the image holds fewer aborted transactions than this.
const MIN_ABORTS_TO_SETTLE: usize = 1_000;

impl ReplicaLoop {
    /// Adopts an image, unless a transactional batch has already made the loop fetch a newer one.
    pub(crate) fn on_image(&mut self, image: Arc<MetadataImage>) {
        if image.applied().index >= self.hosting.image().applied().index
            && !Arc::ptr_eq(&image, self.hosting.image())
        {
            self.change_hosting(|hosting, now, out| hosting.on_image(image, now, out));
        }
    }

    pub(crate) fn inspect(&self, inspection: Inspection) {
        match inspection {
            Inspection::OpenTransactions(reply_tx) => {
                let _ = reply_tx.send(Some(self.open_transactions()));
            }
            Inspection::Producers(partition, reply_tx) => {
                let replica = self.slots.get(&partition).map(|slot| &slot.replica);
                let producers = replica.map(|replica| replica.log().producers().iter().collect());
                let _ = reply_tx.send(producers);
            }
        }
    }

    fn open_transactions(&self) -> Vec<PartitionTransaction> {
        let now = self.clock.now();
        let mut transactions = Vec::new();
        for partition in self.hosting.watched_partitions() {
            let Some(replica) = self.slots.get(&partition).map(|slot| &slot.replica) else {
                continue;
            };
            let entries = replica.open_transactions().into_iter();
            transactions.extend(entries.map(|(open, since)| PartitionTransaction {
                partition,
                key: open.key,
                first_offset: open.first_offset,
                held_back: replica.log().high_watermark().since(open.first_offset),
                age: now.saturating_sub(since),
            }));
        }
        transactions
    }

    /// Reports the settlement that started one interval ago, and starts the next one.
    pub(crate) fn report_settlement(&mut self, now: Duration) {
        let image = self.hosting.image();
        if now < self.settlement_started_at + SETTLE_INTERVAL
            || image.transactions().aborts() < MIN_ABORTS_TO_SETTLE
        {
            return;
        }

        self.settlement_started_at = now;
        let replica_of = |id: &_| self.slots.get(id).map(|slot| &slot.replica);
        let next = Settlement::begin(self.me, image, replica_of);
        let previous = std::mem::replace(&mut self.settlement, next);
        if let Some(report) = previous.and_then(|settlement| settlement.finish(replica_of)) {
            self.proposals.propose_and_forget(report);
        }
    }
}
