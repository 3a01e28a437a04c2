//! Readiness, failure detection and shutdown.

use std::pin::pin;
use std::time::Duration;

use quorate_macros::boxed;
use quorate_net::aligned_interval;
use quorate_replication::ProduceError;
use quorate_types::BrokerEpoch;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::Broker;
use crate::lifecycle::{ShutdownOutcome, is_active};
use crate::mailbox::Mail;
use crate::progress::Stall;

/// How often the broker's threads and tasks are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The longest time between two checks of a wait that nothing can end yet.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Without progress for this long, something blocks the disk. One sync of all logs can take seconds.
const LOG_CLOSE_MAX: Duration = Duration::from_secs(3);
/// Closing the logs may go on for this long after the shutdown timeout, which waiting for other nodes may
/// have used up.
const EXTRA_CLOSE_TIME: Duration = Duration::from_secs(5);

impl Broker {
    /// Whether this node serves: it is registered and unfenced, nothing blocks it, the controller
    /// answers its heartbeats, and `cluster status` reports no outage at this node.
    ///
    /// # Errors
    /// The reason why it does not serve.
    pub fn ready(&self) -> Result<(), String> {
        let quorum = &self.inner.quorum;
        if let Some(conflict) = quorum.second_cluster() {
            return Err(conflict.describe());
        }

        match (self.has_session(), quorum.outage()) {
            (session, None) => session,
            (Ok(()), Some(outage)) => Err(format!("no active controller: {}", outage.why)),
            (Err(why), Some(outage)) => Err(format!("{why}: {}", outage.why)),
        }
    }

    fn has_session(&self) -> Result<(), String> {
        let inner = &self.inner;
        if let Some(stall) = self.stall() {
            return Err(stall.to_string());
        }
        let image = inner.quorum.image();
        let epoch = *inner.epoch.borrow();
        if epoch.is_none() {
            return Err(if inner.progress.is_recovering() {
                inner.progress.recovery()
            } else {
                "not registered with the cluster yet".to_owned()
            });
        }
        if !is_active(image.broker(inner.node), inner.incarnation, epoch) {
            let why = inner
                .stays_fenced
                .borrow()
                .clone()
                .map(|why| format!(": {why}"))
                .unwrap_or_default();
            return Err(format!(
                "fenced: the controller has not admitted this node{why}"
            ));
        }
        let silent = self.silence();
        if silent > inner.session_timeout {
            return Err(format!(
                "no response from the controller for {} ms",
                silent.as_millis()
            ));
        }
        Ok(())
    }

    /// Waits until the image has new leaders for the partitions of a broker that has just gone, for 500 ms at most.
    /// Clients ask for the leaders at that moment, and some wait for a second before they ask again.
    #[boxed]
    pub async fn wait_for_new_leaders(&self) {
        let inner = &self.inner;
        inner.lost_leaders.wait_for_decision(&inner.quorum).await;
    }

    /// Whether this process is registered as a broker. Before that it appends nothing.
    fn is_registered(&self) -> bool {
        self.inner.epoch.borrow().is_some()
    }

    /// Returns when this process is registered as a broker.
    #[boxed]
    pub async fn registered(&self) {
        let mut epoch = self.inner.epoch.clone();
        if epoch.wait_for(Option::is_some).await.is_err() {
            // The broker has stopped before.
            std::future::pending::<()>().await;
        }
    }

    /// Whether this process is registered as a broker. If the quorum has a leader, a registration may be
    /// in flight, and this waits up to `patience` for it.
    #[boxed]
    pub async fn wait_registered(&self, patience: Duration) -> bool {
        let mut epoch = self.inner.epoch.clone();
        if self.inner.quorum.leadership().borrow().leader.is_some() {
            let _late = timeout(patience, epoch.wait_for(Option::is_some)).await;
        }
        self.is_registered()
    }

    /// Waits for `work`, which depends on the replica loop, and gives up early if other nodes may lead by now.
    ///
    /// # Errors
    /// [`ProduceError::LeadershipLost`] if the replica loop is blocked, or if the controller has been silent for
    /// a session and `work` has taken as long. [`ProduceError::TimedOut`] at `until`.
    pub(crate) async fn unless_blocked<T>(
        &self,
        until: Instant,
        work: impl Future<Output = T>,
    ) -> Result<T, ProduceError> {
        let mut pinned = pin!(work);
        let session = self.inner.session_timeout;
        let patient_until = Instant::now() + session;
        loop {
            let is_cut_off = || self.silence() > session && Instant::now() >= patient_until;
            // Thousands of produces wait at once. None of them wakes before it may have to give up.
            let stalls_in = session.saturating_sub(self.inner.progress.stall().duration);
            let patience = patient_until.saturating_duration_since(Instant::now());
            let cut_off_in = session.saturating_sub(self.silence()).max(patience);
            let ends_in = until.saturating_duration_since(Instant::now());
            let pause = stalls_in
                .min(cut_off_in)
                .min(ends_in)
                .clamp(CHECK_INTERVAL, CHECK_INTERVAL_MAX);
            match timeout(pause, &mut pinned).await {
                Ok(done) => return Ok(done),
                Err(_) if self.stall().is_some() || is_cut_off() => {
                    return Err(ProduceError::LeadershipLost);
                }
                Err(_) if Instant::now() >= until => return Err(ProduceError::TimedOut),
                Err(_) => {}
            }
        }
    }

