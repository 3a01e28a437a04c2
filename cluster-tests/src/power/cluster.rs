//! Three nodes that lose power together, each with its own disk.

use std::collections::BTreeMap;
use std::fs;
use std::ops::{Deref, DerefMut};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate::NodePlan;
use quorate_types::NodeId;
use rand::RngExt;
use rand::rngs::StdRng;
use tempfile::TempDir;

use super::{LostWrites, PowerDisk};
use crate::harness::Cluster;

/// The writes that each node lost with its power.
pub type LostByNode = BTreeMap<NodeId, LostWrites>;

/// A cluster of three whose nodes can lose power; see [`super`].
pub struct PowerCluster {
    // Dropped before the disks: a disk in use cannot be unmounted.
    cluster: Option<Cluster>,
    disks: BTreeMap<NodeId, PowerDisk>,
    directory: PathBuf,
    machine: Machine,
}

/// Fakes the boot id that nodes read: they start in their own mount namespace, where another file covers
/// the kernel's `boot_id`.
pub struct Machine {
    directory: TempDir,
}

impl Machine {
    /// Creates a machine that runs `binary`. Call [`boot`](Self::boot) before its first node starts.
    pub fn new(binary: &Path) -> Self {
        let directory = TempDir::new().expect("a temporary directory can be made");
        let machine = Self { directory };
        let quoted = |path: &Path| format!("'{}'", path.display());
        let script = format!(
            "#!/bin/sh\nexec unshare --mount --propagation slave sh -c 'mount --bind \"$1\" \
             /proc/sys/kernel/random/boot_id && shift && exec \"$@\"' sh {} {} \"$@\"\n",
            quoted(&machine.boot_id()),
            quoted(binary)
        );
        fs::write(machine.node(), script).expect("a script can be written");
        fs::set_permissions(machine.node(), fs::Permissions::from_mode(0o755))
            .expect("a script can be made executable");
        machine
    }

    /// A script to start instead of the node's binary.
    pub fn node(&self) -> PathBuf {
        self.directory.path().join("node")
    }

    fn boot_id(&self) -> PathBuf {
        self.directory.path().join("boot_id")
    }

    /// Gives the machine a new boot id.
    pub fn boot(&self, random: &mut StdRng) {
        let digits: String = format!("{:032x}", random.random::<u128>());
        let id = [
            &digits[..8],
            &digits[8..12],
            &digits[12..16],
            &digits[16..20],
            &digits[20..],
        ];
        fs::write(self.boot_id(), id.join("-") + "\n").expect("a boot id can be written");
    }
}

impl PowerCluster {
    /// Starts three nodes of `binary`, each with its own empty disk.
    pub async fn start(binary: &Path, random: &mut StdRng) -> Self {
        let plans = NodePlan::on_free_ports(3).expect("loopback has free ports");
        Self::start_at(binary, &[], plans, random).await
    }

    /// Like [`start`](Self::start), for these three nodes and with flags of `quorate server`.
    pub async fn start_at(
        binary: &Path,
        flags: &[&str],
        plans: Vec<NodePlan>,
        random: &mut StdRng,
    ) -> Self {
        let machine = Machine::new(binary);
        machine.boot(random);
        let mut disks = BTreeMap::new();
        let cluster = Cluster::start_at_in(&machine.node(), flags, plans, |directory| {
            for node in (1..=3).map(NodeId::new) {
                let at = directory.join(format!("node-{node}"));
                fs::create_dir(&at).expect("a directory can be made");
                let disk = PowerDisk::mount(&at).expect("a mount takes root and /dev/fuse");
                disks.insert(node, disk);
            }
        })
        .await;
        Self {
            directory: cluster.processes.directory().to_owned(),
            cluster: Some(cluster),
            disks,
            machine,
        }
    }

    /// Sets how long a sync takes on all disks. A longer one leaves more unsynced data.
    pub fn set_sync_time(&self, sync: Duration) {
        for disk in self.disks.values() {
            disk.set_sync_time(sync);
        }
    }

    /// Makes all disks confirm syncs without doing them, until the next start.
    pub fn lie(&self) {
        self.disks.values().for_each(PowerDisk::lie);
    }

    /// Cuts the power of all nodes within microseconds. With `some`, a random part of the unsynced data
    /// stays.
    pub fn lose_power(&mut self, some: bool, random: &mut StdRng) -> LostByNode {
        for disk in self.disks.values() {
            disk.fail_power();
        }
        for node in self.processes.node_ids() {
            let process = self.processes.pid(node).expect("the node exists");
            let pid = process.and_then(|id| i32::try_from(id).ok());
            // The child was not reaped yet, so no other process has its pid.
            kill(Pid::from_raw(pid.expect("the node runs")), Signal::SIGKILL)
                .expect("a child can be killed");
        }
        for disk in self.disks.values() {
            disk.power_off();
        }
        for node in self.processes.node_ids() {
            self.processes.kill(node).expect("a child can be killed");
        }
        let disks = self.disks.iter_mut();
        disks
            .map(|(node, disk)| {
                let lost = disk.lose_power(some, random);
                (*node, lost.expect("nothing uses the disk"))
            })
            .collect()
    }

    /// Mounts what is left of the disks, without starting the nodes.
    pub fn mount_disks(&mut self) {
        for disk in self.disks.values_mut() {
            disk.power_on().expect("the disk can be mounted again");
        }
    }

    /// Boots every machine and starts its node on what is left of its disk.
    pub fn power_on(&mut self, random: &mut StdRng) {
        self.machine.boot(random);
        self.mount_disks();
        for node in self.processes.node_ids() {
            self.processes.start_node(node).expect("the node starts");
        }
    }
}

impl Deref for PowerCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        self.cluster
            .as_ref()
            .expect("taken only when it is dropped")
    }
}

impl DerefMut for PowerCluster {
    fn deref_mut(&mut self) -> &mut Cluster {
        self.cluster
            .as_mut()
            .expect("taken only when it is dropped")
    }
}

impl Drop for PowerCluster {
    fn drop(&mut self) {
        for disk in self.disks.values() {
            disk.power_off();
        }
        self.cluster = None;
        self.disks.clear();
        // The cluster could not remove its directory while disks were mounted in it.
        let _gone_already = fs::remove_dir_all(&self.directory);
    }
}
