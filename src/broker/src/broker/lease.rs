//! The lease that writes with `acks=0` or `acks=1` require (M29). Without it, a leader that was replaced for missing its
//! pulses could acknowledge records that its successor will never have.

use std::time::Duration;

use quorate_replication::ProduceError;
use quorate_types::{LeaderEpoch, TopicPartition};
use tokio::time::sleep;

use super::Broker;

/// The polling interval while a write waits for the lease.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Proof that this broker leads a partition at `epoch`, and cannot be replaced for missed pulses before `until`.
pub(super) struct Lease {
    pub(super) epoch: LeaderEpoch,
    pub(super) until: Duration,
}

impl Broker {
    /// Waits for the lease until `deadline`. Writes stop waiting one session timeout after the first of them found the
    /// lease missing.
    pub(super) async fn wait_for_lease(
        &self,
        partition: &TopicPartition,
        deadline: Duration,
    ) -> Result<Lease, ProduceError> {
        let inner = &self.inner;
        let session = inner.session_timeout;
        loop {
            // Read the contact before the image, so that the image is at least as new as the controller's response.
            let contact = inner.contact.last();
            let (until, now) = inner
                .quorum
                .with_pulses(|pulses, now| (pulses.leased_until(contact), now));
            let image = inner.quorum.image();
            let registration = image
                .partition(partition)
                .filter(|registration| registration.leader == Some(inner.node));
            let epoch = registration.ok_or(ProduceError::NotLeader)?.leader_epoch;

            if now <= until {
                *inner.without_lease.lock() = None;
                return Ok(Lease { epoch, until });
            }
            if now > contact + session {
                return Err(ProduceError::ControllerSilent);
            }

            let since = {
                let mut without_lease = inner.without_lease.lock();
                let start = match without_lease.take() {
                    Some(period) if now <= period.end + session => period.start,
                    _ => now,
                };
                *without_lease = Some(start..now);
                start
            };
            if now > deadline.min(since + session) {
                return Err(ProduceError::NoLease);
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}
