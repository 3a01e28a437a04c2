//! The parameters of a run's groups: members, timeouts and faults.

use std::time::Duration;

use quorate_group::GroupTiming;
use quorate_types::Assignor;
use rand::RngExt;
use rand::rngs::StdRng;

use super::{KAFKA_GROUP, KafkaPlan};
use crate::environment::clock::ms;
use crate::plan::SESSION_TIMEOUT;

/// One run in `ONE_IN` has groups. These runs are divided in the same ratio into four kinds, which delete groups, have
/// a classic group, exceed the limit on groups, and have Kafka consumers.
const ONE_IN: u64 = 4;

#[derive(Debug, Clone)]
pub(crate) struct GroupPlan {
    pub(super) members: usize,
    pub(super) assignor: Assignor,
    /// The probability that a member is static.
    pub(super) static_rate: f64,
    pub(super) session_timeout: Duration,
    pub(super) rebalance_timeout: Duration,
    pub(super) is_classic: bool,
    /// Set if the group has Kafka consumers.
    pub(crate) kafka: Option<KafkaPlan>,
}

#[derive(Debug, Clone)]
pub(crate) struct GroupsPlan {
    pub(crate) groups: Vec<GroupPlan>,
    /// The number of additional groups without members, in which clients commit once. With them, there are more groups
    /// than [`GroupTiming::max_groups`].
    pub(super) short_lived_groups: usize,
    pub(super) timing: GroupTiming,
    /// The probabilities that a message to or from a member is lost, slow or duplicated.
    pub(super) loss_rate: f64,
    pub(super) slow_rate: f64,
    pub(super) duplicate_rate: f64,
    /// The probability that a member is slow to release a revoked partition.
    pub(super) slow_revocation_rate: f64,
    /// The probabilities, per turn, that a member leaves or changes its subscription.
    pub(super) leave_rate: f64,
    pub(super) resubscribe_rate: f64,
    /// Whether all members of a group may stop at once, after which an operator deletes the group.
    pub(super) has_deletions: bool,
    /// The longest gap between two faults of groups.
    pub(super) max_fault_gap: Duration,
    /// The largest drift of a member's clock, in parts per thousand.
    pub(super) drift: i64,
}

impl GroupsPlan {
    /// Whether the run of a seed has groups.
    pub(crate) fn has_groups(seed: u64) -> bool {
        seed % ONE_IN == 2
    }

    /// Whether the run of a seed has Kafka consumers: the fourth kind of runs with groups, and some that delete groups.
    pub(crate) fn has_kafka_consumers(seed: u64) -> bool {
        let number = seed / ONE_IN;
        Self::has_groups(seed) && (number % ONE_IN == 3 || number.is_multiple_of(ONE_IN * ONE_IN))
    }

    /// Whether a classic group's messages are often slow, so that a commit may arrive in a later generation.
    pub(crate) fn has_slow_classic_group(&self) -> bool {
        self.slow_rate > 0.1 && self.groups.iter().any(|group| group.is_classic)
    }

    /// Whether a group of gRPC members, some of them static, often exceeds its rebalance timeout.
    pub(crate) fn has_overdue_members(&self) -> bool {
        let group = &self.groups[0];
        self.slow_revocation_rate > 0.5
            && group.kafka.is_none()
            && group.static_rate > 0.0
            && group.rebalance_timeout < ms(100)
    }

    pub(super) fn draw(seed: u64, rng: &mut StdRng) -> Self {
        let count = if rng.random_bool(0.7) { 1 } else { 2 };
        let groups = (0..count).map(|_| GroupPlan {
            members: rng.random_range(2..=4),
            assignor: Assignor::ALL[rng.random_range(0..2)],
            static_rate: [0.0, 0.3, 1.0][rng.random_range(0..3)],
            session_timeout: ms(rng.random_range(60..200)),
            rebalance_timeout: ms(rng.random_range(20..200)),
            is_classic: false,
            kafka: None,
        });

        let mut groups: Vec<GroupPlan> = groups.collect();
        if seed / ONE_IN % ONE_IN == 1 {
            groups.push(GroupPlan {
                members: rng.random_range(2..=4),
                assignor: Assignor::Range,
                static_rate: [0.0, 0.3, 1.0][rng.random_range(0..3)],
                session_timeout: ms(rng.random_range(150..300)),
                rebalance_timeout: ms(rng.random_range(100..400)),
                is_classic: true,
                kafka: None,
            });
        }

        if Self::has_kafka_consumers(seed) {
            let assignor = if rng.random_bool(0.3) {
                Assignor::Range
            } else {
                Assignor::Uniform
            };
            groups[KAFKA_GROUP] = GroupPlan {
                members: rng.random_range(3..=5),
                assignor,
                static_rate: [0.0, 0.3, 1.0][rng.random_range(0..3)],
                session_timeout: ms(rng.random_range(150..300)),
                rebalance_timeout: ms(rng.random_range(100..400)),
                is_classic: false,
                kafka: Some(KafkaPlan::draw(assignor, rng)),
            };
        }

        let pick = |rng: &mut StdRng, choices: [f64; 3]| choices[rng.random_range(0..3)];
        let short_lived_groups = if seed / ONE_IN % ONE_IN == 2 { 4 } else { 0 };
        let timing = GroupTiming {
            max_groups: match short_lived_groups {
                0 => GroupTiming::default().max_groups,
                _ => groups.len() + 1,
            },
            heartbeat_interval: ms(rng.random_range(10..25)),
            controller_timeout: SESSION_TIMEOUT,
            first_join_delay: ms(20),
            ..GroupTiming::default()
        };
        Self {
            groups,
            short_lived_groups,
            timing,
            loss_rate: pick(rng, [0.0, 0.02, 0.15]),
            slow_rate: pick(rng, [0.0, 0.05, 0.3]),
            duplicate_rate: pick(rng, [0.0, 0.1, 0.3]),
            slow_revocation_rate: pick(rng, [0.1, 0.5, 0.9]),
            leave_rate: pick(rng, [0.0, 0.02, 0.06]),
            resubscribe_rate: pick(rng, [0.0, 0.03, 0.15]),
            max_fault_gap: ms([25, 60, 150][rng.random_range(0..3)]),
            drift: [0, 30, 60][rng.random_range(0..3)],
            has_deletions: (seed / ONE_IN).is_multiple_of(ONE_IN),
        }
    }
}
