//! The timeouts and limits of consumer groups, and the heartbeat responses that tell members about them.

use std::time::Duration;

use quorate_config::{GroupSettings, MemberTimeouts};
use quorate_metadata::{GroupClaim, Member, MemberProtocol, Tenant};
use quorate_types::GroupEpoch;

use crate::events::Answer;
use crate::members::GroupState;

/// Each heartbeat interval is divided into this many slots. Waiting heartbeats due in the same slot
/// are answered together, so that many idle members cause few wakeups.
const ANSWER_SLOTS: u32 = 32;

/// The heartbeat interval of Kafka's clients while partitions are moving. Their heartbeats do not wait for news (G3).
const RECONCILING_INTERVAL: Duration = Duration::from_millis(500);

/// Timeouts and limits of consumer groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupTiming {
    /// How often members should send heartbeats. A heartbeat waits at most this long for a new assignment.
    pub heartbeat_interval: Duration,
    /// The minimum, default and maximum session timeout. A member may request any value in that range.
    pub session: (Duration, Duration, Duration),
    /// How long the first members of a classic group wait for others to join. This corresponds to Kafka's
    /// `group.initial.rebalance.delay.ms`, which defaults to 3 s.
    pub first_join_delay: Duration,
    /// The maximum number of members in a group with server-side assignment.
    pub max_members: usize,
    /// The maximum number of members in a classic group.
    pub max_classic_members: usize,
    /// The maximum size in bytes of a classic group's members with their metadata. The same limit applies separately to
    /// their assignments. The members and the assignments are each stored in one entry of the metadata log (M23).
    pub max_classic_bytes: usize,
    /// The maximum number of groups in the cluster.
    pub max_groups: usize,
    /// The maximum bytes that a coordinator holds outside the image, for joining members and for members of classic groups.
    pub max_memory: u64,
    /// How long a group without members keeps its offsets. It may be deleted up to 20 minutes later than that, because
    /// the cluster's uptime is counted in steps of ten minutes (M26).
    pub offsets_retention: Duration,
    /// The time without contact to the controller after which a coordinator stops serving its groups, because it may
    /// have been replaced.
    pub controller_timeout: Duration,
}

/// The percentage of [`GroupTiming::max_groups`] from which operators are warned.
pub const MANY_GROUPS_PERCENT: usize = 80;

impl Default for GroupTiming {
    fn default() -> Self {
        let seconds = Duration::from_secs;
        Self {
            heartbeat_interval: seconds(5),
            session: (seconds(1), seconds(45), seconds(1_800)),
            first_join_delay: Duration::from_millis(500),
            max_members: 1_000,
            max_classic_members: 10_000,
            max_classic_bytes: 2 << 20,
            max_groups: 10_000,
            max_memory: 128 << 20,
            offsets_retention: seconds(7 * 24 * 3_600),
            controller_timeout: seconds(3),
        }
    }
}

impl GroupTiming {
    /// Returns the claim to attach to a command, which tells the quorum to charge a group to this user (`tenant`).
    pub fn claim_of(&self, tenant: &Tenant) -> GroupClaim {
        GroupClaim {
            tenant: tenant.clone(),
            max_groups: self.max_groups as u64,
        }
    }

    /// Converts a number of groups to a percentage of [`Self::max_groups`].
    pub fn groups_percent(&self, groups: usize) -> usize {
        groups * 100 / self.max_groups.max(1)
    }

    /// How long a replaced coordinator may still answer from an old image: `controller_timeout`
    /// after it last heard from the controller, plus a margin because the two clocks differ.
    pub(crate) fn takeover_grace(&self) -> Duration {
        self.controller_timeout + self.controller_timeout / 8
    }

    /// Returns when to answer a heartbeat if the assignment does not change: after `wait`, but after one heartbeat interval
    /// at the latest. A long wait is rounded down to the start of its slot (see [`ANSWER_SLOTS`]).
    pub(crate) fn answer_at(&self, now: Duration, wait: Duration) -> Duration {
        let delay = wait.min(self.heartbeat_interval);
        let until = now + delay;
        let slot = self.heartbeat_interval / ANSWER_SLOTS;
        if delay < slot * 8 || slot.is_zero() {
            return until;
        }

        let nanos_into_slot = u64::try_from(until.as_nanos() % slot.as_nanos()).unwrap_or(0);
        until - Duration::from_nanos(nanos_into_slot)
    }

    /// The session timeout of members that cannot choose their own: workers, and consumers that use Kafka's consumer
    /// protocol (G10).
    pub fn session_timeout_with(&self, timeouts: MemberTimeouts) -> Duration {
        let (_, default, _) = self.session;
        timeouts.session_timeout.unwrap_or(default)
    }

    /// The heartbeat interval of those members. It is at most half of their session timeout, so that one heartbeat may
    /// be late.
    pub fn heartbeat_interval_with(&self, timeouts: MemberTimeouts) -> Duration {
        let interval = timeouts.heartbeat_interval;
        let interval = interval.unwrap_or(self.heartbeat_interval);
        interval.min(self.session_timeout_with(timeouts) / 2)
    }

    /// The answer to a member's heartbeat.
    pub(crate) fn answer(
        &self,
        member: &Member,
        settings: &GroupSettings,
        state: GroupState,
    ) -> Answer {
        let session_timeout = session_timeout(member);
        let mut heartbeat_interval = self.heartbeat_interval;
        if member.profile.protocol == MemberProtocol::Consumer {
            // A new session timeout in the settings applies only once it is in the member's profile.
            let timeouts = settings.timeouts(member.profile.is_worker);
            heartbeat_interval = self.heartbeat_interval_with(timeouts);
            heartbeat_interval = heartbeat_interval.min(session_timeout / 2);
            if state == GroupState::Reconciling {
                heartbeat_interval = heartbeat_interval.min(RECONCILING_INTERVAL);
            }
        }

        Answer {
            epoch: member.epoch,
            assigned: member.assigned().collect(),
            heartbeat_interval,
            session_timeout,
        }
    }

    /// The answer to a member that has left.
    pub(crate) fn leave_answer(&self) -> Answer {
        Answer {
            epoch: GroupEpoch::ZERO,
            assigned: Vec::new(),
            heartbeat_interval: self.heartbeat_interval,
            session_timeout: Duration::ZERO,
        }
    }
}

pub(crate) fn session_timeout(member: &Member) -> Duration {
    Duration::from_millis(member.profile.session_timeout_ms.into())
}

/// Converts a timeout to the milliseconds that a profile stores.
pub(crate) fn milliseconds(timeout: Duration) -> u32 {
    u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX)
}
