//! Changes a replica's role when a new image changes its partition's registration.

use quorate_log::{Dir, LogError};
use quorate_types::words::node_list;
use quorate_types::{Bug, Offset, is_injected};
use tracing::{debug, error, info, warn};

use crate::events::{Action, Context};
use crate::follower::ReplicaFollower;
use crate::leader::ReplicaLeader;
use crate::leader::watched_transactions::WatchedTransactions;
use crate::replica::{Replica, Role};
use crate::view::PartitionView;

impl<D: Dir> Replica<D> {
    /// Applies a newer view. The replica keeps its role as long as the leader epoch and its own broker epoch stay the
    /// same and its broker is not fenced. Otherwise it takes the role that the view assigns to it.
    pub(crate) fn on_view(
        &mut self,
        cx: &Context<'_>,
        view: PartitionView,
        out: &mut Vec<Action<D>>,
    ) {
        let old_view = self.view.replace(view.clone());
        if let Some(old_view) = &old_view
            && old_view.settings != view.settings
        {
            self.on_settings_changed(&old_view.settings, &view.settings);
        }
        if view.registration.isr.len() >= view.registration.effective_min_isr(&view.settings) {
            self.isolated_resignations = 0;
        }

        let epoch = view.registration.leader_epoch;
        let is_serving = view.is_serving || is_injected(Bug::ResumeOldEpoch);
        if let Role::Failed(failed_epoch) = self.role
            && !self.try_recover(cx, failed_epoch, &view.registration)
        {
            return;
        }

        match &mut self.role {
            Role::Damaged => {
                let registration = &view.registration;
                // When the damage was first reported, this replica was the last ISR member and had to stay. Report it
                // again, because another replica may have returned since and could lead now.
                if is_serving
                    && registration.leader == Some(self.me)
                    && self.quorum_report.is_none()
                    && self.elected_damaged_in_epoch != Some(epoch)
                {
                    self.elected_damaged_in_epoch = Some(epoch);
                    self.report_damaged(cx.now, "it is damaged but was elected leader");
                }
                return;
            }
            Role::Leader(leader)
                if leader.epoch == epoch && leader.view.my_epoch == view.my_epoch && is_serving =>
            {
                if old_view.is_none_or(|old| old.registration.losses != view.registration.losses) {
                    out.push(Action::PublishHistory);
                }
                leader.update_view(view, self.log.log_end(), cx.now);
                return;
            }
            Role::Follower(follower)
                if follower.epoch == epoch
                    && follower.view.my_epoch == view.my_epoch
                    && is_serving =>
            {
                follower.pace.on_view(&follower.view, &view);
                follower.view = view;
                self.discard_set_aside();
                return;
            }
            _ => {}
        }

        self.leave_role(out);
        match view.registration.leader {
            Some(leader) if is_serving && leader == self.me => self.become_leader(cx, view, out),
            Some(leader) if is_serving && view.registration.has_replica(self.me) => {
                let is_new_epoch =
                    old_view.is_none_or(|old| old.registration.leader_epoch != epoch);
                if is_injected(Bug::TruncateToHw) && is_new_epoch {
                    let to = self.log.high_watermark();
                    if let Err(error) = self.log.truncate_to(to) {
                        return self.on_disk_failure(cx, &error.to_string(), out);
                    }
                }

                debug!(
                    partition = %self.log.name(), %epoch, %leader, end = %self.log.log_end(),
                    "became follower"
                );
                let follower = ReplicaFollower::new(leader, view, &self.timing, cx.now);
                self.role = Role::Follower(Box::new(follower));
            }
            _ => {}
        }

        out.push(Action::PublishHistory);
    }

    /// Deletes the data that the log's recovery truncated and kept as a backup, once this follower is back in
    /// the ISR (R13). After an unclean election the data is kept, because it may be the only copy of lost records.
    fn discard_set_aside(&mut self) {
        let is_obsolete = self.log.has_set_aside()
            && self.view.as_ref().is_some_and(|view| {
                view.registration.isr.contains(&self.me)
                    && view.registration.unclean_epoch.is_none()
            });
        if is_obsolete && let Err(error) = self.log.discard_set_aside() {
            warn!(
                partition = %self.log.name(), %error,
                "cannot delete the data that recovery set aside"
            );
        }
    }

    /// Makes the replica idle. A leader fails its waiting produce requests.
    pub(crate) fn leave_role(&mut self, out: &mut Vec<Action<D>>) {
        if let Role::Leader(leader) = &mut self.role {
            debug!(partition = %self.log.name(), epoch = %leader.epoch, "no longer leader");
            leader.abandon(out);
        }
        self.role = Role::Idle;
    }

