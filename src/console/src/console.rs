//! The state that all pages share.

use std::path::PathBuf;
use std::sync::Arc;

use quorate_auth::{Login, Operation, Resource};
use quorate_client::{Client, ClientError, ClientOptions, Credentials};
use quorate_config::ConsoleMode;
use quorate_gateway::{Caller, Gateway};
use quorate_insight::Insight;
use quorate_net::{SharedLimit, SharedPermit, web_address};

use crate::failover::FailoverWatch;
use crate::search::Searches;

/// The maximum number of streams per node that update open pages. Pages that get no stream reload periodically instead.
const MAX_STREAMS: usize = 64;
/// The maximum number of concurrent requests for pages and actions.
const MAX_REQUESTS: usize = 64;
/// The maximum number of other nodes that a page lists as failover targets.
const MAX_OTHER_NODES: usize = 16;

/// The settings of the console.
#[derive(Debug, Clone)]
pub struct ConsoleConfig {
    /// Whether the console allows changes.
    pub mode: ConsoleMode,
    /// Host names by which a browser may address this node, in addition to the advertised ones (console U8).
    pub hosts: Vec<String>,
    /// The control socket of the `quorate dev` that runs this node.
    pub dev_socket: Option<PathBuf>,
}

struct ConsoleState {
    insight: Insight,
    config: ConsoleConfig,
    streams: SharedLimit,
    requests: SharedLimit,
    failover: FailoverWatch,
    searches: Searches,
}

/// The console's shared state, together with the caller on whose behalf it is used. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Console {
    state: Arc<ConsoleState>,
    caller: Caller,
}

impl Console {
    pub(crate) fn new(gateway: Gateway, insight: Insight, config: ConsoleConfig) -> Self {
        let anonymous = Login::anonymous([0; 4].into());
        Self {
            // A placeholder: `for_caller` replaces it before any request is served.
            caller: gateway.caller(anonymous).forwarding(),
            state: Arc::new(ConsoleState {
                failover: FailoverWatch::new(config.dev_socket.clone()),
                insight,
                config,
                streams: SharedLimit::new(MAX_STREAMS),
                requests: SharedLimit::new(MAX_REQUESTS),
                searches: Searches::default(),
            }),
        }
    }

    pub(crate) fn for_caller(&self, caller: Caller) -> Self {
        let state = Arc::clone(&self.state);
        Self { state, caller }
    }

    pub(crate) fn gateway(&self) -> &Gateway {
        self.caller().gateway()
    }

    pub(crate) fn insight(&self) -> &Insight {
        &self.state.insight
    }

    pub(crate) fn config(&self) -> &ConsoleConfig {
        &self.state.config
    }

    /// The sender of the current request.
    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Whether the caller may describe the cluster. If not, the console shows only the caller's topics (console U8).
    pub(crate) fn shows_cluster(&self) -> bool {
        self.caller.may(Operation::Describe, Resource::CLUSTER)
    }

    /// Creates a client with the caller's permissions, for the test writes that measure a failover. It connects to the
    /// nodes' internal addresses, because their client addresses may be unreachable from inside a container.
    ///
    /// # Errors
    /// Fails if this node's metadata does not list any node yet.
    pub(crate) fn probe_client(&self) -> Result<Client, ClientError> {
        let image = self.caller().metadata();
        let nodes = || image.brokers().values();
        let internal = nodes().map(|broker| (broker.client.clone(), broker.internal.clone()));
        let credentials = Credentials::on_behalf_of(
            &self.gateway().config().tls,
            image.cluster_id(),
            self.caller.login(),
            internal.collect(),
        );

        let addresses = nodes().map(|broker| broker.internal.clone()).collect();
        Client::with_credentials(addresses, ClientOptions::default(), credentials)
    }

    /// A permit for a stream that updates an open page, or `None` if the caller has used its share of them (SEC-31).
    pub(crate) fn admit_stream(&self) -> Option<SharedPermit> {
        self.state.streams.try_acquire(&self.caller.tenant(), 1)
    }

    /// A permit for a request, or `None` if the caller has used its share of the concurrent requests (SEC-31).
    pub(crate) fn admit_request(&self) -> Option<SharedPermit> {
        self.state.requests.try_acquire(&self.caller.tenant(), 1)
    }

    pub(crate) fn searches(&self) -> &Searches {
        &self.state.searches
    }

    pub(crate) fn failover(&self) -> &FailoverWatch {
        &self.state.failover
    }

    /// The console URLs of other nodes, starting with those that are up. They use TLS if the caller does.
    pub(crate) fn other_nodes(&self) -> Vec<String> {
        let image = self.caller().metadata();
        let me = self.gateway().me();
        let brokers = image.brokers().values().filter(|broker| broker.node != me);
        let mut others: Vec<_> = brokers.collect();
        others.sort_by_key(|broker| !self.insight().is_up(&image, broker.node));

        let urls = others
            .iter()
            .map(|broker| web_address(&broker.client, self.caller.login().is_encrypted));
        urls.take(MAX_OTHER_NODES).collect()
    }
}
