//! CPU time of this process and of the nodes, if they run on this machine.
//!
//! A node is identified as the `quorate` process that listens on the node's loopback address. A proxy in front of a
//! container is therefore not mistaken for the node. If any node is not found, or exits later, the CPU time of the nodes
//! is unknown. That is always the case on macOS.

use std::collections::BTreeSet;
use std::net::ToSocketAddrs;
use std::time::Duration;

use nix::sys::resource::{UsageWho, getrusage};
use quorate_types::Endpoint;

/// The name of a node's process.
const PROCESS_NAME: &str = "quorate";

/// The processes whose CPU time is measured.
#[derive(Debug, Clone, Default)]
pub(crate) struct Processes {
    nodes: Option<BTreeSet<u32>>,
}

/// CPU time used so far.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct CpuTime {
    own: Duration,
    nodes: Option<Duration>,
}

impl Processes {
    /// Finds the processes of the nodes at these addresses. Blocks for a few milliseconds.
    pub(crate) fn find(nodes: &[Endpoint]) -> Self {
        let pids: Option<BTreeSet<u32>> = nodes.iter().map(find_listener).collect();
        Self {
            nodes: pids.filter(|pids| !pids.is_empty() && pids.len() == nodes.len()),
        }
    }

    /// Returns the CPU time that the processes have used so far.
    pub(crate) fn cpu(&self) -> CpuTime {
        let nodes = self.nodes.as_ref();
        CpuTime {
            own: own_cpu_time().unwrap_or_default(),
            nodes: nodes.and_then(|pids| pids.iter().map(|pid| process_cpu_time(*pid)).sum()),
        }
    }
}

impl CpuTime {
    /// Returns the CPU seconds used since `before` by this process and by the nodes.
    pub(crate) fn since(&self, before: &Self) -> (f64, Option<f64>) {
        let seconds = |now: Duration, then| now.saturating_sub(then).as_secs_f64();
        let nodes = self.nodes.zip(before.nodes);
        (
            seconds(self.own, before.own),
            nodes.map(|(now, then)| seconds(now, then)),
        )
    }
}

fn own_cpu_time() -> Option<Duration> {
    let usage = getrusage(UsageWho::RUSAGE_SELF).ok()?;
    let duration = |time: nix::sys::time::TimeVal| {
        let seconds = u64::try_from(time.tv_sec()).ok()?;
        let micros = u64::try_from(time.tv_usec()).ok()?;
        Some(Duration::from_secs(seconds) + Duration::from_micros(micros))
    };
    Some(duration(usage.user_time())? + duration(usage.system_time())?)
}

fn process_cpu_time(pid: u32) -> Option<Duration> {
    quorate_os::process_usage(pid).map(|usage| usage.cpu_time)
}

fn find_listener(endpoint: &Endpoint) -> Option<u32> {
    let addresses = (endpoint.host.as_str(), endpoint.port).to_socket_addrs();
    let addresses: Vec<_> = addresses.ok()?.collect();
    if !addresses.iter().all(|address| address.ip().is_loopback()) {
        return None;
    }
    quorate_os::find_listener(PROCESS_NAME, &addresses)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cpu_time_of_this_process_rises_with_work() {
        let processes = Processes::default();
        let before = processes.cpu();
        let mut sum = 0_u64;
        while own_cpu_time().unwrap() < before.own + Duration::from_millis(20) {
            sum = std::hint::black_box(sum.wrapping_add(1));
        }
        let (own, nodes) = processes.cpu().since(&before);
        assert!(own >= 0.02, "{own}");
        assert_eq!(nodes, None);
    }

    #[test]
    fn a_node_on_another_machine_has_no_process() {
        let far = Endpoint {
            host: "192.0.2.1".into(),
            port: 1,
        };
        assert!(Processes::find(&[far]).nodes.is_none());
    }
}
