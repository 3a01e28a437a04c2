//! The [`Caller`], on whose behalf a protocol frontend reads or changes anything, and its views of the cluster.
//! Frontends have no other access to a node's data.

use std::sync::{Arc, OnceLock};

use quorate_auth::{Login, Operation, Tenant};
use quorate_macros::boxed;
use quorate_metadata::MetadataImage;
use quorate_types::ProducerOwner;
use tokio::time::Instant;
use tracing::{Span, error_span, field};

use crate::forward::ProducePipeline;
use crate::gateway::Gateway;
use crate::security::clients::usage::Usage;

/// The sender of a request. Its identity determines what it may read and change. Cheap to clone.
#[derive(Clone)]
pub struct Caller {
    pub(crate) gateway: Gateway,
    pub(crate) login: Arc<Login>,
    /// When a node acts for a client, the tenant that is charged for the use of shared limits.
    pub(crate) charged_to: Option<Tenant>,
    may_forward: bool,
    /// When the current request was fully received. Clear it after the request.
    ///
    /// Before a node denies access, it confirms with the quorum that its image is current (SEC-18). One confirmation that
    /// starts after this time covers all denials in the request. With `None`, each denial waits for a new confirmation.
    pub request_time: Option<Instant>,
    /// The counters of the client, from [`Clients::track`](crate::Clients::track).
    pub usage: Usage,
    /// The owner that is encoded in the caller's producer IDs. Cached on first use, because every batch needs it.
    pub(crate) producer_owner: OnceLock<ProducerOwner>,
}

/// The cluster's topics, as one caller sees and changes them.
#[derive(Clone, Copy)]
pub struct Topics<'a> {
    /// The operation for which lookups are authorized.
    pub(crate) operation: Operation,
    pub(crate) caller: &'a Caller,
    pub(crate) gateway: &'a Gateway,
}

/// The logs of partitions, as one caller reads them.
#[derive(Clone, Copy)]
pub struct Logs<'a> {
    pub(crate) caller: &'a Caller,
    pub(crate) gateway: &'a Gateway,
}

/// The logs of partitions, as one caller writes to them.
#[derive(Clone, Copy)]
pub struct Writes<'a> {
    pub(crate) caller: &'a Caller,
    pub(crate) gateway: &'a Gateway,
    /// Carries the batches for other nodes. Without it, each of them is a call of its own.
    pub(crate) pipeline: Option<&'a dyn ProducePipeline>,
}

/// The cluster's consumer groups, as one caller uses them.
#[derive(Clone, Copy)]
pub struct Groups<'a> {
    pub(crate) caller: &'a Caller,
    pub(crate) gateway: &'a Gateway,
}

/// The cluster's transactions, as one caller runs and inspects them.
#[derive(Clone, Copy)]
pub struct Transactions<'a> {
    pub(crate) caller: &'a Caller,
    pub(crate) gateway: &'a Gateway,
}

/// The placement of the cluster's replicas, as one caller changes it.
#[derive(Clone, Copy)]
pub struct Replicas<'a> {
    pub(crate) caller: &'a Caller,
    pub(crate) gateway: &'a Gateway,
}

/// The cluster's links, as one caller manages them.
#[derive(Clone, Copy)]
pub struct Links<'a> {
    pub(crate) caller: &'a Caller,
    pub(crate) gateway: &'a Gateway,
}

/// The schema registry, as one caller reads and changes it.
#[derive(Clone, Copy)]
pub struct Registry<'a> {
    pub(crate) caller: &'a Caller,
    pub(crate) gateway: &'a Gateway,
}

impl Gateway {
    /// Creates the caller for a request that must not be forwarded to another node. That suits a client that looks up leaders
    /// itself, and a request that has already been forwarded once. For others, see [`Caller::forwarding`].
    pub fn caller(&self, login: Login) -> Caller {
        Caller {
            gateway: self.clone(),
            login: Arc::new(login),
            charged_to: None,
            may_forward: false,
            request_time: None,
            usage: Usage::default(),
            producer_owner: OnceLock::new(),
        }
    }
}

