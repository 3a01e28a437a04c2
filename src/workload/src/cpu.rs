//! CPU time of this process and of the nodes, if they run on this machine.
//!
//! A node is identified as the `quorate` process that listens on the node's loopback address, using `/proc/net/tcp` and
//! `/proc/PID/fd`. A proxy in front of a container is therefore not mistaken for the node. If any node is not found, or
//! exits later, the CPU time of the nodes is unknown.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;

use nix::sys::resource::{UsageWho, getrusage};
use nix::unistd::{SysconfVar, sysconf};
use quorate_types::Endpoint;

/// The state of a listening socket in `/proc/net/tcp`.
const LISTENING: &str = "0A";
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

/// The process's name and its CPU time in ticks, from `/proc/PID/stat`.
fn parse_stat(text: &str) -> Option<(&str, u64)> {
    let (before, after) = text.rsplit_once(')')?;
    let (_, name) = before.split_once('(')?;
    let mut fields = after.split_ascii_whitespace();
    // utime and stime are fields 14 and 15 of the line, 12 and 13 after the name.
    let user: u64 = fields.nth(11)?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some((name, user + system))
}

fn process_cpu_time(pid: u32) -> Option<Duration> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, ticks) = parse_stat(&text)?;
    let ticks_per_second = u64::try_from(sysconf(SysconfVar::CLK_TCK).ok()??).ok()?;
    Some(Duration::from_micros(ticks * 1_000_000 / ticks_per_second))
}

fn find_listener(endpoint: &Endpoint) -> Option<u32> {
    let mut addresses = (endpoint.host.as_str(), endpoint.port)
        .to_socket_addrs()
        .ok()?;
    if !addresses.all(|address| address.ip().is_loopback()) {
        return None;
    }

    let mut inodes = BTreeSet::new();
    for table in ["/proc/net/tcp", "/proc/net/tcp6"] {
        let text = fs::read_to_string(table).unwrap_or_default();
        inodes.extend(listening_sockets(&text, endpoint));
    }
    let links: BTreeSet<String> = inodes
        .iter()
        .map(|inode| format!("socket:[{inode}]"))
        .collect();

    fs::read_dir("/proc").ok()?.flatten().find_map(|entry| {
        let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
        let text = fs::read_to_string(entry.path().join("stat")).ok()?;
        let is_node = parse_stat(&text)?.0.starts_with(PROCESS_NAME);
        (is_node && has_open_socket(&entry.path().join("fd"), &links)).then_some(pid)
    })
}

fn has_open_socket(directory: &Path, links: &BTreeSet<String>) -> bool {
    let Ok(fds) = fs::read_dir(directory) else {
        return false;
    };
    fds.flatten()
        .filter_map(|fd| fs::read_link(fd.path()).ok())
        .any(|link| link.to_str().is_some_and(|text| links.contains(text)))
}

/// The inodes of sockets that listen on an endpoint's port, at its address or at all addresses.
fn listening_sockets(table: &str, endpoint: &Endpoint) -> Vec<String> {
    let port = format!("{:04X}", endpoint.port);
    // The kernel prints addresses in the machine's byte order.
    let address = match endpoint.host.parse() {
        Ok(IpAddr::V4(ip)) => Some(format!("{:08X}", u32::from_ne_bytes(ip.octets()))),
        _ => None,
    };

    let matches = |local: &str| {
        local.split_once(':').is_some_and(|(host, number)| {
            let is_wildcard = host.bytes().all(|byte| byte == b'0');
            let is_same_host = address.as_deref().is_none_or(|address| address == host);
            number == port && (is_wildcard || is_same_host)
        })
    };

    let lines = table.lines().skip(1);
    lines
        .filter_map(|line| {
            let fields: Vec<&str> = line.split_ascii_whitespace().collect();
            let local = fields.get(1)?;
            let state = fields.get(3)?;
            let inode = fields.get(9)?;
            (*state == LISTENING && matches(local)).then(|| (*inode).to_owned())
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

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
    fn a_process_name_with_spaces_and_brackets_does_not_shift_the_fields() {
        let line = "42 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 300 45 0 0 20";
        assert_eq!(parse_stat(line), Some(("a) b (c", 345)));
    }

    #[test]
    fn a_listening_socket_is_found_but_another_program_is_no_node() {
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = Endpoint {
            host: "127.0.0.1".into(),
            port: socket.local_addr().unwrap().port(),
        };
        let table = fs::read_to_string("/proc/net/tcp").unwrap();
        assert_eq!(listening_sockets(&table, &endpoint).len(), 1);
        let elsewhere = Endpoint {
            host: "127.0.0.2".into(),
            ..endpoint.clone()
        };
        assert!(listening_sockets(&table, &elsewhere).is_empty());
        assert!(process_cpu_time(std::process::id()).is_some());
        let far = Endpoint {
            host: "192.0.2.1".into(),
            port: 1,
        };
        assert!(Processes::find(&[far]).nodes.is_none());
    }
}
