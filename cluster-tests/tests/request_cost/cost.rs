//! Measures the peak memory and the CPU time of this process, and compares them with the bounds for a request.
//!
//! A request may have only one item for every few bytes (SEC-34), so the bounds are proportional to its size.

use std::fmt;
use std::time::Duration;

use cluster_tests::record_figure;
use nix::time::{ClockId, clock_gettime};
use peak_alloc::PeakAlloc;

use crate::schema::Caller;

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

/// Memory for buffers, for the items that are worked on at a time, and for the data that a request can name.
const BASE_MEMORY: usize = 2 << 20;
/// A value that goes into the metadata is copied and encoded several times.
const MEMORY_PER_BYTE: usize = 24;
/// An item of a list becomes a structure in the request, a result, and a structure in the response.
const MEMORY_PER_ITEM: usize = 576;
/// Calls whose items take more: a batch that waits for its leader, and the settings of a new topic in the response.
const LARGER_ITEMS: [(&str, usize); 3] = [
    ("Produce", 3_072),
    ("quorate.v1.Transactions/ProduceTransaction", 1_024),
    ("CreateTopics", 1_024),
];

/// CPU times in a release build. They are there to find work that is quadratic in the length of a list.
const BASE_CPU: Duration = Duration::from_millis(50);
const CPU_PER_BYTE: Duration = Duration::from_nanos(100);
const CPU_PER_ITEM: Duration = Duration::from_micros(25);
const CPU_PER_ROUND_TRIP: Duration = Duration::from_micros(250);
const SLOWDOWN: u32 = if cfg!(debug_assertions) { 10 } else { 1 };

/// Calls that wait for the quorum, a coordinator or a leader once for each item.
const ROUND_TRIP_CALLS: [&str; 9] = [
    "AlterConfigs",
    "CreatePartitions",
    "DeleteGroups",
    "DescribeConfigs",
    "DescribeProducers",
    "DescribeTopicPartitions",
    "IncrementalAlterConfigs",
    "LeaveGroup",
    "quorate.v1.Transactions/ProduceTransaction",
];

/// In smaller requests, the fixed costs dominate the memory per byte.
const LARGE_REQUEST_BYTES: usize = 32_000;

/// A measurement in progress.
pub struct Meter {
    memory: usize,
    cpu: Duration,
}

pub struct Cost {
    pub label: String,
    call: String,
    caller: Caller,
    bytes: usize,
    items: usize,
    memory: usize,
    cpu: Duration,
}

pub fn has_round_trips(call: &str) -> bool {
    ROUND_TRIP_CALLS.contains(&call)
}

fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID);
    time.unwrap().into()
}

impl Meter {
    pub fn start() -> Self {
        ALLOCATOR.reset_peak_usage();
        Self {
            memory: ALLOCATOR.current_usage(),
            cpu: cpu_time(),
        }
    }

    pub fn stop(
        self,
        label: String,
        call: &str,
        caller: Caller,
        bytes: usize,
        items: usize,
    ) -> Cost {
        Cost {
            label,
            call: call.to_owned(),
            caller,
            bytes,
            items,
            memory: ALLOCATOR.peak_usage().saturating_sub(self.memory),
            cpu: cpu_time() - self.cpu,
        }
    }
}

impl Cost {
    /// The used fraction of the memory bound.
    fn memory_fraction(&self) -> f64 {
        let per_item = match LARGER_ITEMS.iter().find(|(call, _)| *call == self.call) {
            Some((_, bytes)) if self.caller == Caller::Tenant => *bytes,
            _ => MEMORY_PER_ITEM,
        };
        let bound = BASE_MEMORY + MEMORY_PER_BYTE * self.bytes + per_item * self.items;
        self.memory as f64 / bound as f64
    }

    /// The used fraction of the CPU bound.
    fn cpu_fraction(&self) -> f64 {
        let per_item = if self.caller == Caller::Tenant && has_round_trips(&self.call) {
            CPU_PER_ROUND_TRIP
        } else {
            CPU_PER_ITEM
        };
        let bound = BASE_CPU + CPU_PER_BYTE * self.bytes as u32 + per_item * self.items as u32;
        self.cpu.div_duration_f64(bound * SLOWDOWN)
    }

    fn memory_per_byte(&self) -> f64 {
        self.memory as f64 / self.bytes.max(LARGE_REQUEST_BYTES) as f64
    }

    pub fn is_within_bounds(&self) -> bool {
        self.memory_fraction() <= 1.0 && self.cpu_fraction() <= 1.0
    }
}

impl fmt::Display for Cost {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{} KiB ({:.2} of the bound) and {} µs ({:.2}) for {} bytes with {} items: {}",
            self.memory >> 10,
            self.memory_fraction(),
            self.cpu.as_micros(),
            self.cpu_fraction(),
            self.bytes,
            self.items,
            self.label,
        )
    }
}

/// Records the cost of the most expensive requests of each caller, and prints which they are.
pub fn record_worst(costs: &[Cost]) {
    let record = |what: &str, unit: &str, figure: fn(&Cost) -> f64| {
        for caller in Caller::ALL {
            let own = costs.iter().filter(|cost| cost.caller == caller);
            if let Some(worst) = own.max_by(|a, b| figure(a).total_cmp(&figure(b))) {
                record_figure(&format!("{what}, {caller:?}"), figure(worst), unit);
                println!("  {worst}");
            }
        }
    };
    record("most memory", "of the bound", Cost::memory_fraction);
    record("most CPU time", "of the bound", Cost::cpu_fraction);
    record("most memory per byte", "bytes", Cost::memory_per_byte);
}
