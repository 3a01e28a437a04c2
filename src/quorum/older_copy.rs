//! Detects older copies of a data directory, such as a disk restored from a backup. Its vote and
//! its log are intact but outdated. A voter that used them could vote twice in one term, or help to
//! elect a leader that lacks committed entries.
//!
//! Each directory durably notes how far it has seen the metadata log, and the image keeps the last
//! note of each (R9). Both ends of every Raft call compare the two. They refuse a call from or to
//! an older copy before Raft sees it. The older copy then joins under a new directory id, like a
//! new disk, once the other voters have a leader. Until then it keeps its data, which may turn out
//! to be the newest left.
//!
//! Not detected: a copy made after its directory's last note, and one that is newer than everything
//! seen by the members that it can reach.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_proto::internal as proto;
use quorate_types::DirectoryId;
use tonic::Status;

use crate::core::Core;
use crate::ids::RaftId;
use crate::membership::join;
use crate::peers::Peers;

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl Peers {
    /// How far a member's directory has seen the metadata log, according to this node's image.
    fn known_seen(&self, member: RaftId) -> u64 {
        let image = self.image();
        let broker = image
            .broker(member.node)
            .filter(|broker| broker.directory == member.directory);
        broker.map_or(0, |known| known.seen.get())
    }

    /// An explanation if a member's directory has seen less than it once had.
    pub(crate) fn explain_if_older(&self, member: RaftId, seen: u64) -> Option<String> {
        let known = self.known_seen(member);
        (seen < known).then(|| explain_older_copy(seen, known, self.me()))
    }

    /// `sender_seen` and `receiver_seen` of a call to `receiver`.
    pub(crate) fn seen_indexes(&self, receiver: RaftId) -> (u64, u64) {
        let mine = self.age.seen.load(Ordering::Acquire);
        (mine, self.known_seen(receiver))
    }

    /// Refuses a call if this node or the sender runs on an older copy of its directory, or if
    /// another disk has replaced the sender's, which is then no longer a member.
    pub(crate) fn refuse_older_copies(
        &self,
        sender: RaftId,
        is_member: impl FnOnce() -> bool,
        request: &proto::RaftRequest,
    ) -> Result<(), Status> {
        let mine = self.age.seen.load(Ordering::Acquire);
        if mine < request.receiver_seen {
            self.age
                .mark_older(explain_older_copy(mine, request.receiver_seen, sender));
        }
        self.age.refuse_older()?;
        if let Some(why) = self.explain_if_older(sender, request.sender_seen) {
            return Err(Status::data_loss(why));
        }
        let image = self.image();
        let other = image
            .broker(sender.node)
            .filter(|broker| broker.directory != sender.directory);
        let is_replaced = |epoch| request.sender_seen > 0 && request.sender_seen < epoch;
        // A disk that has seen nothing was not replaced: it may be newer than this node's image.
        if other.is_some_and(|broker| is_replaced(broker.epoch.get())) && !is_member() {
            let why = "its data directory has been replaced by a different one";
            // The directory has forgotten nothing, so it joins again under its own id (M1). Under a new one, the partitions
            // that wait for it would not recognize it.
            return Err(Status::already_exists(why));
        }
        Ok(())
    }
}

fn explain_older_copy(seen: u64, known: u64, by: RaftId) -> String {
    format!(
        "its data directory is an older copy of itself: it has seen the metadata log up to entry \
         {seen}, but node {} knows that it had already seen entry {known}",
        by.node
    )
}

/// Waits until this node's directory turns out to be an older copy, then joins as a new member.
/// Runs until that is done or the member is stopped.
pub(crate) async fn replace_older_copy(core: Arc<Core>) {
    let cancel = core.cancel.clone();
    cancel.run_until_cancelled(join_under_new_id(&core)).await;
}

async fn join_under_new_id(core: &Core) {
    let mut older = core.peers.age.older.subscribe();
    let why = match older.wait_for(Option::is_some).await {
        Ok(why) => why.clone().unwrap_or_default(),
        Err(_stopped) => return,
    };
    let outage = format!(
        "node {} does not vote: {why}. It will join as a new member once the other controllers have a leader. \
         Only if the newer directories are permanently lost, remove the file `seen-index` from this directory \
         and restart the node, which then votes with the data that it has. If a newer directory turns up \
         later, empty it before starting its node",
        core.config.node
    );
    *core.outage.lock() = Some(outage.into());
    // If this node is the active controller, it steps down.
    core.on_metrics(&core.metrics());

    let new = RaftId {
        node: core.config.node,
        directory: DirectoryId::from(uuid::Uuid::new_v4()),
    };
    while !(core.peers.standing.is_admitted() && join(core, new).await) {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    tracing::info!(%new, "joined as a new member, because the data directory is an older copy");
    core.new_directory_id.send_replace(Some(new.directory));
}
