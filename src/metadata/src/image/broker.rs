//! A broker's registration in the image.

mod settings;

use std::collections::BTreeMap;

use quorate_types::{
    BootId, BrokerEpoch, DirectoryId, Endpoint, Incarnation, LoopCount, NodeId, RaftIndex,
};
use serde::{Deserialize, Serialize};

/// Whether a broker may take on roles: leading partitions, being in an ISR, and coordinating groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BrokerState {
    /// The broker has no roles, because it has just registered or the controller has fenced it.
    Fenced,
    /// The broker may take on any role.
    Active,
    /// The broker is in a controlled shutdown, and its roles are moved to other brokers.
    ShuttingDown,
}

/// How much space is left for records on a broker's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskState {
    /// There is enough free space.
    #[default]
    HasSpace,
    /// The free space is below the reserve (R19).
    Low,
    /// The broker rejects new records. Other replicas take over as leaders where possible.
    Full,
}

impl DiskState {
    fn has_space(&self) -> bool {
        *self == Self::HasSpace
    }
}

/// Whether an operator wants a broker to keep its replicas (OPS-12).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BrokerMark {
    /// The broker hosts its share of the replicas.
    #[default]
    Unmarked,
    /// The broker's replicas are moved to other brokers.
    Draining,
    /// The broker is drained, and is removed from the cluster once it has no replicas (OPS-43).
    Leaving,
}

impl BrokerMark {
    /// Whether replicas may be placed on the broker.
    pub fn stays(&self) -> bool {
        *self == Self::Unmarked
    }
}

/// A registered broker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Broker {
    /// The node ID.
    pub node: NodeId,
    /// The data directory.
    pub directory: DirectoryId,
    /// The process that registered.
    pub incarnation: Incarnation,
    /// The boot ID of the broker's machine. If it changes, the page cache was lost (R9).
    pub boot: BootId,
    /// The log index of the registration.
    pub epoch: BrokerEpoch,
    /// Whether the broker may take on roles.
    pub state: BrokerState,
    /// Whether the process has registered and is expected to be unfenced soon. Cleared when the broker is unfenced or
    /// fenced.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub starting: bool,
    /// The highest index of the metadata log that the broker's directory is known to have seen. A directory that
    /// reports a lower one is an older copy, such as a restored backup (R9).
    pub seen_index: RaftIndex,
    /// The address for clients.
    pub client: Endpoint,
    /// The address for other nodes.
    pub internal: Endpoint,
    /// The rack, if configured.
    pub rack: Option<String>,
    /// The lowest feature level that its binary supports.
    pub min_level: u32,
    /// The highest feature level that its binary supports.
    pub max_level: u32,
    /// The addresses for Kafka clients, by listener name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub listeners: BTreeMap<String, Endpoint>,
    /// The defaults for topics in the node's configuration file (M35).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub topic_defaults: BTreeMap<String, String>,
    /// The node's values of the settings that must be the same on all nodes (M35).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub shared_settings: BTreeMap<String, String>,
    /// The disk state that the broker last reported.
    #[serde(default, skip_serializing_if = "DiskState::has_space")]
    pub disk: DiskState,
    /// Whether the broker is being drained or removed. The mark survives restarts.
    #[serde(default, skip_serializing_if = "BrokerMark::stays")]
    pub mark: BrokerMark,
    /// The number of logs that were in the broker's `logs/recovered/` when it started (OPS-34).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub recovered_logs: u64,
    /// The number of the process's replica loops (R24).
    #[serde(default, skip_serializing_if = "LoopCount::is_one")]
    pub replica_loops: LoopCount,
}

pub(crate) fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Broker {
    /// Whether a process has ever registered as this node. A restore adds nodes that have not started yet, and their
    /// addresses and directories are placeholders (TS-28).
    pub fn has_registered(&self) -> bool {
        self.epoch != BrokerEpoch::ZERO
    }

    /// Whether other replicas are preferred as leaders, because the broker's disk is full or it is being drained.
    pub fn avoids_leading(&self) -> bool {
        self.disk == DiskState::Full || !self.mark.stays()
    }

    /// Whether the broker is active and is not being drained.
    pub fn takes_replicas(&self) -> bool {
        self.state == BrokerState::Active && self.mark.stays()
    }

    /// Whether the broker is fenced and not about to come back.
    pub fn is_gone(&self) -> bool {
        self.state == BrokerState::Fenced && !self.starting
    }
}
