//! The replica loop's part in transactions: images that are new enough (TX-4), and its reports of settled outcomes (TX-11).

use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::MetadataImage;
use quorate_replication::Settlement;

use crate::calls::PartitionTransaction;
use crate::mailbox::Inspection;
use crate::replica_loop::ReplicaLoop;

/// How often a node reports what it has settled, while the image remembers at least [`SETTLED_FROM`] aborts.
const SETTLE_INTERVAL: Duration = Duration::from_secs(10);
const SETTLED_FROM: usize = 1_000;

impl ReplicaLoop {
    /// Takes an image unless it has a newer one. A transactional batch may have brought that ahead of its mail.
    pub(crate) fn on_image(&mut self, image: Arc<MetadataImage>) {
        if image.applied().index >= self.hosting.image().applied().index
            && !Arc::ptr_eq(&image, self.hosting.image())
        {
            self.change_hosting(|hosting, now, out| hosting.on_image(image, now, out));
        }
    }

    pub(crate) fn inspect(&self, inspection: Inspection) {
        match inspection {
            Inspection::OpenTransactions(answer) => {
                drop(answer.send(Some(self.open_transactions())))
            }
            Inspection::Producers(partition, answer) => {
                let hosted = self.slots.get(&partition).map(|slot| &slot.replica);
                let led = hosted.filter(|replica| replica.read_view().leading.is_some());
                drop(answer.send(led.map(|replica| replica.log().producers().iter().collect())));
            }
        }
    }

    fn open_transactions(&self) -> Vec<PartitionTransaction> {
        let (now, mut all) = (self.clock.now(), Vec::new());
        for partition in self.hosting.watched_partitions() {
            let Some(replica) = self.slots.get(&partition).map(|slot| &slot.replica) else {
                continue;
            };
            let each = replica.open_transactions().into_iter();
            all.extend(each.map(|(open, since)| PartitionTransaction {
                partition,
                key: open.key,
                first_offset: open.first_offset,
                held_back: replica.log().high_watermark().since(open.first_offset),
                age: now.saturating_sub(since),
            }));
        }
        all
    }

    /// Reports the settlement that began one interval ago, and begins the next.
    pub(crate) fn settle_outcomes(&mut self, now: Duration) {
        let image = self.hosting.image();
        if now < self.settled_at + SETTLE_INTERVAL || image.transactions().aborts() < SETTLED_FROM {
            return;
        }
        self.settled_at = now;
        let replica_of = |id: &_| self.slots.get(id).map(|slot| &slot.replica);
        let next = Settlement::begin(self.me, image, replica_of);
        let last = std::mem::replace(&mut self.settlement, next);
        if let Some(report) = last.and_then(|begun| begun.finish(replica_of)) {
            self.proposals.report(report);
        }
    }
}
