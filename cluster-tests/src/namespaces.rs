//! A network namespace for each node, so that a test can pull a machine's cable. Needs root and `ip`.
//!
//! The nodes and the test hang on one bridge, which has a namespace of its own: the machine's firewall does not see
//! its traffic. Names and addresses come from the process id, so tests in several processes can run side by side.

use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{self, Command};

use quorate::NodePlan;
use quorate_types::{Endpoint, NodeId};
use tempfile::TempDir;

const NODES: u32 = 3;
/// The test's own number on the bridge.
const TEST: u32 = NODES + 1;
/// The number of the bridge's namespace.
const BRIDGE: u32 = 0;
/// 198.18.0.0/15 is reserved for benchmarks (RFC 2544). It has `SUBNETS` subnets of eight addresses.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
const SUBNETS: u32 = 1 << 14;

/// The namespaces of three nodes. They are removed when this is dropped.
pub struct Namespaces {
    directory: TempDir,
}

fn prefix() -> String {
    format!("quorate-{}-", process::id())
}

fn name(number: u32) -> String {
    format!("{}{number}", prefix())
}

/// The name of the link to the bridge, in a node's namespace and in the test's.
fn link() -> String {
    format!("quorate{}", process::id())
}

fn address(number: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + process::id() % SUBNETS * 8 + number)
}

/// Runs `ip` in the namespace with this number.
fn ip(number: u32, arguments: &str) -> io::Result<()> {
    let mut command = Command::new("ip");
    if number != TEST {
        command.args(["-netns", &name(number)]);
    }
    let output = command.args(arguments.split(' ')).output()?;
    if output.status.success() {
        return Ok(());
    }
    let why = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("ip {arguments}: {why}")))
}

/// Connects a node or the test to the bridge.
fn attach(number: u32) -> io::Result<()> {
    let (link, bridge) = (link(), name(BRIDGE));
    let mac = |machine: u32| format!("02:00:00:00:00:{machine:02x}");
    let ends = format!("{link} address {} type veth peer", mac(number));
    ip(
        number,
        &format!("link add {ends} port{number} netns {bridge}"),
    )?;
    ip(BRIDGE, &format!("link set port{number} master hub up"))?;
    ip(
        number,
        &format!("address add {}/29 dev {link}", address(number)),
    )?;
    ip(number, &format!("link set {link} up"))?;
    // Without fixed neighbors ARP would fail, and tell the sender that the machine is gone.
    for other in (1..=TEST).filter(|other| *other != number) {
        let neighbour = format!("{} lladdr {}", address(other), mac(other));
        ip(number, &format!("neighbour replace {neighbour} dev {link}"))?;
    }
    Ok(())
}

impl Namespaces {
    /// Creates the namespaces, and a [`launcher`](Self::launcher) for `binary`.
    ///
    /// # Errors
    /// If `ip` is missing or fails, as it does without root.
    pub fn create(binary: &Path) -> io::Result<Self> {
        let namespaces = Self {
            directory: TempDir::new()?,
        };
        for number in BRIDGE..=NODES {
            ip(TEST, &format!("netns add {}", name(number)))?;
            ip(number, "link set lo up")?;
        }
        ip(BRIDGE, "link add hub up type bridge")?;
        (1..=TEST).try_for_each(attach)?;
        let script = format!(
            "#!/bin/sh\n\
             for word; do [ \"$last\" = --node-id ] && node=$word; last=$word; done\n\
             exec ip netns exec {}$node '{}' \"$@\"\n",
            prefix(),
            binary.display()
        );
        fs::write(namespaces.launcher(), script)?;
        fs::set_permissions(namespaces.launcher(), fs::Permissions::from_mode(0o755))?;
        Ok(namespaces)
    }

    /// A program that runs the binary in the namespace of its `--node-id`, with the same process id.
    pub fn launcher(&self) -> PathBuf {
        self.directory.path().join("launcher")
    }

    /// The addresses of the nodes. Nothing else listens in their namespaces, so the ports are fixed.
    pub fn plans(&self) -> Vec<NodePlan> {
        let plan = |number| {
            let endpoint = |port| Endpoint {
                host: address(number).to_string(),
                port,
            };
            NodePlan {
                node: NodeId::new(number),
                client: endpoint(7070),
                advertised: endpoint(7070),
                internal: endpoint(7071),
                internal_advertised: endpoint(7071),
                kafka: Some(endpoint(9092)),
            }
        };
        (1..=NODES).map(plan).collect()
    }

    /// Silently drops all packets from and to a node, also those of clients.
    ///
    /// # Errors
    /// If `ip` fails.
    pub fn unplug(&self, node: NodeId) -> io::Result<()> {
        ip(BRIDGE, &format!("link set port{node} nomaster"))
    }

    /// Lets a node's packets pass again.
    ///
    /// # Errors
    /// If `ip` fails.
    pub fn plug_in(&self, node: NodeId) -> io::Result<()> {
        ip(BRIDGE, &format!("link set port{node} master hub"))
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        // If `create` failed, some of them do not exist.
        let _missing = ip(TEST, &format!("link delete {}", link()));
        for number in BRIDGE..=NODES {
            let _missing = ip(TEST, &format!("netns delete {}", name(number)));
        }
    }
}