    /// Whether this log was being copied from a compacted log and is not complete yet. That is the case if it ends
    /// before the offset up to which its source was compacted, or before tombstones that it has recorded as missing.
    pub(crate) fn is_unfinished_copy(&self) -> bool {
        self.log.log_end() < self.log.compacted().source_clean_end
            || self.log.lacks_tombstones_above_end()
    }

    /// Stops treating the log as an unfinished copy, because this replica becomes the leader. The records that it
    /// appends next have not been compacted anywhere, so the log's compaction state no longer applies to the offsets
    /// above its end (OPS-10).
    fn end_copy(&mut self) -> Result<(), LogError> {
        if self.log.log_end() < self.log.compacted().source_clean_end {
            self.log.note_source_clean_end(self.log.log_end())?;
        }
        self.log.forget_tombstones_above_end()
    }

    fn become_leader(&mut self, cx: &Context<'_>, view: PartitionView, out: &mut Vec<Action<D>>) {
        let epoch = view.registration.leader_epoch;

        // Two histories with the same epoch could never be told apart (R1). The protocol never reuses an epoch, but a
        // batch's epoch is outside its CRC, so a flipped bit on disk can raise it.
        let is_epoch_used = self.log.last_epoch().is_some_and(|last| last >= epoch);
        if is_epoch_used && !is_injected(Bug::ResumeOldEpoch) {
            error!(partition = %self.log.name(), %epoch, "cannot lead: the log already contains this or a later leader epoch");
            self.role = Role::Damaged;
            self.elected_damaged_in_epoch = Some(epoch);
            return self.report_damaged(cx.now, "its log contains a leader epoch that is too high");
        }

        // No other replica may know of the records that this one is about to discard. It does not wait for the quorum to
        // record their loss, because the partition has no leader until then (R7).
        if let Some(start) = self.restart_for_remote_log(&view) {
            self.withdraw_log_report();
            self.withdraw_outdated_report(&view.registration);
            self.report_loss_if_needed(cx.now, &view.registration, start);
        }

        let is_unclean = view.registration.unclean_epoch == Some(epoch);
        if let Err(error) = self.prepare_log_to_lead(&view, is_unclean) {
            return self.on_disk_failure(cx, &error.to_string(), out);
        }

        let epoch_start = self.log.log_end();
        let isr = &view.registration.isr;
        debug!(
            partition = %self.log.name(), %epoch, start = %epoch_start, isr = %node_list(isr),
            "became leader"
        );
        if is_unclean {
            warn!(
                partition = %self.log.name(), %epoch, start = %epoch_start,
                "became leader through an unclean election; acknowledged records from this offset onward are lost"
            );
        }

        let mut leader = Box::new(ReplicaLeader::new(view, epoch_start, cx.now));
        leader.note_unclean_horizon(&self.log);
        leader.transactions = WatchedTransactions::of(&self.log);

        // Serve the followers that learned of this epoch before this node did.
        for (from, (stream, subscribe)) in std::mem::take(&mut self.parked) {
            if subscribe.leader_epoch == epoch {
                leader.on_subscribe(cx, &self.log, stream, from, &subscribe, out);
            } else if subscribe.leader_epoch > epoch {
                self.parked.insert(from, (stream, subscribe));
            }
        }

        self.role = Role::Leader(leader);
    }

    /// Where this log must start over before it leads, because it does not continue the remote log (TS-20). That happens
    /// only after an unclean election or a restore.
    pub(crate) fn restart_for_remote_log(&self, view: &PartitionView) -> Option<Offset> {
        let remote = view.remote.as_ref()?;
        let max_local_start = remote.max_local_start();
        let has_other_history = remote.end() > self.log.log_start() && {
            let last = Offset::new(remote.end().get() - 1);
            self.log.epochs().epoch_at(last) != Some(remote.stored.last_epoch)
        };

        let must_restart = self.log.log_end() < max_local_start || has_other_history;
        (must_restart && !is_injected(Bug::KeepLogBelowRemote)).then_some(max_local_start)
    }

    fn prepare_log_to_lead(
        &mut self,
        view: &PartitionView,
        is_unclean: bool,
    ) -> Result<(), LogError> {
        if let Some(start) = self.restart_for_remote_log(view) {
            info!(
                partition = %self.log.name(), %start, end = %self.log.log_end(),
                "the local log does not continue the remote log: restarting with an empty log"
            );
            if self.log.log_end() > start {
                // A crash during the restart could otherwise leave these records in a log that starts at the remote end.
                self.log.truncate_to(start)?;
            }
            self.log.truncate_fully_and_start_at(start)?;
        }
        if is_unclean {
            // This log may hold acknowledged records that are not on any disk (R4).
            self.log.sync()?;
        }
        self.end_copy()?;
        self.log.begin_epoch(view.registration.leader_epoch)
    }
}
