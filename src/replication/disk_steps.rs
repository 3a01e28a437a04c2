//! Which steps of a replica may sync files. The caller runs them on other threads, so that the thread that owns the
//! replicas never waits for a disk (S1).

use std::time::Duration;

use quorate_log::{Dir, PartitionLog, ReadError};
use quorate_types::{Bug, is_injected};

use crate::events::Event;
use crate::follower::ReplicaFollower;
use crate::follower_checks::{begins_inside, has_uncompared_records, source_to_note};
use crate::messages::LeaderMessage;
use crate::replica::{Replica, Role};
use crate::view::PartitionView;

impl<D: Dir> Replica<D> {
    /// Whether handling this event may sync files. The caller then lets another thread do it with
    /// [`NoStreams`](crate::NoStreams). Meanwhile it keeps all other events of this replica, and passes them on
    /// afterwards, in their order.
    pub fn waits_for_disk(&self, now: Duration, event: &Event) -> bool {
        match (event, &self.role) {
            (Event::View(view), role) => {
                let registration = &view.registration;
                let epoch = registration.leader_epoch;
                let leads = matches!(role, Role::Leader(leader) if leader.epoch == epoch);
                let takes_over = registration.leader == Some(self.me) && !leads;
                takes_over && (registration.unclean_epoch == Some(epoch) || self.is_half_copied())
                    || self.log.has_set_aside()
                    || self.may_recover(now, view)
                    || is_injected(Bug::TruncateToHw)
            }
            (Event::Tick, _) => {
                self.has_hopeless_repair(now)
                    || self
                        .view
                        .as_ref()
                        .is_some_and(|view| self.may_recover(now, view))
            }
            (Event::FromLeader { from, message }, Role::Follower(follower)) => {
                follower.leader == *from && follower.waits_for_disk(&self.log, message)
            }
            (Event::Unreadable(damage), role) => {
                !matches!(role, Role::Damaged) && !self.can_repair(damage)
            }
            (Event::Read(done), Role::Leader(_)) => {
                let error = done.result.as_ref().err();
                let damage = error.and_then(ReadError::damage);
                damage.is_some_and(|found| !self.can_repair(&found))
            }
            _ => false,
        }
    }

    /// Whether a replica whose disk failed may truncate its log now (R13).
    fn may_recover(&self, now: Duration, view: &PartitionView) -> bool {
        let Role::Failed(failed) = self.role else {
            return false;
        };
        let registration = &view.registration;
        let electable = registration.is_electable(self.me);
        let may =
            !electable || registration.leader_epoch > failed && registration.fsync_established;
        may && self.quorum_report.is_none() && self.disk_backoff.is_over(now)
    }
}

impl ReplicaFollower {
    /// Whether this message may truncate the log or empty it.
    fn waits_for_disk<D: Dir>(&self, log: &PartitionLog<D>, message: &LeaderMessage) -> bool {
        // Messages of earlier subscriptions are ignored. If each took a turn on another thread, the answer to the current
        // subscription could wait behind them until that one, too, is given up.
        if self.subscription_id() != Some(message.subscription()) {
            return false;
        }

        match message {
            LeaderMessage::Diverged(_) | LeaderMessage::OutOfRange(_) => true,
            LeaderMessage::Error(_) | LeaderMessage::Heartbeat(_) => false,
            LeaderMessage::Batches(batches) => {
                begins_inside(log, batches.from..batches.to)
                    || self.to_note(log, batches.compacted).is_some()
            }
            LeaderMessage::Accepted(accepted) => {
                let leader_start = accepted.log_start.batch;
                self.lacks_earlier_records(log, leader_start)
                    || has_uncompared_records(log, leader_start)
                    || source_to_note(log, accepted.clean_end).is_some()
            }
        }
    }
}