impl Caller {
    /// The identity of the caller.
    pub fn login(&self) -> &Login {
        &self.login
    }

    /// The same caller, whose requests are forwarded if another node must handle them.
    #[must_use]
    pub fn forwarding(&self) -> Self {
        Self {
            may_forward: true,
            ..self.clone()
        }
    }

    /// Whether the request may be forwarded to another node.
    pub fn may_forward(&self) -> bool {
        self.may_forward
    }

    /// The gateway that serves the caller.
    pub fn gateway(&self) -> &Gateway {
        &self.gateway
    }

    /// The cluster's complete metadata, which may be stale. A frontend must reveal only what the caller
    /// [`Self::may`] describe.
    pub fn metadata(&self) -> Arc<MetadataImage> {
        self.gateway.image()
    }

    /// The metadata, including every change that was committed before this call. `None` if the quorum does not confirm
    /// that in time.
    ///
    /// It is safe to call this before authorization. A caller without any permission cannot put load on the quorum this
    /// way, because it only gets the shared, rate-limited confirmation that also precedes a denial of access (SEC-18).
    #[boxed]
    pub async fn fresh_metadata(&self) -> Option<Arc<MetadataImage>> {
        if self.has_permissions() {
            return self.gateway.fresh_image().await;
        }

        self.gateway
            .confirm_permissions(self.request_time)
            .await
            .ok()?;
        Some(self.metadata())
    }

    /// Like [`Self::fresh_metadata`], but falls back to this node's image if the quorum does not respond.
    #[boxed]
    pub async fn newest_metadata(&self) -> Arc<MetadataImage> {
        let image = self.fresh_metadata().await;
        image.unwrap_or_else(|| self.metadata())
    }

    /// Topic lookups and changes.
    pub fn topics(&self) -> Topics<'_> {
        Topics {
            operation: Operation::Describe,
            caller: self,
            gateway: &self.gateway,
        }
    }

    /// The records of partitions.
    pub fn logs(&self) -> Logs<'_> {
        Logs {
            caller: self,
            gateway: &self.gateway,
        }
    }

    /// Writes to partitions.
    pub fn writes(&self) -> Writes<'_> {
        Writes {
            caller: self,
            gateway: &self.gateway,
            pipeline: None,
        }
    }

    /// Transactions.
    pub fn transactions(&self) -> Transactions<'_> {
        Transactions {
            caller: self,
            gateway: &self.gateway,
        }
    }

    /// Replica moves, the draining and removal of brokers, and cluster settings.
    pub fn replicas(&self) -> Replicas<'_> {
        Replicas {
            caller: self,
            gateway: &self.gateway,
        }
    }

    /// Links, which copy the topics of other clusters.
    pub fn links(&self) -> Links<'_> {
        Links {
            caller: self,
            gateway: &self.gateway,
        }
    }

    /// The schema registry.
    pub fn registry(&self) -> Registry<'_> {
        Registry {
            caller: self,
            gateway: &self.gateway,
        }
    }

    /// Consumer groups.
    pub fn groups(&self) -> Groups<'_> {
        Groups {
            caller: self,
            gateway: &self.gateway,
        }
    }
}

/// The span in which a frontend runs the caller's requests, so that their log lines name the client. Creating it formats
/// its fields, so a stream or a Kafka connection has one span for all its requests. A call that belongs to one group may
/// record the field `group`, but only once, because the log would repeat it.
pub fn client_span(caller: &Caller, protocol: &'static str, method: Option<&str>) -> Span {
    let login = caller.login();
    error_span!(
        parent: None,
        "client",
        protocol,
        method,
        principal = login.principal.as_str(),
        host = %login.host,
        client_id = &*login.client_id,
        group = field::Empty,
    )
}
