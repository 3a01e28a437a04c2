//! Handles observers (non-voting members) that were removed from the cluster (OPS-43): the leader drops them from the
//! quorum, and their processes stop. The leader also drops the observers that stand for replaced disks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::{ChangeMembers, Instant as _};
use tonic::{Code, Status};

use crate::core::Core;
use crate::ids::{Metrics, RaftId};
use crate::network::peers::within;

/// A removed observer keeps receiving entries for this long, so that its own image shows the removal.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How often a member asks the voters whether it was removed while it was disconnected.
const ASK_INTERVAL: Duration = Duration::from_secs(10);
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// Rejects a call from a member whose broker was removed.
pub(crate) fn refuse_removed(core: &Core, member: RaftId) -> Result<(), Status> {
    let image = core.view.image();
    let broker = image.broker(member.node);
    let is_registered = broker.is_some_and(|broker| broker.directory == member.directory);
    if is_registered || image.removed_at(member.directory).is_none() {
        return Ok(());
    }

    Err(Status::not_found(format!(
        "node {} was removed from the cluster, and its data directory is no longer needed. To add the \
         node again, start it with an empty one",
        member.node
    )))
}

/// Finds out whether this node was removed, by sending a read request to each other voter in turn until the leader
/// responds. If a voter rejects the request because of a removal, returns that rejection. A node that considers itself
/// a voter asks too, because it may have lost its vote while it was down (OPS-22).
async fn ask_voters(core: &Core) -> Option<Status> {
    if core.leadership.borrow().is_self {
        return None;
    }

    let membership = core.metrics().membership_config;
    let voters: Vec<_> = membership
        .voter_ids()
        .filter(|id| *id != core.me())
        .collect();
    for voter in &voters {
        let address = core.peers.address_of(*voter, "");
        let mut client = core.peers.client(Some(voter.node), &address).ok()?;
        match within(ASK_TIMEOUT, client.read_index(core.read_index_request())).await {
            Ok(_) => return None,
            Err(status) if status.code() == Code::NotFound => return Some(status),
            Err(_) => {}
        }
    }
    None
}

/// Tells this node to stop when its own image or a voter says that it was removed.
pub(crate) async fn stop_when_removed(core: Arc<Core>) {
    let watch = async {
        loop {
            if let Err(status) = refuse_removed(&core, core.me()) {
                return status;
            }
            // Poll instead of checking every new image, because most entries only commit offsets.
            tokio::time::sleep(ASK_TIMEOUT).await;
        }
    };
    let ask = async {
        loop {
            if let Some(status) = ask_voters(&core).await {
                return status;
            }
            tokio::time::sleep(ASK_INTERVAL).await;
        }
    };

    let refusal = tokio::select! {
        () = core.cancel.cancelled() => return,
        status = watch => status,
        status = ask => status,
    };
    core.removal
        .send_replace(Some(refusal.message().to_owned()));
}

/// Whether an observer stands for a disk that its node no longer uses, which a change of voters can leave behind. A new
/// disk that has not registered yet differs from it only in that it responds.
fn is_replaced_disk(core: &Core, metrics: &Metrics, observer: RaftId) -> bool {
    let image = core.view.image();
    let broker = image.broker(observer.node);
    let responses = metrics.heartbeat.as_ref();
    let responded_at = responses.and_then(|times| *times.get(&observer)?);

    broker.is_some_and(|broker| broker.directory != observer.directory)
        && responded_at.is_none_or(|time| time.elapsed() >= GRACE_PERIOD)
}

/// The obsolete observers that the leader is about to drop, and when it first saw that set.
#[derive(Default)]
pub(crate) struct Removals(Option<(BTreeSet<RaftId>, Instant)>);

impl Removals {
    /// Drops removed observers and replaced disks from the quorum once [`GRACE_PERIOD`] has passed.
    pub(crate) async fn drop_observers(&mut self, core: &Core) {
        let metrics = core.metrics();
        let observers = metrics.membership_config.membership().non_write_voter_ids();
        let removed: BTreeSet<_> = observers
            .filter(|id| {
                refuse_removed(core, *id).is_err() || is_replaced_disk(core, &metrics, *id)
            })
            .collect();

        let previous = self.0.take().filter(|(members, _)| *members == removed);
        let since = previous.map_or_else(Instant::now, |(_, since)| since);
        if removed.is_empty() {
            return;
        }

        self.0 = Some((removed.clone(), since));
        if since.elapsed() >= GRACE_PERIOD
            && let Ok(_one_change) = core.membership_change.try_lock()
        {
            tracing::info!(?removed, "removing former nodes from the metadata quorum");
            let change = ChangeMembers::RemoveNodes(removed);
            // This may also finish an interrupted change of voters, whose old voters must stay (I55).
            let retain_as_observers = true;
            if let Err(error) = core
                .raft
                .change_membership(change, retain_as_observers)
                .await
            {
                tracing::warn!(%error, "removed nodes are still observers of the metadata quorum");
            }
        }
    }
}
