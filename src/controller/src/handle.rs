//! The handle through which the gRPC services reach this node's controller.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_liveness::{ConnectionId, Heartbeat, HeartbeatAnswer};
use quorate_macros::boxed;
use quorate_quorum::QuorumHandle;
use quorate_types::{NodeId, RaftIndex};
use tokio::sync::{mpsc, oneshot};

use crate::agreement::Difference;

/// The maximum number of messages that wait for the controller.
const CAPACITY: usize = 1_024;
/// The timeout for the quorum to confirm the leadership. That takes two round trips, and nodes may be far apart.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// This node is not the active controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this node is not the active controller")]
pub struct NotActive {
    /// The node that is probably the active controller, if known.
    pub leader: Option<NodeId>,
}

/// The controller's reply to a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HeartbeatReply {
    /// The part that `liveness` decides.
    pub answer: HeartbeatAnswer,
    /// The last log entry that the controller had applied. The reply renews the broker's session only once the broker has
    /// applied this entry too. A broker that lost its leaderships while it was frozen thus learns of that first (R6).
    pub applied: RaftIndex,
    /// Set if the broker's metadata image differs from the controller's, in which case the broker must stop.
    pub image_differs: Option<Difference>,
}

/// A message from a [`ControllerHandle`] to the controller's loop.
pub(crate) enum Message {
    Heartbeat {
        connection: ConnectionId,
        heartbeat: Heartbeat,
        hash: Option<u64>,
        reply_to: oneshot::Sender<HeartbeatReply>,
    },
    ConnectionEnded {
        connection: ConnectionId,
        reset: bool,
    },
}

/// Passes heartbeats to this node's controller. Cheap to clone.
#[derive(Clone)]
pub struct ControllerHandle {
    sender: mpsc::Sender<Message>,
    quorum: QuorumHandle,
    connections: Arc<AtomicU64>,
}

impl ControllerHandle {
    pub(crate) fn new(quorum: QuorumHandle) -> (Self, mpsc::Receiver<Message>) {
        let (sender, inbox) = mpsc::channel(CAPACITY);
        (
            Self {
                sender,
                quorum,
                connections: Arc::new(AtomicU64::new(1)),
            },
            inbox,
        )
    }

    /// Returns the id for a new connection that will carry heartbeats.
    pub fn open_session(&self) -> ConnectionId {
        ConnectionId(self.connections.fetch_add(1, Ordering::Relaxed))
    }

    /// Passes a heartbeat to the controller. `hash` is the rolling hash of the broker's image at `heartbeat.applied`.
    ///
    /// A reply proves that this node was the active controller after the heartbeat was sent. Returns `None` if the quorum
    /// does not confirm that, because a controller that was frozen must not tell its broker that all is well (R6). Also
    /// returns `None` while a proposal to fence the broker is pending (M16).
    ///
    /// # Errors
    /// [`NotActive`] if this node does not lead the quorum.
    #[boxed]
    pub async fn heartbeat(
        &self,
        connection: ConnectionId,
        heartbeat: Heartbeat,
        hash: Option<u64>,
    ) -> Result<Option<HeartbeatReply>, NotActive> {
        let (reply_to, reply) = oneshot::channel();
        let message = Message::Heartbeat {
            connection,
            heartbeat,
            hash,
            reply_to,
        };

        if self.sender.send(message).await.is_ok()
            && let Ok(reply) = reply.await
        {
            if reply.answer.must_withhold {
                return Ok(None);
            }
            let commit_index = self.quorum.confirm_leadership(CONFIRM_TIMEOUT).await;
            return Ok(commit_index.map(|commit_index| HeartbeatReply {
                applied: reply.applied.max(commit_index),
                ..reply
            }));
        }

        let leadership = *self.quorum.leadership().borrow();
        let leader = if leadership.is_self {
            None
        } else {
            leadership.leader
        };
        Err(NotActive { leader })
    }

    /// Reports that a connection has ended. `reset` is true if it broke instead of being closed cleanly.
    #[boxed]
    pub async fn session_ended(&self, connection: ConnectionId, reset: bool) {
        let message = Message::ConnectionEnded { connection, reset };
        let _ = self.sender.send(message).await;
    }
}
