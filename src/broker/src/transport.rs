//! The traits through which the broker uses the network. `quorate-rpc` implements them.

use std::ops::Range;
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::BoxStream;
use quorate_liveness::ClockReading;
use quorate_log::Copied;
use quorate_replication::{LeaderLink, ToFollower, ToLeader};
use quorate_types::{
    BrokerEpoch, ClusterTime, Endpoint, Incarnation, NodeId, Offset, RaftIndex, TopicPartition,
};
use tokio::sync::mpsc;

/// Why a stream to another node could not be opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{to}: {reason}")]
pub struct TransportError {
    /// The node that was called.
    pub to: NodeId,
    /// What failed.
    pub reason: String,
}

/// The follower's end of a replication stream. The stream ends when either half ends or is dropped.
pub struct LeaderStream {
    /// To the leader; bounded.
    pub outgoing: mpsc::Sender<ToLeader>,
    /// From the leader.
    pub incoming: BoxStream<'static, ToFollower>,
}

/// Opens replication streams to leaders.
#[async_trait]
pub trait ReplicationTransport: Send + Sync + 'static {
    /// Opens a stream to a leader. Before this returns, both ends have checked each other's node id and
    /// incarnation. Must end within a bounded time. The caller's runtime drives the stream (S25).
    ///
    /// # Errors
    /// [`TransportError`] if no node responds at `endpoint`, if a different node does, or if it refuses the stream.
    async fn open(
        &self,
        link: LeaderLink,
        endpoint: &Endpoint,
    ) -> Result<LeaderStream, TransportError>;

    /// Reads batches of a range from another replica for a repair ([`crate::Broker::copy_for_repair`]). Must end within a
    /// bounded time.
    ///
    /// # Errors
    /// [`TransportError`] if the node does not respond or cannot read the batches.
    async fn copy(
        &self,
        from: NodeId,
        endpoint: &Endpoint,
        partition: TopicPartition,
        range: Range<Offset>,
    ) -> Result<Copied, TransportError>;
}

/// A broker's heartbeat to the active controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// The sender.
    pub node: NodeId,
    /// The sender's process.
    pub incarnation: Incarnation,
    /// `None` until the registration is applied.
    pub broker_epoch: Option<BrokerEpoch>,
    /// Last entry of the metadata log that the sender has applied.
    pub applied: RaftIndex,
    /// Rolling hash of the sender's metadata image as of `applied`.
    pub image_hash: u64,
    /// The broker asks for a controlled shutdown.
    pub wants_shutdown: bool,
    /// That shutdown must not be delayed any longer (OPS-27).
    pub insists: bool,
    /// The logs are recovered, and the image has reached the broker epoch.
    pub ready: bool,
    /// A sequence number, which the reply echoes.
    pub number: u64,
    /// The number of partitions that the broker leads.
    pub led: u32,
    /// The time since the broker last made progress. A few milliseconds are normal.
    pub stalled_for: Duration,
    /// The sender's clocks.
    pub clock: ClockReading,
}

/// The controller's response to a heartbeat.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeartbeatReply {
    /// The number of that heartbeat.
    pub number: u64,
    /// The broker leads nothing any more, and the other brokers know: it may stop.
    pub may_stop: bool,
    /// If the heartbeat was refused: the node that may be the active controller.
    pub not_controller: Option<NodeId>,
    /// The reason if the heartbeat was refused.
    pub refused: Option<String>,
    /// The last entry that the controller had applied. The response renews the broker's session only once the broker has
    /// applied that entry too (R6).
    pub applied: RaftIndex,
    /// Set if the broker's metadata image differs from the controller's: the broker must stop.
    pub image_differs: Option<ImageDifference>,
    /// Why the broker stays fenced although it is ready.
    pub stays_fenced: Option<String>,
    /// Why the controller delays the broker's controlled shutdown (OPS-27).
    pub shutdown_delay: Option<String>,
    /// The time according to the brokers' wall clocks (R15).
    pub cluster_time: ClusterTime,
}

/// Two metadata images that should be equal and are not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageDifference {
    /// The entry of the metadata log as of which they were compared.
    pub index: RaftIndex,
    /// Rolling hash of the controller's image.
    pub controller: u64,
    /// Rolling hash of the broker's image.
    pub broker: u64,
}

/// A broker's session with the active controller. The session ends when either channel closes.
#[derive(Debug)]
pub struct ControllerSession {
    /// To the controller; bounded.
    pub outgoing: mpsc::Sender<Heartbeat>,
    /// From the controller; bounded.
    pub incoming: mpsc::Receiver<HeartbeatReply>,
}

/// Opens sessions with the controller.
#[async_trait]
pub trait ControllerLink: Send + Sync + 'static {
    /// Opens a session with `to`. Must end within a bounded time.
    ///
    /// # Errors
    /// [`TransportError`] if `to` cannot be reached.
    async fn open(
        &self,
        to: NodeId,
        endpoint: &Endpoint,
    ) -> Result<ControllerSession, TransportError>;
}
