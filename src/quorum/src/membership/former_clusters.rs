//! The running nodes' part in a recovery (OPS-31). A recovered cluster has a new id, and remembers its *former* ids.
//!
//! Voters that were believed lost may return together, and are then a majority of the former cluster. To keep them from
//! serving clients beside the recovered cluster, a node stops as soon as it learns that its cluster was recovered.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::{self, BoxStream};
use quorate_proto::internal as proto;
use quorate_types::ClusterId;
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::core::Core;
use crate::network::peers::{Peers, explain_recovery};
use crate::store::snapshots::StoredSnapshot;

/// The gRPC metadata key that marks a rejection because the caller's cluster was recovered.
const RECOVERED: &str = "quorate-recovered";
/// How often a node without a leader asks the other members whether the cluster was recovered.
const ASK_INTERVAL: Duration = Duration::from_secs(2);
const CHUNK_BYTES: usize = 256 << 10;

impl Peers {
    /// The clusters from which this node's cluster was recovered.
    pub(crate) fn former_clusters(&self) -> Vec<ClusterId> {
        let image = self.image();
        image
            .former_clusters()
            .iter()
            .map(|former| former.cluster_id)
            .collect()
    }

    /// The rejection that tells a caller of a former cluster to stop.
    pub(crate) fn recovered_status(&self, former: ClusterId, current: ClusterId) -> Status {
        let why = explain_recovery(former, current, &self.own_address());
        let mut status = Status::failed_precondition(why);
        let marker = MetadataValue::from_static("true");
        status.metadata_mut().insert(RECOVERED, marker);
        status
    }
}

/// Whether a call was rejected because the caller's cluster was recovered.
pub(crate) fn is_recovered(status: &Status) -> bool {
    status.metadata().contains_key(RECOVERED)
}

/// Stops this node once any call has revealed that its cluster was recovered.
pub(crate) async fn stop_when_recovered(core: Arc<Core>) {
    // A voter without a leader calls only the other voters, but the recovered nodes may all have been observers.
    let ask_members = async {
        loop {
            tokio::time::sleep(ASK_INTERVAL).await;
            if core.outage.lock().is_none() {
                continue;
            }

            let membership = core.metrics().membership_config;
            let others = membership.nodes().filter(|(id, _)| **id != core.me());
            let calls: Vec<_> = others
                .map(|(id, peer)| core.peers.identify(id.node, &peer.address))
                .collect();
            join_all(calls).await;
        }
    };

    let mut recovered = core.peers.recovered.subscribe();
    tokio::select! {
        () = core.cancel.cancelled() => {}
        () = ask_members => {}
        Ok(why) = recovered.wait_for(Option::is_some) => core.fail(why.clone().unwrap_or_default()),
    }
}

/// Streams this node's newest snapshot to `quorate recover --join`.
pub(crate) async fn send_snapshot(
    core: &Core,
) -> Result<BoxStream<'static, Result<proto::FetchSnapshotReply, Status>>, Status> {
    let result = core.raft.get_snapshot().await;
    let snapshot = result.map_err(|error| Status::unavailable(error.to_string()))?;
    let snapshot = snapshot.ok_or_else(|| Status::not_found("this node has no snapshot"))?;

    let snapshot = StoredSnapshot {
        meta: snapshot.meta,
        image: snapshot.snapshot,
    };
    let mut file = Vec::new();
    snapshot.write(&mut file)?;

    let chunks = stream::unfold(Bytes::from(file), |mut rest| async move {
        let data = rest.split_to(rest.len().min(CHUNK_BYTES));
        (!data.is_empty()).then_some((Ok(proto::FetchSnapshotReply { data }), rest))
    });
    Ok(chunks.boxed())
}
