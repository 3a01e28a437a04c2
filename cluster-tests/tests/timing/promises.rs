//! The times and sizes that README.md promises. Change both together.
//!
//! "Typically" and "about" mean the median of a test's samples. `size::restart_size` and `store::new_node` take only one
//! sample, because each needs large logs. A time may be [`TIME_TOLERANCE`] times the README's figure, and memory
//! [`MEMORY_TOLERANCE`] times. The quick tier uses a debug build, so it asserts none of them.
//!
//! "Writes never wait for the store" needs no figure: `store::outage` writes while the store is disconnected.

use std::time::Duration;

use cluster_tests::Tier;

/// The speed of a shared or virtual machine can vary this much from one hour to the next (`deploy/manual/performance.md`).
const TIME_TOLERANCE: u32 = 2;
/// Memory does not depend on the machine's speed, but on its number of cores and on the size of its pages.
const MEMORY_TOLERANCE: f64 = 1.25;

/// "Partitions typically accept writes again 40 to 220 ms after a process crashes". The lower figure is for a cluster with
/// few partitions whose active controller survives. See `produce_gaps`.
pub const SHORTEST_CRASH_GAP: Duration = Duration::from_millis(40);
/// The upper figure of the same range, for up to 10,000 partitions and any node.
pub const LONGEST_CRASH_GAP: Duration = Duration::from_millis(220);
/// "... and 0.6 s after a machine becomes unreachable". See `vanished`.
pub const UNREACHABLE_GAP: Duration = Duration::from_millis(600);
/// "With their default settings, Kafka clients can take about 1 s" after a crash. See `vanished`.
pub const KAFKA_CRASH_GAP: Duration = Duration::from_secs(1);
/// "A node starts in about a second". See `size::start` and `size::restart_size`.
pub const START_TIME: Duration = Duration::from_secs(1);
/// "... and uses about 75 MiB of memory when idle". See `size::idle`.
const IDLE_MEBIBYTES: f64 = 75.0;
/// With tiered storage, a new node "takes its share of the load within seconds", which is read as ten. See
/// `store::new_node`.
pub const NEW_NODE_TIME: Duration = Duration::from_secs(10);

/// Asserts that a median or a single sample keeps one of the promises above.
#[track_caller]
pub fn assert_time(what: &str, median: Duration, promise: Duration) {
    let limit = promise * TIME_TOLERANCE;
    assert!(
        Tier::current() == Tier::Quick || median <= limit,
        "{what}: {median:.0?}, but README.md promises {promise:?}, which allows {limit:?}"
    );
}

/// Asserts that the median memory of idle nodes keeps [`IDLE_MEBIBYTES`].
#[track_caller]
pub fn assert_idle_memory(mebibytes: f64) {
    let limit = IDLE_MEBIBYTES * MEMORY_TOLERANCE;
    assert!(
        Tier::current() == Tier::Quick || mebibytes <= limit,
        "an idle node uses {mebibytes:.0} MiB, but README.md promises {IDLE_MEBIBYTES} MiB, which allows {limit:.0} MiB"
    );
}
