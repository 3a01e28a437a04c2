//! Readiness, failure detection and shutdown.

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures::future::join_all;
use quorate_macros::boxed;
use quorate_net::aligned_interval;
use quorate_replication::ProduceError;
use quorate_types::BrokerEpoch;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::Broker;
use crate::error::NotReady;
use crate::progress::Stall;
use crate::quorum::lifecycle::{ShutdownOutcome, ShutdownRequest, is_active};
use crate::replicas::mailbox::Mail;

/// How often the broker's threads and tasks are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The longest interval between checks of whether a waiting request must give up.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Closing the logs is abandoned after this long without progress. A single sync of all logs can take seconds.
const LOG_CLOSE_MAX: Duration = Duration::from_secs(3);
/// Extra time for closing the logs after the shutdown timeout, which may have been used up waiting for other nodes.
const EXTRA_CLOSE_TIME: Duration = Duration::from_secs(5);
/// The part of the shutdown timeout that is reserved for moving leader roles. The controller may delay the shutdown only
/// until then (OPS-27).
const HAND_OVER_TIME: Duration = Duration::from_secs(3);

impl Broker {
    /// Checks that this node is ready: it can serve clients, and its replicas have caught up since it started (OPS-26).
    ///
    /// # Errors
    /// The reason why it is not.
    pub fn ready(&self) -> Result<(), NotReady> {
        self.can_serve()?;
        self.inner
            .catching_up
            .borrow()
            .clone()
            .map_or(Ok(()), |reason| Err(NotReady::CatchingUp(reason)))
    }

    /// Checks that this node can serve clients: it is registered and unfenced, it is not stalled, the controller
    /// responds to its heartbeats, and it sees no outage of the quorum.
    ///
    /// # Errors
    /// The reason why it cannot.
    pub fn can_serve(&self) -> Result<(), NotReady> {
        let quorum = &self.inner.quorum;
        if let Some(conflict) = quorum.second_cluster() {
            return Err(NotReady::SecondCluster(conflict.describe()));
        }

        match (self.check_session(), quorum.outage()) {
            (session, None) => session,
            (Ok(()), Some(outage)) => Err(NotReady::NoController(outage.why)),
            (Err(error), Some(outage)) => Err(NotReady::DuringOutage(error.into(), outage.why)),
        }
    }

    fn check_session(&self) -> Result<(), NotReady> {
        let inner = &self.inner;
        if let Some(stall) = self.stall() {
            return Err(NotReady::Stalled(stall.to_string()));
        }

        let image = inner.quorum.image();
        let epoch = *inner.epoch.borrow();
        if epoch.is_none() {
            return Err(if inner.progress.is_recovering() {
                NotReady::Recovering(inner.progress.recovery())
            } else {
                NotReady::Unregistered
            });
        }

        if !is_active(image.broker(inner.node), inner.incarnation, epoch) {
            return Err(NotReady::Fenced(inner.stays_fenced.borrow().clone()));
        }

        let silence = self.controller_silence();
        if silence > inner.session_timeout {
            return Err(NotReady::ControllerSilent(silence));
        }
        Ok(())
    }

    /// Waits up to 500 ms for the image to show new leaders for the partitions of a broker that has just failed. Clients
    /// refresh their metadata at that moment, and some would wait a whole second before they ask again.
    #[boxed]
    pub async fn wait_for_new_leaders(&self) {
        let inner = &self.inner;
        inner.lost_leaders.wait_for_decision(&inner.quorum).await;
    }

    /// Whether this process is registered as a broker. It appends nothing until then.
    fn is_registered(&self) -> bool {
        self.inner.epoch.borrow().is_some()
    }

    /// Waits until this process is registered as a broker.
    #[boxed]
    pub async fn registered(&self) {
        let mut epoch = self.inner.epoch.clone();
        if epoch.wait_for(Option::is_some).await.is_err() {
            // The broker stopped without registering.
            std::future::pending::<()>().await;
        }
    }

    /// Whether this process is registered as a broker. If the quorum has a leader, a registration may be
    /// in flight, so this waits up to `max_wait` for it.
    #[boxed]
    pub async fn wait_registered(&self, max_wait: Duration) -> bool {
        let mut epoch = self.inner.epoch.clone();
        if self.inner.quorum.leadership().borrow().leader.is_some() {
            let _late = timeout(max_wait, epoch.wait_for(Option::is_some)).await;
        }
        self.is_registered()
    }

    /// Waits for `work`, which depends on a replica loop. Gives up early if another node may have become the leader.
    ///
    /// # Errors
    /// [`ProduceError::LeadershipLost`] if any replica loop is blocked, or if `work` has taken a session timeout and the
    /// controller has not responded for that long either. [`ProduceError::TimedOut`] at `until`.
    pub(crate) async fn wait_unless_blocked<T>(
        &self,
        until: Instant,
        work: impl Future<Output = T>,
    ) -> Result<T, ProduceError> {
        let mut work = pin!(work);
        let session_timeout = self.inner.session_timeout;
        let grace_until = Instant::now() + session_timeout;
        loop {
            let is_cut_off =
                || self.controller_silence() > session_timeout && Instant::now() >= grace_until;
            // Thousands of requests may be waiting, so sleep until the earliest time at which one could have to give up.
            let stalls_in = session_timeout.saturating_sub(self.inner.progress.stall().duration);
            let grace = grace_until.saturating_duration_since(Instant::now());
            let cut_off_in = session_timeout
                .saturating_sub(self.controller_silence())
                .max(grace);
            let ends_in = until.saturating_duration_since(Instant::now());
            let pause = stalls_in
                .min(cut_off_in)
                .min(ends_in)
                .clamp(CHECK_INTERVAL, CHECK_INTERVAL_MAX);

            match timeout(pause, &mut work).await {
                Ok(result) => return Ok(result),
                Err(_) if self.stall().is_some() || is_cut_off() => {
                    return Err(ProduceError::LeadershipLost);
                }
                Err(_) if Instant::now() >= until => return Err(ProduceError::TimedOut),
                Err(_) => {}
            }
        }
    }

