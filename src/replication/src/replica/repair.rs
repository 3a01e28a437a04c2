//! Repairs damaged segments (R13). The replica copies the unreadable batches from another in-sync replica, and keeps
//! its role in the meantime.

use std::time::Duration;

use quorate_log::{Damage, Dir, Repair, RepairError, Repaired};
use quorate_types::NodeId;
use tracing::{error, warn};

use crate::events::{Action, Context};
use crate::repair::{IntactSegment, PendingRepair};
use crate::replica::{Replica, Role};

/// How long a repair may wait for the damaged segment to be committed. Also how long reports about a segment are
/// ignored after a repair has found it intact.
const REPAIR_WAIT: Duration = Duration::from_secs(10);

/// The maximum number of consecutive repairs that may find no damage in a segment that readers report as damaged.
const MAX_INTACT_REPAIRS: u32 = 3;

impl<D: Dir> Replica<D> {
    /// Whether a damaged segment is being repaired. Reads of it may succeed soon.
    pub fn is_repairing(&self) -> bool {
        self.repair.is_some()
    }

    /// The other replicas that have every committed record.
    fn repair_sources(&self) -> Vec<NodeId> {
        let Some(view) = &self.view else {
            return Vec::new();
        };
        let members = view.registration.isr.iter().chain(&view.registration.elr);
        members
            .copied()
            .filter(|member| *member != self.me)
            .collect()
    }

    /// Whether this damage can be repaired while the replica keeps its role.
    pub(crate) fn can_repair(&self, damage: &Damage) -> bool {
        let may_repair = match self.role {
            Role::Leader(_) | Role::Follower(_) => !self.repair_sources().is_empty(),
            // The repair starts once the replica has a role.
            Role::Idle => true,
            Role::Failed(_) | Role::Damaged => false,
        };
        may_repair && damage.segment.is_some()
    }

    /// Schedules a repair because a batch of this log cannot be read from disk.
    pub(crate) fn on_unreadable(
        &mut self,
        cx: &Context<'_>,
        damage: Damage,
        out: &mut Vec<Action<D>>,
    ) {
        if !self.can_repair(&damage) {
            return self.on_unrepairable(cx, damage, out);
        }

        let was_found_intact = |segment: &IntactSegment| {
            Some(segment.base) == damage.segment && cx.now < segment.ignored_until
        };
        if self.repair.is_none()
            && self.disk_backoff.is_over(cx.now)
            && !self.intact_segment.as_ref().is_some_and(was_found_intact)
        {
            warn!(
                partition = self.log.name(),
                why = damage.why,
                "a segment is damaged"
            );
            self.repair = Some(PendingRepair {
                damage,
                since: cx.now,
                is_running: false,
            });
        }
    }

    /// Starts a repair as soon as the whole segment is committed: only then do other replicas have the same records.
    pub(crate) fn repair_if_possible(&mut self, cx: &Context<'_>, out: &mut Vec<Action<D>>) {
        let repair = self.repair.as_mut().filter(|repair| !repair.is_running);
        let Some(repair) = repair else { return };
        let Some(segment) = repair.damage.segment else {
            return;
        };

        match self.role {
            Role::Leader(_) | Role::Follower(_) => {}
            Role::Idle => {
                repair.since = cx.now;
                return;
            }
            Role::Failed(_) | Role::Damaged => {
                self.damaged_from = Some(segment);
                self.repair = None;
                return;
            }
        }

        match self.log.repair_segment(segment) {
            Ok(Repair::Ready(ticket)) => {
                if let Some(repair) = &mut self.repair {
                    repair.is_running = true;
                }
                let sources = self.repair_sources();
                out.push(Action::Repair { ticket, sources });
            }
            Ok(Repair::Later) => {}
            Ok(Repair::Gone) => self.repair = None,
            Err(error) => self.on_disk_failure(cx, &error.to_string(), out),
        }
    }

    /// Whether a repair has waited too long to begin.
    pub(crate) fn has_repair_timed_out(&self, now: Duration) -> bool {
        self.repair_deadline().is_some_and(|at| at <= now)
    }

    /// When the replica stops waiting for a repair to begin. Without a role, it waits indefinitely.
    pub(crate) fn repair_deadline(&self) -> Option<Duration> {
        let repair = self.repair.as_ref()?;
        if repair.is_running || matches!(self.role, Role::Idle) {
            return None;
        }
        Some(repair.since + REPAIR_WAIT)
    }

    pub(crate) fn give_up_repair(&mut self, cx: &Context<'_>, out: &mut Vec<Action<D>>) {
        if self.has_repair_timed_out(cx.now)
            && let Some(repair) = self.repair.take()
        {
            self.on_unrepairable(cx, repair.damage, out);
        }
    }

    /// Handles the result of a repair.
    pub(crate) fn on_repaired(
        &mut self,
        cx: &Context<'_>,
        result: Result<Repaired, RepairError>,
        out: &mut Vec<Action<D>>,
    ) {
        let Some(repair) = self.repair.take() else {
            return;
        };

        let damage = repair.damage;
        match result {
            Ok(Repaired {
                lacks_space: true, ..
            }) => {
                warn!(
                    partition = self.log.name(),
                    "the disk is too full to repair a segment; retrying later"
                );
                self.disk_backoff.on_failure(cx.now);
            }
            // The repair found no damage, perhaps because the report predates the previous repair. If reads keep
            // failing anyway, another replica must lead.
            Ok(Repaired { copied, .. }) if copied.is_empty() => {
                let previous = self
                    .intact_segment
                    .filter(|segment| Some(segment.base) == damage.segment);
                let intact_repairs = previous.map_or(1, |segment| segment.intact_repairs + 1);
                self.intact_segment = damage.segment.map(|base| IntactSegment {
                    base,
                    intact_repairs,
                    ignored_until: cx.now + REPAIR_WAIT,
                });

                if intact_repairs > MAX_INTACT_REPAIRS {
                    self.intact_segment = None;
                    self.on_unrepairable(cx, damage, out);
                }
            }
            Ok(Repaired { path, copied, .. }) => {
                let why = damage.why;
                self.intact_segment = None;
                warn!(
                    partition = self.log.name(),
                    path,
                    ?copied,
                    why,
                    "a damaged segment was repaired"
                );
            }
            Err(error) => {
                error!(
                    partition = self.log.name(),
                    %error, "a damaged segment cannot be repaired"
                );
                self.on_unrepairable(cx, damage, out);
            }
        }
    }
}
