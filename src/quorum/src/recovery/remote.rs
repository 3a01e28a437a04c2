//! The calls that a recovery makes to other nodes, with the stopped node's certificate.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use quorate_auth::Mode;
use quorate_metadata::{MAX_SNAPSHOT_BYTES, MetadataImage};
use quorate_net::tls::{NodeTls, TlsPolicy};
use quorate_net::{Conn, Connector, Reached};
use quorate_proto::internal as proto;
use quorate_proto::internal::raft_client::RaftClient;
use quorate_types::{ClusterId, Endpoint, NodeId};
use tonic::Status;

use crate::network::peers::{Client, Identity, within};
use crate::recovery::error::RecoverError;
use crate::store::snapshots::StoredSnapshot;

/// The timeout of a call, or of one message of a stream. It allows for a TLS handshake with a busy node.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The addresses at which the old cluster may be running, each with the voter that is expected there, if any.
pub(crate) type OldAddresses = BTreeMap<Endpoint, Option<NodeId>>;

/// A client for the internal port of other nodes.
pub(crate) struct Remote(Connector);

/// The most specific cause of a failed call. tonic's own message is often only "transport error".
fn cause_of(status: &Status) -> io::Error {
    let mut cause = status.message().to_owned();
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        cause = error.to_string();
        source = error.source();
    }
    io::Error::other(cause)
}

impl Remote {
    /// Loads the credentials in `tls_dir`, and applies the security policy of `image`.
    pub(crate) fn new(tls_dir: &Path, image: Option<&MetadataImage>) -> Result<Self, RecoverError> {
        let tls = NodeTls::new(tls_dir);
        tls.reload()
            .map_err(|error| RecoverError::Credentials(error.to_string()))?;
        if let Some(image) = image {
            let security = image.security();
            tls.set_policy(TlsPolicy {
                mode: Some(security.policy.mode),
                revoked: security.revoked.keys().cloned().collect(),
            });
        }

        if tls.mode() == Mode::On && !tls.has_certificate() {
            return Err(RecoverError::Credentials(format!(
                "security is on, but {} has no certificate",
                tls_dir.display()
            )));
        }
        Ok(Self(Connector::between_nodes(&tls)))
    }

    fn client(&self, address: &Endpoint) -> Result<Client, Status> {
        let channel = self.0.channel(address, None);
        let channel = channel.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(RaftClient::new(channel))
    }

    /// Asks the node at `address` for its identity. The request names no cluster, so it causes no conflict there.
    pub(crate) async fn identify(&self, address: &Endpoint) -> io::Result<Identity> {
        let call = async {
            let request = proto::IdentifyRequest::default();
            let reply = self.client(address)?.identify(request).await?;
            Identity::from_reply(reply.into_inner())
        };
        let result = within(CALL_TIMEOUT, call).await;
        result.map_err(|status| cause_of(&status))
    }

    /// Checks that no node of `old_clusters`, or of a recovery of them, is running at these addresses.
    pub(crate) async fn check_stopped(
        &self,
        old_clusters: &BTreeSet<ClusterId>,
        addresses: &OldAddresses,
    ) -> Result<(), RecoverError> {
        let calls = addresses.iter().map(|(address, voter)| async move {
            match (self.identify(address).await, *voter) {
                (Ok(identity), _) => Ok(Some((address, identity))),
                (Err(why), Some(node))
                    if Conn::probe(address, PROBE_TIMEOUT).await == Reached::Accepted =>
                {
                    let address = address.clone();
                    Err(RecoverError::UnknownProcess { node, address, why })
                }
                (Err(_), _) => Ok(None),
            }
        });

        let mut running = BTreeSet::new();
        for response in join_all(calls).await {
            let Some((address, identity)) = response? else {
                continue;
            };
            let node = identity.id.node;
            let is_old = |cluster: &ClusterId| old_clusters.contains(cluster);

            if identity.cluster.as_ref().is_some_and(is_old) {
                if identity.has_leader {
                    return Err(RecoverError::HasLeader(node));
                }
                running.insert(node);
            } else if identity.former_clusters.iter().any(is_old) {
                let address = address.clone();
                return Err(RecoverError::AlreadyRecovered { node, address });
            }
        }

        if running.is_empty() {
            Ok(())
        } else {
            Err(RecoverError::StillRunning(running.into_iter().collect()))
        }
    }

    /// Checks that none of these controllers belongs to a cluster, which the empty nodes of a restore would join instead.
    pub(crate) async fn check_unused(
        &self,
        controllers: &[(NodeId, Endpoint)],
    ) -> Result<(), RecoverError> {
        let identities = join_all(
            controllers
                .iter()
                .map(|(_, address)| self.identify(address)),
        )
        .await;
        for ((_, address), identity) in controllers.iter().zip(identities) {
            if let Some(cluster) = identity.ok().and_then(|identity| identity.cluster) {
                return Err(RecoverError::ControllerInUse(address.clone(), cluster));
            }
        }
        Ok(())
    }

    /// Fetches the newest snapshot of the node at `address`.
    pub(crate) async fn fetch_snapshot(&self, address: &Endpoint) -> io::Result<StoredSnapshot> {
        let download = async {
            let mut client = self.client(address)?;
            let call = client.fetch_snapshot(proto::FetchSnapshotRequest {});
            let mut chunks = within(CALL_TIMEOUT, call).await?.into_inner();

            let mut file = Vec::new();
            while let Some(chunk) = within(CALL_TIMEOUT, chunks.message()).await? {
                file.extend_from_slice(&chunk.data);
                if file.len() as u64 > MAX_SNAPSHOT_BYTES {
                    return Err(Status::out_of_range("the snapshot is too large"));
                }
            }
            Ok(file)
        };

        let file = download.await.map_err(|status| cause_of(&status))?;
        StoredSnapshot::parse(file)
    }
}
