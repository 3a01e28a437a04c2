//! A minimal broker for a voter: it registers, notes how far its directory has seen the metadata
//! log, and only then gets unfenced (R9).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_metadata::{Command, Outcome, RegisterBroker};
use quorate_types::{
    BrokerEpoch, DirectoryId, Endpoint, ErrorCode, Incarnation, NodeId, RaftIndex,
};
use tokio::time::sleep;

use crate::handle::QuorumHandle;

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A node in one of its lives.
#[derive(Debug, Clone)]
pub(crate) struct Member {
    pub(crate) node: NodeId,
    pub(crate) directory: DirectoryId,
    pub(crate) incarnation: Incarnation,
    pub(crate) endpoint: Endpoint,
    /// How far the directory had seen the metadata log when this life began.
    pub(crate) seen: Option<RaftIndex>,
}

pub(crate) fn registration(member: Member) -> RegisterBroker {
    RegisterBroker {
        seen_index: member.seen,
        ..RegisterBroker::new(
            member.node,
            member.directory,
            member.incarnation,
            member.endpoint,
        )
    }
}

/// Registers and unfences the broker. `seen` stands for the note in its directory.
pub(crate) async fn register(handle: QuorumHandle, member: Member, seen: Arc<AtomicU64>) {
    let node = member.node;
    let epoch = loop {
        let command = Command::RegisterBroker(registration(member.clone()));
        match propose_one(&handle, command).await {
            Some(Outcome::Registered { epoch }) => break epoch,
            Some(Outcome::Refused(why)) if why.code == ErrorCode::StaleBrokerEpoch => {
                return handle.mark_older_copy(why.message);
            }
            Some(Outcome::Refused(why)) if why.code == ErrorCode::DuplicateBrokerRegistration => {
                fence_former_disk(&handle, node).await;
            }
            _ => sleep(RETRY_INTERVAL).await,
        }
    };
    seen.store(epoch.get(), Ordering::Relaxed);
    handle.note_seen(RaftIndex::new(epoch.get()));
    while propose_one(&handle, Command::UnfenceBroker { node, epoch })
        .await
        .is_none()
    {
        sleep(RETRY_INTERVAL).await;
    }
}

async fn propose_one(handle: &QuorumHandle, command: Command) -> Option<Outcome> {
    let outcomes = handle.propose(vec![command], PROPOSE_TIMEOUT).await.ok()?;
    outcomes.into_iter().next()
}

async fn fence_former_disk(handle: &QuorumHandle, node: NodeId) {
    let registered = handle.image().broker(node).map(|broker| broker.epoch);
    let (epoch, cause) = (registered.unwrap_or(BrokerEpoch::new(0)), "gone".to_owned());
    // If this fails, the caller registers and fences again.
    let _outcome = propose_one(handle, Command::FenceBroker { node, epoch, cause }).await;
}
