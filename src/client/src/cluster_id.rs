//! Binds a client to one cluster (M3). Once it knows the cluster's ID, its calls name that ID, and the nodes of other
//! clusters refuse them.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_net::{Connector, ExpectedCluster, Transport};
use quorate_types::{ClusterId, Endpoint};
use tokio::time::{Instant, timeout_at};

use crate::error::ClientError;

/// The cluster that most bootstrap addresses lead to, or else the first one that responds.
#[derive(Debug, Default)]
pub(crate) struct BoundCluster {
    id: OnceLock<ClusterId>,
    /// Set while the bootstrap addresses lead to several clusters, none of which has most of them.
    is_ambiguous: AtomicBool,
}

impl BoundCluster {
    pub(crate) fn new(id: Option<ClusterId>) -> Self {
        Self {
            id: id.map(OnceLock::from).unwrap_or_default(),
            is_ambiguous: AtomicBool::new(false),
        }
    }
}

impl ExpectedCluster for BoundCluster {
    fn id(&self) -> Option<ClusterId> {
        self.id.get().copied()
    }

    fn on_response(&self, cluster: ClusterId) {
        if !self.is_ambiguous.load(Ordering::Relaxed) {
            self.id.get_or_init(|| cluster);
        }
    }
}

impl BoundCluster {
    /// If the client is not bound to a cluster yet, asks all bootstrap addresses for theirs, so that one wrong address
    /// cannot decide. This takes at most `limit`.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] if two clusters respond at equally many addresses.
    pub(crate) async fn choose(
        &self,
        bootstrap: &[Endpoint],
        transport: &Transport,
        limit: Duration,
    ) -> Result<(), ClientError> {
        if self.id().is_some() || bootstrap.len() == 1 {
            return Ok(());
        }

        let connector = &Connector::new(transport.clone(), limit);
        let mut responses: FuturesUnordered<_> = bootstrap
            .iter()
            .map(|address| async move { (address, connector.cluster_at(address).await) })
            .collect();

        let deadline = Instant::now() + limit;
        let mut addresses = BTreeMap::<ClusterId, Vec<&Endpoint>>::new();
        while let Ok(Some((address, cluster))) = timeout_at(deadline, responses.next()).await {
            let Some(cluster) = cluster else { continue };
            let agreeing = addresses.entry(cluster).or_default();
            agreeing.push(address);
            if agreeing.len() > bootstrap.len() / 2 {
                break;
            }
        }

        let mut clusters = Vec::from_iter(addresses);
        clusters.sort_by_key(|(_, addresses)| addresses.len());
        match &clusters[..] {
            [.., (one, at_one), (other, at_other)] if at_one.len() == at_other.len() => {
                self.is_ambiguous.store(true, Ordering::Relaxed);
                Err(ClientError::Unreachable(format!(
                    "one cluster, because {} belongs to cluster {one} and {} to cluster {other}",
                    at_one[0], at_other[0]
                )))
            }
            [.., (cluster, _)] => {
                self.id.get_or_init(|| *cluster);
                Ok(())
            }
            [] => Ok(()),
        }
    }
}
