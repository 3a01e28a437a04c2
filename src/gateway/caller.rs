//! The one way to a node's data: whatever an edge reads or changes, it does as a caller.

use std::sync::{Arc, OnceLock};

use quorate_auth::{Login, Operation, Tenant};
use quorate_macros::boxed;
use quorate_metadata::MetadataImage;
use quorate_types::ProducerOwner;
use tokio::time::Instant;

use crate::gateway::Gateway;

/// The sender of a request, and what it may read and change. Cheap to clone.
#[derive(Clone)]
pub struct Caller {
    pub(crate) gateway: Gateway,
    pub(crate) login: Arc<Login>,
    /// The client that a node acts for, if that client is charged for the shared limits.
    pub(crate) charged_to: Option<Tenant>,
    may_forward: bool,
    /// When the current request had arrived completely. One confirmation that begins later then serves all refusals of the
    /// request (SEC-18); with `None`, each waits for a new one. Whoever sets this must clear it after the request.
    pub request_time: Option<Instant>,
    /// Computed at the first use, because every batch needs it.
    pub(crate) producer_owner: OnceLock<ProducerOwner>,
}

/// The cluster's topics, as one caller sees and changes them.
#[derive(Clone, Copy)]
pub struct Topics<'a> {
    /// The right that lookups need.
    pub(crate) operation: Operation,
    pub(crate) caller: &'a Caller,
    pub(crate) gateway: &'a Gateway,
}

/// The logs of partitions, as one caller reads and writes them.
#[derive(Clone, Copy)]
pub struct Logs<'a> {
    pub(crate) caller: &'a Caller,
    pub(crate) gateway: &'a Gateway,
}

/// The cluster's consumer groups, as one caller uses them.
#[derive(Clone, Copy)]
pub struct Groups<'a> {
    pub(crate) caller: &'a Caller,
    pub(crate) gateway: &'a Gateway,
}

/// The cluster's transactions, as one caller makes and sees them.
#[derive(Clone, Copy)]
pub struct Transactions<'a> {
    pub(crate) caller: &'a Caller,
    pub(crate) gateway: &'a Gateway,
}

/// The places of the cluster's replicas, as one caller changes them.
#[derive(Clone, Copy)]
pub struct Replicas<'a> {
    pub(crate) caller: &'a Caller,
    pub(crate) gateway: &'a Gateway,
}

impl Gateway {
    /// The sender of a request. `may_forward` says whether the request may be passed on to another node. A client that looks up leaders itself wants to be refused
    /// instead, and a request that was passed on once is not passed on again.
    pub fn caller(&self, login: Login, may_forward: bool) -> Caller {
        Caller {
            gateway: self.clone(),
            login: Arc::new(login),
            charged_to: None,
            may_forward,
            request_time: None,
            producer_owner: OnceLock::new(),
        }
    }
}

impl Caller {
    /// The identity of the caller.
    pub fn login(&self) -> &Login {
        &self.login
    }

    /// The same client, for requests that this node makes for it, wherever they have to go.
    #[must_use]
    pub fn forwarding(&self) -> Self {
        Self {
            may_forward: true,
            ..self.clone()
        }
    }

    /// Whether the request may be passed on to another node.
    pub fn may_forward(&self) -> bool {
        self.may_forward
    }

    /// The node that serves the caller.
    pub fn gateway(&self) -> &Gateway {
        &self.gateway
    }

    /// All of the cluster's metadata. It may be old. An edge shows only what the caller [`Self::may`] describe.
    pub fn metadata(&self) -> Arc<MetadataImage> {
        self.gateway.image()
    }

    /// The metadata with all changes that the quorum decided before this call. `None` if no quorum confirms it in time.
    ///
    /// Callers without any permission share the paced confirmations of refusals (SEC-18), so this may come before authorization.
    #[boxed]
    pub async fn fresh_metadata(&self) -> Option<Arc<MetadataImage>> {
        if self.has_permissions() {
            return self.gateway.fresh_image().await;
        }

        self.gateway.confirm_rights(self.request_time).await.ok()?;
        Some(self.metadata())
    }

    /// [`Self::fresh_metadata`], or the present one if no quorum confirms it.
    #[boxed]
    pub async fn newest_metadata(&self) -> Arc<MetadataImage> {
        let fresh = self.fresh_metadata().await;
        fresh.unwrap_or_else(|| self.metadata())
    }

    /// Topics, and changes of them.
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

    /// Transactions.
    pub fn transactions(&self) -> Transactions<'_> {
        Transactions {
            caller: self,
            gateway: &self.gateway,
        }
    }

    /// Moves, and the marks of brokers.
    pub fn replicas(&self) -> Replicas<'_> {
        Replicas {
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
