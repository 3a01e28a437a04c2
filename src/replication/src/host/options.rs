//! The thresholds of a [`ReplicaHost`](crate::ReplicaHost). A server uses the defaults. The simulator lowers them, so that
//! a few partitions and a few seconds reach the same code as thousands of partitions do on a server.

use std::time::Duration;

/// The intervals and limits of a replica loop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostOptions {
    /// The shortest time between two checks of the replicas' deadlines.
    pub min_tick: Duration,
    /// The longest such time. It is short because heartbeats to the controller report how long ago the loop last ran.
    pub max_tick: Duration,
    /// If the loop has not run for this long, it is assumed to have been paused (R6). Longer than `max_tick`.
    pub min_pause: Duration,
    /// The initial delay before retrying a log that could not be opened.
    pub open_retry: Duration,
    /// How often the host reports the transactions whose markers are committed (TX-11).
    pub settlement_interval: Duration,
    /// It reports nothing while the image holds fewer aborted transactions than this.
    pub min_aborts_to_settle: usize,
    /// How events are deferred for idle replicas.
    pub deferral: DeferralOptions,
}

/// How a replica loop defers the events of idle replicas, so that busy ones fail over first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeferralOptions {
    /// A replica is idle if it has received no records for this long.
    pub idle_after: Duration,
    /// The number of idle replicas that receive a tick in one turn. At least 1. A host with no more replicas than this
    /// defers no ticks.
    pub ticks_per_turn: usize,
    /// The number of idle replicas that receive their views or stream changes in one turn. At least 1.
    pub replicas_per_turn: usize,
    /// The delay before idle replicas are notified of a broken stream, which leaves the CPU to the failover of busy ones.
    pub delay_after_close: Duration,
    /// The delay before idle replicas receive their new views if there are more than `many_views`. Otherwise, their
    /// subscriptions to the new leaders would delay the subscriptions of the busy replicas.
    pub delay_after_many_views: Duration,
    /// See `delay_after_many_views`.
    pub many_views: usize,
    /// Both delays grow by this much per replica, because each node needs about this long to apply a change to a partition.
    pub delay_per_replica: Duration,
    /// The limit of both delays. It must be far below the time after which a silent follower leaves the ISR (R6).
    pub max_delay: Duration,
}

impl Default for HostOptions {
    fn default() -> Self {
        Self {
            min_tick: Duration::from_millis(1),
            max_tick: Duration::from_millis(100),
            min_pause: Duration::from_millis(500),
            open_retry: Duration::from_secs(1),
            settlement_interval: Duration::from_secs(10),
            min_aborts_to_settle: 1_000,
            deferral: DeferralOptions {
                idle_after: Duration::from_secs(10),
                ticks_per_turn: 256,
                replicas_per_turn: 64,
                delay_after_close: Duration::from_millis(100),
                delay_after_many_views: Duration::from_millis(40),
                many_views: 256,
                delay_per_replica: Duration::from_micros(10),
                max_delay: Duration::from_millis(250),
            },
        }
    }
}