    /// The part of this node that has been blocked for longer than a session, if any.
    fn stall(&self) -> Option<Stall> {
        let stall = self.inner.progress.stall();
        (stall.duration > self.inner.session_timeout).then_some(stall)
    }

    /// Asks the controller to move all leaderships away, and waits until it has. Returns at once if the
    /// broker never registered: it leads nothing. Gives up early if no controller has answered for a
    /// session.
    #[boxed]
    pub async fn controlled_shutdown(&self, within: Duration) -> ShutdownOutcome {
        let inner = &self.inner;
        if !self.is_registered() {
            return ShutdownOutcome::Released;
        }
        inner.wants_shutdown.send_replace(true);
        let mut may_stop = inner.may_stop.clone();
        let released = may_stop.wait_for(|released| *released);
        let no_controller = async {
            let mut check = aligned_interval(CHECK_INTERVAL);
            while self.silence() <= inner.session_timeout {
                check.tick().await;
            }
        };
        tokio::select! {
            Ok(_) = released => ShutdownOutcome::Released,
            () = no_controller => ShutdownOutcome::NoController,
            () = sleep(within) => ShutdownOutcome::TimedOut,
        }
    }

    /// Flushes and closes every log and ends every task. Returns the broker epoch for the clean-shutdown
    /// mark, or `None` if the mark must not be written.
    ///
    /// # Errors
    /// The reason why some logs were still open after `patience`, and 5 s more if the disk is only slow.
    #[boxed]
    pub async fn stop(&self, patience: Duration) -> Result<Option<BrokerEpoch>, String> {
        let inner = &self.inner;
        let (stopped, stop) = oneshot::channel();
        inner.mailbox.notify(Mail::Stop(stopped));
        let give_up = async {
            sleep(patience).await;
            if !self.is_registered() {
                // Recovery of the logs may still be running. Nothing was appended to them.
                return Ok(None);
            }
            let last_moment = Instant::now() + EXTRA_CLOSE_TIME;
            while Instant::now() < last_moment {
                let stall = inner.progress.stall();
                if stall.duration > LOG_CLOSE_MAX {
                    return Err(stall.to_string());
                }
                sleep(CHECK_INTERVAL).await;
            }
            Err("closing all logs took longer than `shutdown-timeout`".to_owned())
        };
        let closed = tokio::select! {
            closed = stop => closed.unwrap_or(false),
            unfinished = give_up => {
                inner.cancel.cancel();
                return unfinished;
            }
        };
        self.inner.cancel.cancel();
        let tasks = std::mem::take(&mut *self.inner.tasks.lock());
        for task in tasks {
            let _cancelled = task.await;
        }
        let handle = self.inner.replica_loop.lock().take();
        let joined = match handle {
            Some(replica_loop) => {
                tokio::task::spawn_blocking(move || replica_loop.join().is_ok()).await
            }
            None => Ok(false),
        };
        let epoch = *self.inner.epoch.borrow();
        Ok(epoch.filter(|_| closed && joined.unwrap_or(false)))
    }

    /// Returns the reason when a part of the broker fails: the recovery of the logs, the thread that owns
    /// them, or a task.
    #[boxed]
    pub async fn wait_for_failure(&self) -> String {
        let mut check = aligned_interval(CHECK_INTERVAL);
        loop {
            check.tick().await;
            if let Some(failure) = self.inner.failure.borrow().clone() {
                return failure;
            }
            let replica_loop = self.inner.replica_loop.lock();
            if replica_loop
                .as_ref()
                .is_some_and(|thread| thread.is_finished())
            {
                return "the thread that owns the logs has ended unexpectedly".to_owned();
            }
            let tasks = self.inner.tasks.lock();
            if !self.inner.cancel.is_cancelled() && tasks.iter().any(JoinHandle::is_finished) {
                return "a background task has ended unexpectedly".to_owned();
            }
        }
    }
}
