//! The parts of links that currently run on this node. The supervisor adds and removes them, and requests look them up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_link::{Connector, Fetcher, NodeStatus, Promotion, RoundStatus, SyncError, SyncReport};
use quorate_types::LinkName;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::links::import_state::LinkImport;

/// A request for a round, on its way to a link's coordinator. Dropping the receiver of the response cancels it.
pub(super) struct RoundCall {
    pub(super) deadline: Instant,
    pub(super) promotion: Option<Promotion>,
    pub(super) response_tx: oneshot::Sender<Result<SyncReport, SyncError>>,
}

/// Reaches the task of a link's coordinator.
#[derive(Clone)]
pub(super) struct CoordinatorHandle {
    pub(super) calls: mpsc::Sender<RoundCall>,
    /// The state after the last step.
    pub(super) status: watch::Receiver<Arc<RoundStatus>>,
    pub(super) import: Arc<LinkImport>,
}

impl CoordinatorHandle {
    /// `None` if the task has ended, so that a panic does not leave a healthy status behind.
    fn status(&self) -> Option<RoundStatus> {
        self.status.has_changed().ok()?;
        Some(RoundStatus {
            schema_problem: self.import.problem(),
            ..RoundStatus::clone(&self.status.borrow())
        })
    }
}

/// This node's part in one link.
#[derive(Clone)]
pub(super) struct RunningLink {
    pub(super) fetcher: Arc<Fetcher>,
    pub(super) coordinator: Option<CoordinatorHandle>,
}

/// The state that a node keeps about links.
pub(crate) struct LinkState {
    pub(super) connector: Arc<dyn Connector>,
    pub(super) running: Mutex<BTreeMap<LinkName, RunningLink>>,
    started_at: Instant,
}

impl LinkState {
    pub(crate) fn new(connector: Arc<dyn Connector>) -> Self {
        Self {
            connector,
            running: Mutex::default(),
            started_at: Instant::now(),
        }
    }

    /// Converts an instant to the monotonic time of links.
    pub(super) fn time_of(&self, instant: Instant) -> Duration {
        instant.saturating_duration_since(self.started_at)
    }

    pub(super) fn coordinator(&self, link: &LinkName) -> Option<CoordinatorHandle> {
        self.running.lock().get(link)?.coordinator.clone()
    }

    /// This node's status in one link, or in all links for `None`.
    pub(super) fn statuses(&self, link: Option<&LinkName>) -> Vec<(LinkName, NodeStatus)> {
        let running = self.running.lock().clone();
        let selected = running
            .into_iter()
            .filter(|(name, _)| link.is_none_or(|link| link == name));

        let status = |running: RunningLink| NodeStatus {
            fetch: running.fetcher.status(),
            rounds: running.coordinator.and_then(|handle| handle.status()),
        };
        selected
            .map(|(name, running)| (name, status(running)))
            .collect()
    }
}
