//! The lease that writes with `acks=0/1` need (M29). Without it, a leader that was replaced because of its silence would
//! acknowledge records that its successor never sees.

use std::time::Duration;

use quorate_replication::ProduceError;
use quorate_types::{LeaderEpoch, TopicPartition};
use tokio::time::sleep;

use super::Broker;

/// How often a write that waits for the lease looks at it again.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// This broker leads a partition at this epoch, and silence cannot have ended that before this time.
pub(super) struct Lease {
    pub(super) epoch: LeaderEpoch,
    pub(super) until: Duration,
}

impl Broker {
    /// Waits for the lease until `deadline`. Writes wait for a session at most, counted from the first one that had to.
    pub(super) async fn wait_for_lease(
        &self,
        partition: &TopicPartition,
        deadline: Duration,
    ) -> Result<Lease, ProduceError> {
        let (inner, session) = (&self.inner, self.inner.session_timeout);
        loop {
            // In this order, the image is at least as new as the one that the controller's answer required.
            let contact = inner.contact.last();
            let (until, now) = inner
                .quorum
                .with_pulses(|pulses, now| (pulses.leased_until(contact), now));
            let image = inner.quorum.image();
            let led = image
                .partition(partition)
                .filter(|known| known.leader == Some(inner.node));
            let epoch = led.ok_or(ProduceError::NotLeader)?.leader_epoch;
            if now <= until {
                *inner.without_lease.lock() = None;
                return Ok(Lease { epoch, until });
            }
            if now > contact + session {
                return Err(ProduceError::ControllerSilent);
            }
            let since = {
                let mut missing = inner.without_lease.lock();
                let ongoing = missing.take().filter(|times| now <= times.end + session);
                missing
                    .insert(ongoing.map_or(now, |times| times.start)..now)
                    .start
            };
            if now > deadline.min(since + session) {
                return Err(ProduceError::NoLease);
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}
