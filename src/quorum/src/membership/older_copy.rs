//! Detects older copies of a data directory, such as a disk restored from a backup. Its vote and
//! its log are intact but outdated. A voter that used them could vote twice in one term, or help to
//! elect a leader that lacks committed entries.
//!
//! Each directory durably records how far it has seen the metadata log (its *seen index*), and the image stores the
//! last seen index that each one reported (R9). Both ends of every Raft RPC compare the two values, and reject an RPC
//! from or to an older copy before it reaches Raft. Once the other voters have a leader, the older copy joins under a
//! new directory id, like a new disk (M2). Until then it keeps its data, which may turn out to be the newest that is
//! left.
//!
//! If no reachable member remembers a higher seen index, for example because the copy is very recent, the copy is
//! detected only if it lacks an entry that the directory has acknowledged to the current leader.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_proto::internal as proto;
use quorate_types::DirectoryId;
use tonic::Status;

use crate::core::Core;
use crate::ids::RaftId;
use crate::membership::join;
use crate::network::peers::Peers;

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl Peers {
    /// A member's seen index according to this node's image, or 0 if its directory is not registered.
    fn known_seen(&self, member: RaftId) -> u64 {
        let image = self.image();
        let broker = image
            .broker(member.node)
            .filter(|broker| broker.directory == member.directory);
        broker.map_or(0, |broker| broker.seen_index.get())
    }

    /// Returns an explanation if `seen` is lower than the seen index that the member reported earlier.
    pub(crate) fn explain_if_older(&self, member: RaftId, seen: u64) -> Option<String> {
        let known_seen = self.known_seen(member);
        (seen < known_seen).then(|| explain_older_copy(seen, known_seen, self.me()))
    }

    /// Returns this node's seen index and the one that it remembers for `receiver`. Every RPC carries both.
    pub(crate) fn seen_indexes(&self, receiver: RaftId) -> (u64, u64) {
        let own_seen = self.age.seen.load(Ordering::Acquire);
        (own_seen, self.known_seen(receiver))
    }

    /// Rejects an RPC if this node or the sender runs on an older copy of its directory, or if the sender is no
    /// longer a member because its disk was replaced.
    pub(crate) fn refuse_older_copies(
        &self,
        sender: RaftId,
        is_member: impl FnOnce() -> bool,
        request: &proto::RaftRequest,
    ) -> Result<(), Status> {
        let own_seen = self.age.seen.load(Ordering::Acquire);
        if own_seen < request.receiver_seen {
            self.age
                .mark_older(explain_older_copy(own_seen, request.receiver_seen, sender));
        }
        self.age.check_not_older_copy()?;
        if let Some(why) = self.explain_if_older(sender, request.sender_seen) {
            return Err(Status::data_loss(why));
        }

        let image = self.image();
        let replacement = image
            .broker(sender.node)
            .filter(|broker| broker.directory != sender.directory);
        // The sender was replaced if another directory has registered for its node since the sender last saw the log. A
        // broker epoch is the log index of the registration. Seen index 0 is exempt, because such a directory is new,
        // and may be newer than this node's image.
        let is_replaced = |epoch| request.sender_seen > 0 && request.sender_seen < epoch;
        if replacement.is_some_and(|broker| is_replaced(broker.epoch.get())) && !is_member() {
            let why = "its data directory has been replaced by a different one";
            // Unlike an older copy, the directory has forgotten nothing, so this status makes it rejoin under its own id
            // (M1). Under a new id, the offline partitions that are waiting for it would not recognize it.
            return Err(Status::already_exists(why));
        }
        Ok(())
    }

    /// Rejects an append if this node lacks the entry at index `missing`, although it has acknowledged the sender's log
    /// up to `matched`. This detects a recent copy whose check-in did not reach the leader. The leader must not get the
    /// conflict as a response, because openraft cannot replicate to a member whose log has become shorter.
    pub(crate) fn refuse_lost_entry(
        &self,
        missing: u64,
        matched: Option<u64>,
    ) -> Result<(), Status> {
        if Some(missing) <= matched {
            self.age.mark_older(format!(
                "its data directory is an older copy of itself: it lacks entry {missing} of the metadata \
                 log, which it had acknowledged to the leader"
            ));
        }
        self.age.check_not_older_copy()
    }
}

fn explain_older_copy(seen_index: u64, known_seen: u64, witness: RaftId) -> String {
    format!(
        "its data directory is an older copy of itself: it has seen the metadata log up to entry \
         {seen_index}, but node {} knows that it had already seen entry {known_seen}",
        witness.node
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
    // This makes the node step down if it is the active controller.
    core.on_metrics(&core.metrics());

    let new = RaftId {
        node: core.config.node,
        directory: DirectoryId::from(uuid::Uuid::new_v4()),
    };
    while !(core.peers.admission.is_admitted() && join(core, new).await) {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    tracing::info!(%new, "joined as a new member, because the data directory is an older copy");
    core.new_directory_id.send_replace(Some(new.directory));
}
