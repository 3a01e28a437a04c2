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

/// Heartbeats and ended connections that may wait for the controller.
const CAPACITY: usize = 1_024;
/// How long the quorum may take to confirm the leadership: two round trips, and nodes may be far apart.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// This node is not the active controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this node is not the active controller")]
pub struct NotActive {
    /// The node that may be, if known.
    pub leader: Option<NodeId>,
}

/// The controller's reply to a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HeartbeatReply {
    /// The part that `liveness` decides.
    pub answer: HeartbeatAnswer,
    /// Last entry that the controller had applied. The reply counts as contact only once the broker has
    /// applied it, too: a broker that was frozen may have been replaced meanwhile, and then sees it (R6).
    pub applied: RaftIndex,
    /// Set if the broker's metadata image differs from the controller's: the broker must stop.
    pub image_differs: Option<Difference>,
}

pub(crate) enum Mail {
    Heartbeat {
        connection: ConnectionId,
        beat: Heartbeat,
        hash: Option<u64>,
        answer: oneshot::Sender<HeartbeatReply>,
    },
    ConnectionEnded {
        connection: ConnectionId,
        reset: bool,
    },
}

/// Passes heartbeats to this node's controller. Cheap to clone.
#[derive(Clone)]
pub struct ControllerHandle {
    mail: mpsc::Sender<Mail>,
    quorum: QuorumHandle,
    connections: Arc<AtomicU64>,
}

impl ControllerHandle {
    pub(crate) fn new(quorum: QuorumHandle) -> (Self, mpsc::Receiver<Mail>) {
        let (mail, inbox) = mpsc::channel(CAPACITY);
        (
            Self {
                mail,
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

    /// Passes a heartbeat to the controller. `hash` is the rolling hash of the broker's image as of
    /// `beat.applied`. A reply proves that this node was the active controller after the heartbeat was sent.
    /// `None` if the quorum does not confirm that: a controller that was frozen must not tell its broker that
    /// all is well (R6). `None` also while the broker's fencing is undecided (M16).
    ///
    /// # Errors
    /// [`NotActive`] if this node does not lead the quorum.
    #[boxed]
    pub async fn heartbeat(
        &self,
        connection: ConnectionId,
        beat: Heartbeat,
        hash: Option<u64>,
    ) -> Result<Option<HeartbeatReply>, NotActive> {
        let (answer, answered) = oneshot::channel();
        let sent = self
            .mail
            .send(Mail::Heartbeat {
                connection,
                beat,
                hash,
                answer,
            })
            .await;
        if sent.is_ok()
            && let Ok(reply) = answered.await
        {
            if reply.answer.is_withheld {
                return Ok(None);
            }
            let confirmed = self.quorum.confirm_leadership(CONFIRM_TIMEOUT).await;
            return Ok(confirmed.map(|committed| HeartbeatReply {
                applied: reply.applied.max(committed),
                ..reply
            }));
        }
        let leadership = self.quorum.leadership();
        let known = leadership.borrow();
        Err(NotActive {
            leader: known.leader.filter(|_| !known.is_self),
        })
    }

    /// Reports that a connection has ended. `reset`: it broke, and was not closed in order.
    #[boxed]
    pub async fn session_ended(&self, connection: ConnectionId, reset: bool) {
        let mail = Mail::ConnectionEnded { connection, reset };
        let _stopped = self.mail.send(mail).await;
    }
}
