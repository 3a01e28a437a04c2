//! The *pooled* workers, which this node runs for clients without a lasting connection (Q18).
//!
//! A request for records borrows a worker that has none. The worker returns to the pool when all of them have an outcome.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_auth::{Login, Principal, Tenant};
use quorate_net::{SharedLimit, SharedPermit};
use quorate_proto::internal::worker_session_request::Acknowledge;
use quorate_proto::v1::work_request::Join;
use quorate_proto::v1::work_response::{Confirmation, Deliveries};
use quorate_types::ErrorCode;
use quorate_wire::ErrorInfo;
use tokio::sync::{mpsc, oneshot};
use uuid::Uuid;

/// The maximum number of pooled workers on a node, which tenants share.
const MAX_WORKERS: usize = 4_096;

/// A request for records. If the worker drops it, another one must be asked.
pub(super) struct PooledReceive {
    pub(super) max_records: usize,
    pub(super) max_wait: Duration,
    pub(super) reply: oneshot::Sender<Result<Deliveries, ErrorInfo>>,
}

/// An outcome, whose reply lists the deliveries for which it has failed.
pub(super) struct PooledOutcome {
    pub(super) ids: Vec<u64>,
    pub(super) outcome: Acknowledge,
    pub(super) reply: oneshot::Sender<Vec<Confirmation>>,
}

pub(super) enum PooledRequest {
    Receive(PooledReceive),
    Outcome(PooledOutcome),
    /// The records of these deliveries have not reached the client.
    Unsent(Vec<u64>),
}

pub(super) struct PooledWorker {
    pub(super) id: Uuid,
    pub(super) login: Login,
    pub(super) join: Join,
    pub(super) requests: mpsc::Sender<PooledRequest>,
    _permit: SharedPermit,
}

#[derive(Default)]
struct PoolState {
    workers: BTreeMap<Uuid, Arc<PooledWorker>>,
    /// The workers without records, by principal and queue. The last one is lent first, so that spare ones expire.
    idle: BTreeMap<(Principal, String), Vec<Arc<PooledWorker>>>,
}

pub(crate) struct PooledWorkers {
    state: Mutex<PoolState>,
    limit: SharedLimit,
}

fn idle_key(login: &Login, join: &Join) -> (Principal, String) {
    (login.principal.clone(), join.group.clone())
}

impl Default for PooledWorkers {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            limit: SharedLimit::new(MAX_WORKERS),
        }
    }
}

impl PooledWorkers {
    /// Adds a worker that is lent to the caller, who must start its task.
    pub(super) fn add(
        &self,
        tenant: &Tenant,
        login: &Login,
        join: &Join,
    ) -> Result<(Arc<PooledWorker>, mpsc::Receiver<PooledRequest>), ErrorInfo> {
        let Some(permit) = self.limit.try_acquire(tenant, 1) else {
            let message = "this user has too many receives on this node that are waiting, or whose records have no \
                           outcome yet; finish those records, or receive more at a time";
            return Err(ErrorInfo::new(ErrorCode::ShareSessionLimitReached, message));
        };

        let (requests, receiver) = mpsc::channel(1);
        let worker = Arc::new(PooledWorker {
            id: Uuid::new_v4(),
            login: login.clone(),
            join: join.clone(),
            requests,
            _permit: permit,
        });
        self.state
            .lock()
            .workers
            .insert(worker.id, Arc::clone(&worker));
        Ok((worker, receiver))
    }

    pub(super) fn get(&self, id: Uuid) -> Option<Arc<PooledWorker>> {
        self.state.lock().workers.get(&id).cloned()
    }

    /// Takes an idle worker that has joined in the same way, with the same login.
    pub(super) fn lend(&self, login: &Login, join: &Join) -> Option<Arc<PooledWorker>> {
        let mut state = self.state.lock();
        let idle = state.idle.get_mut(&idle_key(login, join))?;
        let index = idle
            .iter()
            .rposition(|worker| worker.login == *login && worker.join == *join)?;
        Some(idle.remove(index))
    }

    pub(super) fn take_back(&self, worker: &Arc<PooledWorker>) {
        let key = idle_key(&worker.login, &worker.join);
        let mut state = self.state.lock();
        state.idle.entry(key).or_default().push(Arc::clone(worker));
    }

    pub(super) fn remove(&self, worker: &PooledWorker) {
        let key = idle_key(&worker.login, &worker.join);
        let mut state = self.state.lock();
        state.workers.remove(&worker.id);
        if let Some(idle) = state.idle.get_mut(&key) {
            idle.retain(|other| other.id != worker.id);
            if idle.is_empty() {
                state.idle.remove(&key);
            }
        }
    }
}
