//! What a replica does about a damaged segment: it copies what is missing from another in-sync replica, and keeps its
//! role meanwhile (R13).

use std::time::Duration;

use quorate_log::{Damage, Dir, Repair, Repaired};
use quorate_types::NodeId;
use tracing::{error, warn};

use crate::events::{Action, Context};
use crate::repair::{IntactSegment, PendingRepair};
use crate::replica::{Replica, Role};

/// How long a repair may wait for the damaged segment to be committed.
const PATIENCE: Duration = Duration::from_secs(10);

/// Repairs in a row that may find nothing wrong with a segment that is reported as damaged.
const MAX_INTACT: u32 = 3;

impl<D: Dir> Replica<D> {
    /// Whether a damaged segment is being repaired. Reads of it may succeed soon.
    pub fn is_repairing(&self) -> bool {
        self.repair.is_some()
    }

    /// The replicas that have what this one lacks, if it is committed.
    fn repair_sources(&self) -> Vec<NodeId> {
        let registrations = self.view.iter().map(|view| &view.registration);
        let members =
            registrations.flat_map(|registration| registration.isr.iter().chain(&registration.elr));
        members
            .copied()
            .filter(|member| *member != self.me)
            .collect()
    }

    /// Whether this damage can be repaired while the replica keeps its role.
    pub(crate) fn can_repair(&self, damage: &Damage) -> bool {
        let may_repair = match self.role {
            Role::Leader(_) | Role::Follower(_) => !self.repair_sources().is_empty(),
            // Later, when it has a role.
            Role::Idle => true,
            Role::Failed(_) | Role::Damaged => false,
        };
        may_repair && damage.segment.is_some()
    }

    /// A batch of this log cannot be read from disk.
    pub(crate) fn on_unreadable(
        &mut self,
        cx: &Context<'_>,
        damage: Damage,
        out: &mut Vec<Action<D>>,
    ) {
        if !self.can_repair(&damage) {
            return self.on_unrepairable(cx, damage, out);
        }
        let is_intact = |segment: &IntactSegment| {
            Some(segment.base) == damage.segment && cx.now < segment.until
        };
        if self.repair.is_none()
            && self.disk_backoff.is_over(cx.now)
            && !self.found_intact.as_ref().is_some_and(is_intact)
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
        let pending = self.repair.as_mut().filter(|repair| !repair.is_running);
        let Some(waiting) = pending else { return };
        let Some(segment) = waiting.damage.segment else {
            return;
        };
        match self.role {
            Role::Leader(_) | Role::Follower(_) => {}
            Role::Idle => {
                waiting.since = cx.now;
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
    pub(crate) fn has_hopeless_repair(&self, now: Duration) -> bool {
        self.repair_gives_up_at().is_some_and(|at| at <= now)
    }

    /// When the replica stops waiting to begin a repair. Without a role it waits for one.
    pub(crate) fn repair_gives_up_at(&self) -> Option<Duration> {
        let pending = self.repair.as_ref().filter(|repair| !repair.is_running);
        let waiting = pending.filter(|_| !matches!(self.role, Role::Idle));
        waiting.map(|repair| repair.since + PATIENCE)
    }

    pub(crate) fn give_up_repair(&mut self, cx: &Context<'_>, out: &mut Vec<Action<D>>) {
        if self.has_hopeless_repair(cx.now)
            && let Some(repair) = self.repair.take()
        {
            self.on_unrepairable(cx, repair.damage, out);
        }
    }

    /// A repair has ended.
    pub(crate) fn on_repaired(
        &mut self,
        cx: &Context<'_>,
        result: Result<Repaired, String>,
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
            // The report may be older than the last repair. But if reads fail all the same, others must lead.
            Ok(Repaired { copied, .. }) if copied.is_empty() => {
                let before = self
                    .found_intact
                    .filter(|segment| Some(segment.base) == damage.segment);
                let times = before.map_or(1, |segment| segment.times + 1);
                self.found_intact = damage.segment.map(|base| IntactSegment {
                    base,
                    times,
                    until: cx.now + PATIENCE,
                });
                if times > MAX_INTACT {
                    self.found_intact = None;
                    self.on_unrepairable(cx, damage, out);
                }
            }
            Ok(Repaired { path, copied, .. }) => {
                let why = damage.why;
                self.found_intact = None;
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
                    error, "a damaged segment cannot be repaired"
                );
                self.on_unrepairable(cx, damage, out);
            }
        }
    }
}