    /// The part of this node that has stopped making progress, if that has lasted longer than a session timeout.
    fn stall(&self) -> Option<Stall> {
        let stall = self.inner.progress.stall();
        (stall.duration > self.inner.session_timeout).then_some(stall)
    }

    /// Asks the controller to move all leader roles to other nodes, and waits until it has. Returns immediately if the
    /// broker never registered, and gives up early if no controller has responded for a session timeout.
    ///
    /// The controller may first wait for other nodes to catch up, until 3 s before the end of `within` (OPS-27).
    #[boxed]
    pub async fn controlled_shutdown(&self, within: Duration) -> ShutdownOutcome {
        let inner = &self.inner;
        if !self.is_registered() {
            return ShutdownOutcome::Released;
        }

        let patience = within.saturating_sub(HAND_OVER_TIME);
        let request_until_timeout = async {
            if !patience.is_zero() {
                inner.wants_shutdown.send_replace(ShutdownRequest::Patient);
                sleep(patience).await;
                warn!(
                    "`shutdown-timeout` is about to expire, so this node no longer waits for other nodes to catch up"
                );
            }
            inner
                .wants_shutdown
                .send_replace(ShutdownRequest::Insistent);
            sleep(within - patience).await;
        };

        let mut may_stop = inner.may_stop.clone();
        let release = may_stop.wait_for(|may_stop| *may_stop);
        let no_controller = async {
            let mut check = aligned_interval(CHECK_INTERVAL);
            while self.controller_silence() <= inner.session_timeout {
                check.tick().await;
            }
        };
        tokio::select! {
            Ok(_) = release => ShutdownOutcome::Released,
            () = no_controller => ShutdownOutcome::NoController,
            () = request_until_timeout => ShutdownOutcome::TimedOut,
        }
    }

    /// Flushes and closes every log and ends every task. Returns the broker epoch for the clean shutdown marker, or `None`
    /// if the marker must not be written.
    ///
    /// # Errors
    /// The reason why some logs were still open after `max_wait`. The wait is extended by up to 5 s while the disk is
    /// making progress.
    #[boxed]
    pub async fn stop(&self, max_wait: Duration) -> io::Result<Option<BrokerEpoch>> {
        let inner = &self.inner;
        let replies = join_all(inner.mailboxes.all().iter().map(|mailbox| {
            let (sender, receiver) = oneshot::channel();
            mailbox.notify(Mail::Stop(sender));
            receiver
        }));

        let give_up = async {
            sleep(max_wait).await;
            if !self.is_registered() {
                // Recovery of the logs may still be running. Nothing was appended to them.
                return Ok(None);
            }
            let deadline = Instant::now() + EXTRA_CLOSE_TIME;
            while Instant::now() < deadline {
                let stall = inner.progress.stall();
                if stall.duration > LOG_CLOSE_MAX {
                    return Err(io::Error::other(stall.to_string()));
                }
                sleep(CHECK_INTERVAL).await;
            }
            Err(io::Error::other(
                "closing all logs took longer than `shutdown-timeout`",
            ))
        };

        let logs_closed = tokio::select! {
            replies = replies => replies.iter().all(|reply| *reply == Ok(true)),
            result = give_up => {
                inner.cancel.cancel();
                return result;
            }
        };

        self.inner.cancel.cancel();
        let tasks = std::mem::take(&mut *self.inner.tasks.lock());
        for task in tasks {
            let _cancelled = task.await;
        }

        let threads = inner.loop_threads.clone();
        let threads_ended = tokio::task::spawn_blocking(move || threads.join()).await;

        let epoch = *self.inner.epoch.borrow();
        let is_clean = logs_closed && threads_ended.unwrap_or(false);
        Ok(if is_clean { epoch } else { None })
    }

    /// Waits until log recovery, the journal, a replica loop or a background task fails, and returns the reason.
    #[boxed]
    pub async fn wait_for_failure(&self) -> String {
        let mut check = aligned_interval(CHECK_INTERVAL);
        loop {
            check.tick().await;
            if let Some(failure) = self.inner.failure.borrow().clone() {
                return failure;
            }
            if let Some(failure) = self.inner.directory.dir().failure() {
                return failure.to_owned();
            }

            if self.inner.loop_threads.has_any_ended() {
                return "a thread that owns logs has ended unexpectedly".to_owned();
            }

            let tasks = self.inner.tasks.lock();
            if !self.inner.cancel.is_cancelled() && tasks.iter().any(JoinHandle::is_finished) {
                return "a background task has ended unexpectedly".to_owned();
            }
        }
    }
}
