//! The active controller's duties in the object store: the marker (TS-2), the objects of deleted topics (TS-24) and the
//! backups of the metadata (TS-26).
//!
//! They run on a task of their own and do not wait for each other, so a slow store never delays a failover. Each step
//! follows from the image, so a new controller continues where the previous one has stopped.

pub(crate) mod backups;
mod duty;
mod marker;
mod purge;
#[cfg(test)]
mod tests;

use quorate_macros::boxed;
use quorate_quorum::QuorumHandle;
use quorate_store::Store;
use quorate_types::Term;

use crate::store::duty::DutyContext;
use crate::terms::run_in_next_term;

/// Performs the duties whenever this node leads the quorum. Never returns.
#[boxed]
pub async fn run_store_duties(quorum: QuorumHandle, store: Store) {
    loop {
        run_in_next_term(&quorum, |term| run_in_term(&quorum, &store, term)).await;
    }
}

async fn run_in_term(quorum: &QuorumHandle, store: &Store, term: Term) {
    let mut images = quorum.images();
    let cluster_id = images
        .wait_for(|image| image.cluster_id().is_some())
        .await
        .map(|image| image.cluster_id());
    let Ok(Some(cluster_id)) = cluster_id else {
        return std::future::pending().await;
    };

    let context = DutyContext {
        quorum,
        store,
        term,
        cluster_id,
    };
    tokio::join!(
        marker::run(context),
        backups::run(context),
        purge::run(context)
    );
}
