//! The image's accessors for the cluster's use of its object store.

pub(crate) mod ownership;
pub(crate) mod remote_log;
pub(crate) mod state;

use std::sync::Arc;

use quorate_types::words::nodes;
use quorate_types::{InvalidValue, NodeId, RaftIndex, TopicPartition};

use crate::image::MetadataImage;
use crate::image::store::ownership::DELETION_HOLD;
use crate::image::store::remote_log::RemoteLog;
use crate::image::store::state::StoreState;

impl MetadataImage {
    /// The state of the object store.
    pub fn store(&self) -> &StoreState {
        &self.store
    }

    /// The partition's remote log, if its topic has `remote.storage.enable`.
    pub fn remote_log(&self, id: &TopicPartition) -> Option<&Arc<RemoteLog>> {
        self.store.logs.get(id)
    }

    /// The path of the current marker object (TS-2).
    pub fn marker_path(&self) -> Option<String> {
        Some(format!(
            "{}/marker-{}",
            self.cluster_id?, self.store.marker?
        ))
    }

    /// Whether the cluster has confirmed a claim that it made after the node's current process had registered. Only that
    /// shows that the process does not belong to a copy of the cluster (TS-31).
    pub fn has_claim_for(&self, node: NodeId) -> bool {
        let (Some(claim), Some(broker)) = (self.store.ownership.confirmed, self.broker(node))
        else {
            return false;
        };
        claim.index.get() > broker.epoch.get()
    }

    /// Whether a node may write to the store (TS-2, TS-31).
    pub fn may_write_to_store(&self, node: NodeId) -> bool {
        self.store.is_shared_with(node)
            && self.store.ownership.rival.is_none()
            && self.has_claim_for(node)
    }

    /// Whether the cluster must not delete objects yet, because it may be a copy whose original is only stopped (TS-31).
    pub fn holds_deletions(&self) -> bool {
        let moved_at = self.store.ownership.moved_at;
        moved_at.is_some_and(|moved_at| self.cluster_uptime.since(moved_at) < DELETION_HOLD)
    }

    /// If the node's current process is active and can use the store, the log index as of which that was checked.
    pub fn store_confirmed_at(&self, node: NodeId) -> Option<RaftIndex> {
        let access = self.store.access.get(&node)?;
        let is_confirmed = access.problem.is_none()
            && self.store.is_shared_with(node)
            && self.is_active(node)
            && access.checked_at.get() >= self.broker(node)?.epoch.get();
        is_confirmed.then_some(access.checked_at)
    }

    /// The log index of the latest check of the store that has succeeded, among the nodes that can still use it. `None` if
    /// there is no such node, as in an outage.
    pub fn store_last_confirmed_at(&self) -> Option<RaftIndex> {
        let nodes = self.store.access.keys();
        nodes
            .filter_map(|node| self.store_confirmed_at(*node))
            .max()
    }

    /// Whether other replicas are preferred as leaders of a partition, because it has a remote log and `node` cannot use
    /// the store although others can (TS-2).
    pub fn lacks_store_for(&self, id: &TopicPartition, node: NodeId) -> bool {
        self.remote_log(id).is_some()
            && self.store_confirmed_at(node).is_none()
            && self.store_last_confirmed_at().is_some()
    }

    /// Whether a node's failure to find the marker says nothing about its setting, because no node can reach the store,
    /// and another one has found the marker at the same location.
    fn is_excused_by_outage(&self, node: NodeId) -> bool {
        let store = &self.store;
        let Some(access) = store.access.get(&node) else {
            return false;
        };
        let mut others = store.access.iter();
        self.store_last_confirmed_at().is_none()
            && others.any(|(other, report)| {
                store.is_shared_with(*other)
                    && report.problem.is_some()
                    && report.location == access.location
            })
    }

    /// Checks that all active nodes share one object store. An outage of the store does not change the result.
    ///
    /// # Errors
    /// A message that names the nodes that do not, and what to do about it.
    pub fn check_store(&self) -> Result<(), InvalidValue> {
        let store = &self.store;
        let (mut configured, unconfigured): (Vec<NodeId>, Vec<NodeId>) = self
            .brokers
            .keys()
            .filter(|node| self.is_active(**node) && !store.is_shared_with(**node))
            .filter(|node| !self.is_excused_by_outage(**node))
            .partition(|node| store.access.contains_key(*node));

        if !unconfigured.is_empty() {
            return Err(format!(
                "no object store is configured on {}; start every node with `--store s3://BUCKET/PREFIX`, or with \
                 `--store DIRECTORY` for a directory that they all share",
                nodes(unconfigured, "and")
            ).into());
        }

        // While the controller cannot write the marker, the nodes whose settings are right have no problem to report.
        let has_problem = |node: &NodeId| {
            store
                .access
                .get(node)
                .is_some_and(|access| access.problem.is_some())
        };
        if configured.iter().any(has_problem) {
            configured.retain(has_problem);
        }
        let Some(access) = configured.first().and_then(|node| store.access.get(node)) else {
            return Ok(());
        };
        Err(format!(
            "{} cannot find the cluster's marker in the store {} ({}); the `store` setting of all nodes must name \
             the same bucket, with valid credentials, or a directory that they all share",
            nodes(configured, "and"),
            access.location,
            access
                .problem
                .as_deref()
                .unwrap_or("it has not been written yet")
        ).into())
    }
}
