//! Handles an application that has stopped polling, so that other members do not have to wait for it.
//!
//! Revoked partitions are released immediately unless the application is still processing their records. After the
//! rebalance timeout the member leaves the group, and rejoins at the next poll (like Kafka's `max.poll.interval.ms`).

use std::sync::Arc;

use quorate_group::SILENT_AFTER;
use tokio::time::{MissedTickBehavior, interval};

use super::commit;
use super::coordinator::OFFSETS_TIMEOUT;
use super::session::{Membership, new_member_id};
use crate::error::ClientError;

/// Releases revoked partitions while the application does not poll. Runs until it is dropped.
pub(super) async fn run(membership: Arc<Membership>) {
    let mut tick = interval(SILENT_AFTER);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        if membership.has_unattended_revocation() {
            membership.release_unused().await;
        }
    }
}

impl Membership {
    /// Whether partitions have been revoked while the application has not polled for [`SILENT_AFTER`].
    fn has_unattended_revocation(&self) -> bool {
        let member = self.member.lock();
        member.has_revoked() && member.is_silent_for(SILENT_AFTER, self.now())
    }

    /// Releases the revoked partitions whose records the application has processed. The next poll reports them as lost.
    async fn release_unused(&self) {
        // Wait for any commit in progress. It must not be retried after the partitions are assigned again (KIP-1251).
        let _commit_guard = self.commits.lock().await;
        if let Err(error) = self.commit_processed().await {
            let group = &self.options.group;
            tracing::warn!(
                group,
                %error,
                "cannot commit the offsets of processed records; revoked partitions will be \
                 released later"
            );
            return;
        }

        // The application may have resumed polling during the commit.
        if self.has_unattended_revocation() {
            let mut member = self.member.lock();
            for partition in member.releasable() {
                member.lose(&partition);
                self.heartbeat_now.notify_one();
            }
        }
    }

    /// With auto commit, commits the processed records. The caller holds [`Membership::commits`].
    async fn commit_processed(&self) -> Result<(), ClientError> {
        if self.options.auto_commit.is_none() {
            return Ok(());
        }

        let commits = self.member.lock().uncommitted_processed();
        match commit::commit_locked(self, &commits, OFFSETS_TIMEOUT).await {
            Err(error) if !commit::is_topic_deleted(&error) => Err(error),
            _ => {
                self.member.lock().on_committed(&commits);
                Ok(())
            }
        }
    }

    /// Whether the application has not polled within the rebalance timeout.
    pub(super) fn poll_timed_out(&self) -> bool {
        let member = self.member.lock();
        member.is_silent_for(self.options.rebalance_timeout, self.now())
    }

    /// Leaves the group, and returns when the application polls again.
    pub(super) async fn leave_until_polled(&self) {
        let group = &self.options.group;
        {
            let _commit_guard = self.commits.lock().await;
            if let Err(error) = self.commit_processed().await {
                tracing::warn!(
                    group,
                    %error,
                    "cannot commit the offsets of processed records before leaving the group"
                );
            }
        }

        let within = self.options.rebalance_timeout;
        let (leave_request, silent_since) = {
            let mut member = self.member.lock();
            if !member.is_silent_for(within, self.now()) {
                return;
            }
            let leave_request = self.leave_request(member.id(), member.epoch());
            member.join_again(new_member_id());
            (leave_request, member.silent_since())
        };

        tracing::warn!(
            group,
            ?within,
            "the application has not polled within the rebalance timeout; the member is leaving \
             the group until the next poll"
        );
        // If this fails, the member leaves under its previous ID before it rejoins.
        if self.leave(leave_request).await.is_ok() {
            self.member.lock().on_previous_left();
        }

        // `silent_since` is the time of the application's last activity, so it changes when the next poll starts.
        while self.member.lock().silent_since() == silent_since {
            self.poll_started.notified().await;
        }
    }
}
