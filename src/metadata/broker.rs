//! A broker's registration in the image.

use std::collections::BTreeMap;

use quorate_types::{BootId, BrokerEpoch, DirectoryId, Endpoint, Incarnation, NodeId, RaftIndex};
use serde::{Deserialize, Serialize};

/// Whether a broker may have roles: lead, be in an ISR, coordinate groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BrokerState {
    /// It has no roles: it has just registered, or its session timed out.
    Fenced,
    /// It may have any role.
    Active,
    /// Its roles move to other brokers.
    ShuttingDown,
}

/// How much space records have left on a broker's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskState {
    /// Enough.
    #[default]
    HasSpace,
    /// Less than the reserve (R19).
    Low,
    /// None: the broker takes no records. Others lead if they can.
    Full,
}

impl DiskState {
    fn has_space(&self) -> bool {
        *self == Self::HasSpace
    }
}

/// What a person wants of a broker (OPS-12).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BrokerMark {
    /// It has its share of the replicas.
    #[default]
    Stays,
    /// Its replicas move to others.
    Drains,
    /// It drains, and is removed when it is empty (OPS-43).
    Leaves,
}

impl BrokerMark {
    /// Whether the broker may get replicas.
    pub fn stays(&self) -> bool {
        *self == Self::Stays
    }
}

/// A registered broker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Broker {
    /// The node id.
    pub node: NodeId,
    /// The data directory.
    pub directory: DirectoryId,
    /// The process that registered.
    pub incarnation: Incarnation,
    /// The boot of its machine. Another boot means that the page cache was lost (R9).
    pub boot: BootId,
    /// The log index of the registration.
    pub epoch: BrokerEpoch,
    /// Whether it may have roles.
    pub state: BrokerState,
    /// The process has registered and is expected to be unfenced soon. False once it was unfenced
    /// or fenced.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub starting: bool,
    /// How far its directory has seen this log, as far as is known. A directory that has seen less
    /// is an older copy (R9).
    pub seen: RaftIndex,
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
    /// The addresses for Kafka clients, by the names of the listeners.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub listeners: BTreeMap<String, Endpoint>,
    /// The state of its disk, as it has reported.
    #[serde(default, skip_serializing_if = "DiskState::has_space")]
    pub disk: DiskState,
    /// Its mark, which a restart keeps.
    #[serde(default, skip_serializing_if = "BrokerMark::stays")]
    pub mark: BrokerMark,
}

impl Broker {
    /// Whether others should lead if they can: the broker's disk is full, or it drains.
    pub fn avoids_leading(&self) -> bool {
        self.disk == DiskState::Full || !self.mark.stays()
    }

    /// Whether the broker is active and does not drain.
    pub fn takes_replicas(&self) -> bool {
        self.state == BrokerState::Active && self.mark.stays()
    }

    /// Whether the broker is fenced and not about to come back.
    pub fn is_gone(&self) -> bool {
        self.state == BrokerState::Fenced && !self.starting
    }
}
