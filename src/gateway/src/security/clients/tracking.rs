//! Connects callers with their rows in the node's table of clients, and collects the tables of all nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use http::HeaderMap;
use http::header::{CONTENT_TYPE, USER_AGENT};
use parking_lot::Mutex;
use quorate_auth::{Login, LoginMethod, Operation, Principal, Resource};
use quorate_macros::boxed;
use quorate_net::Peer;
use quorate_types::RequestError;

use crate::caller::Caller;
use crate::gateway::Gateway;
use crate::security::clients::list::{ClientList, ClientQuery, MAX_LISTED_CLIENTS};
use crate::security::clients::table::PrincipalTotals;
use crate::security::clients::usage::{ClientCounters, Usage};

/// How long a list waits for another node.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// The client that sent the latest request on a connection. It has the connection until this is dropped.
struct ConnectedClient {
    principal: Principal,
    client_id: Arc<str>,
    counters: Arc<ClientCounters>,
}

impl Drop for ConnectedClient {
    fn drop(&mut self) {
        self.counters.disconnect();
    }
}

/// The clients of a node and of the cluster.
#[derive(Clone, Copy)]
pub struct Clients<'a> {
    gateway: &'a Gateway,
}

impl<'a> Clients<'a> {
    /// The clients of this gateway's node.
    pub fn new(gateway: &'a Gateway) -> Self {
        Self { gateway }
    }

    /// Returns the value for [`Caller::usage`]. The login must have been checked, because anybody can claim any name.
    /// `software` is any text that names the client's program.
    ///
    /// A connection remembers its client, so that only its first request needs the table.
    pub fn track(
        self,
        peer: &Peer,
        login: &Login,
        protocol: &'static str,
        software: &str,
    ) -> Usage {
        if peer.is_internal || login.method == LoginMethod::Node {
            return self.track_forwarded(login);
        }

        let mut slot = peer.attachment::<Mutex<Option<ConnectedClient>>>().lock();
        let is_same = slot.as_ref().is_some_and(|client| {
            client.principal == login.principal && client.client_id == login.client_id
        });
        if !is_same {
            let counters = self.gateway.access().clients.row(login, Instant::now());
            counters.connect(protocol, software);
            *slot = Some(ConnectedClient {
                principal: login.principal.clone(),
                client_id: Arc::clone(&login.client_id),
                counters,
            });
        }

        Usage {
            client: slot.as_ref().map(|client| Arc::clone(&client.counters)),
            is_forwarded: false,
        }
    }

    /// Like [`Self::track`], for a gRPC or HTTP request. It also counts the request.
    pub fn track_request(self, peer: &Peer, login: &Login, headers: &HeaderMap) -> Usage {
        let header = |name| {
            let value = headers.get(name).and_then(|value| value.to_str().ok());
            value.unwrap_or_default()
        };
        let protocol = if header(CONTENT_TYPE).starts_with("application/grpc") {
            "grpc"
        } else {
            "http"
        };

        let usage = self.track(peer, login, protocol, header(USER_AGENT));
        usage.count_requests(1);
        usage
    }

    /// Like [`Self::track`], for a client that is connected to another node. The nodes' own work is not counted.
    pub fn track_forwarded(self, login: &Login) -> Usage {
        if login.method == LoginMethod::Node {
            return Usage::default();
        }
        Usage {
            client: Some(self.gateway.access().clients.row(login, Instant::now())),
            is_forwarded: true,
        }
    }

    /// The counters of at most 1,001 principals on this node, for its metrics.
    pub fn principals(self) -> Vec<PrincipalTotals> {
        self.gateway.access().clients.principals()
    }

    /// Lists the clients of all nodes, or only those of this node if the caller's requests are not forwarded. It waits up
    /// to 2 s for the other nodes.
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED` without Describe on the cluster.
    #[boxed('a)]
    pub async fn list(
        self,
        caller: &Caller,
        query: &ClientQuery,
    ) -> Result<ClientList, RequestError> {
        caller
            .authorize(Operation::Describe, Resource::CLUSTER)
            .await?;
        let gateway = self.gateway;
        let table = &gateway.access().clients;
        if !caller.may_forward() {
            return Ok(table.list(query, Instant::now()));
        }

        // A client can be among the first of the cluster without being among the first of any node.
        let node_query = &ClientQuery {
            limit: MAX_LISTED_CLIENTS,
            ..query.clone()
        };
        let image = gateway.image();
        let brokers = image.brokers().values();
        let calls = brokers
            .filter(|broker| broker.node != gateway.me())
            .map(|broker| async move {
                if broker.is_gone() {
                    return Err(broker.node);
                }
                let forward = gateway.forward();
                let call = forward.list_clients(&broker.internal, node_query, NODE_TIMEOUT);
                call.await.map_err(|_| broker.node)
            });

        let mut parts = vec![table.list(node_query, Instant::now())];
        let mut unresponsive_nodes = Vec::new();
        for result in join_all(calls).await {
            match result {
                Ok(part) => parts.push(part),
                Err(node) => unresponsive_nodes.push(node),
            }
        }
        Ok(ClientList {
            unresponsive_nodes,
            ..ClientList::merge(parts, query)
        })
    }
}
