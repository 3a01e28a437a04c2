//! The task of a pooled worker (Q18). It is a `Work` call that has room for records only while a request waits for them.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use quorate_gateway::Caller;
use quorate_proto::v1::work_response::{Confirmation, Deliveries, Message};
use quorate_wire::ErrorInfo;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use super::{WorkCall, WorkEnd, open, shutdown};
use crate::queues::pool::{PooledOutcome, PooledReceive, PooledRequest, PooledWorker};
use crate::services::GrpcServices;

/// A worker without records leaves its queue after this time without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a worker outlasts its last lock. The leader starts a renewed lock a little later than this node.
const LOCK_GRACE: Duration = Duration::from_secs(2);
/// The shortest wait for records, in which the leaders can respond even to a new session (Q14).
const MIN_WAIT: Duration = Duration::from_millis(300);

/// An outcome that has been passed to the leaders. No two of them have an ID in common.
struct RunningOutcome {
    unanswered: BTreeSet<u64>,
    failures: Vec<Confirmation>,
    reply: oneshot::Sender<Vec<Confirmation>>,
}

struct PooledCall<'a> {
    services: &'a GrpcServices,
    worker: &'a Arc<PooledWorker>,
    call: WorkCall,
    /// Whether the worker must be returned to the pool when it has no records.
    is_lent: bool,
    receive: Option<PooledReceive>,
    running: Vec<RunningOutcome>,
    /// The next outcome, while another one for the same delivery is running. Their answers could not be told apart.
    deferred: Option<PooledOutcome>,
    /// When the waiting request gets no records, or else when the worker ends.
    deadline: Instant,
}

/// Runs a worker, beginning with the request that has created it.
pub(in crate::queues) async fn run(
    services: GrpcServices,
    caller: Caller,
    worker: Arc<PooledWorker>,
    first: PooledReceive,
    requests: mpsc::Receiver<PooledRequest>,
) {
    let stopping = &services.subscriptions().stopping;
    let opening = open(&services, &caller, None, worker.join.clone());
    let opening = stopping.run_until_cancelled(opening).await;
    let (call, membership, first_heartbeat) = match opening.unwrap_or_else(|| Err(shutdown())) {
        Ok(opened) => opened,
        Err(error) => {
            services.pooled_workers().remove(&worker);
            let _gone = first.reply.send(Err(error));
            return;
        }
    };

    let mut pooled = PooledCall {
        services: &services,
        worker: &worker,
        call,
        is_lent: true,
        receive: None,
        running: Vec::new(),
        deferred: None,
        deadline: Instant::now(),
    };
    pooled.on_receive(first);
    let result = tokio::select! {
        result = caller.quotas().metered(pooled.serve(requests)) => result,
        error = membership.keep(first_heartbeat) => Err(error),
        () = stopping.cancelled() => Ok(WorkEnd::NodeStopping),
    };
    services.pooled_workers().remove(&worker);

    let (end, error) = pooled.call.finish(result);
    if let (Some(receive), Some(error)) = (pooled.receive.take(), error) {
        let _gone = receive.reply.send(Err(error));
    }
    pooled.call.sessions.close(end).await;
    membership.leave().await;
}

impl PooledCall<'_> {
    async fn serve(
        &mut self,
        mut requests: mpsc::Receiver<PooledRequest>,
    ) -> Result<WorkEnd, ErrorInfo> {
        let mut leader_changes = self.call.open_sessions(self.services).await;
        loop {
            self.advance();

            let has_joined = self.call.joins_by.is_none();
            let has_deadline = has_joined && (self.receive.is_some() || self.running.is_empty());
            let receive = &mut self.receive;
            let canceled = async {
                match receive {
                    Some(receive) => receive.reply.closed().await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                () = canceled => self.end_receive(Deliveries::default()),
                result = self.call.next_event(&mut leader_changes) => result?,
                Some(request) = requests.recv(), if self.deferred.is_none() => match request {
                    PooledRequest::Receive(receive) => self.on_receive(receive),
                    PooledRequest::Outcome(outcome) => self.deferred = Some(outcome),
                    PooledRequest::Unsent(ids) => self.give_back(ids),
                },
                () = sleep_until(self.deadline), if has_deadline => {
                    if self.receive.is_some() {
                        self.end_receive(Deliveries::default());
                    } else if self.call.in_flight.is_empty() {
                        return Ok(WorkEnd::ClientClosed);
                    } else {
                        return Ok(WorkEnd::ClientLost);
                    }
                }
            }
        }
    }

    fn advance(&mut self) {
        self.take_responses();
        let running = &self.running;
        let is_running = |id| running.iter().any(|other| other.unanswered.contains(&id));
        let next = self
            .deferred
            .take_if(|next| !next.ids.iter().copied().any(is_running));
        if let Some(next) = next {
            self.start_outcome(next);
        }

        self.call.advance();
        self.take_responses();
    }

    fn on_receive(&mut self, receive: PooledReceive) {
        self.is_lent = true;
        self.call.max_records = receive.max_records;
        self.deadline = Instant::now() + receive.max_wait.max(MIN_WAIT);
        self.receive = Some(receive);
    }

    /// Responds to the waiting request. If there is none, or its client has gone, the records go back to their leaders.
    fn end_receive(&mut self, deliveries: Deliveries) {
        self.call.max_records = 0;
        let ids: Vec<u64> = deliveries
            .deliveries
            .iter()
            .map(|delivery| delivery.id)
            .collect();
        let receive = self.receive.take();
        let lock_duration = Duration::from_millis(deliveries.lock_duration_ms.into());
        self.deadline = Instant::now() + lock_duration + LOCK_GRACE;
        self.return_if_idle();

        if receive.is_none_or(|receive| receive.reply.send(Ok(deliveries)).is_err()) {
            self.give_back(ids);
        }
    }

    fn give_back(&mut self, ids: Vec<u64>) {
        for id in ids {
            if let Some(held) = self.call.in_flight.remove(id)
                && let Some(session) = held.session
            {
                self.call.give_back(session, vec![held.record]);
            }
        }
        self.return_if_idle();
    }

    /// Call this before responding, so that the client's next request finds the worker in the pool.
    fn return_if_idle(&mut self) {
        let is_idle =
            self.receive.is_none() && self.running.is_empty() && self.call.in_flight.is_empty();
        if self.is_lent && is_idle {
            self.is_lent = false;
            self.deadline = Instant::now() + IDLE_TIMEOUT;
            self.services.pooled_workers().take_back(self.worker);
        }
    }

    fn start_outcome(&mut self, outcome: PooledOutcome) {
        let ids: BTreeSet<u64> = outcome.ids.into_iter().collect();
        // The outcome may be a renewal, and the lock duration may have changed since the delivery.
        if !self.call.in_flight.is_empty()
            && let Ok(group) = quorate_wire::group_id_from_proto(&self.call.group)
        {
            let lock_duration = self
                .call
                .caller
                .metadata()
                .group_settings(&group)
                .lock_duration;
            self.deadline = self
                .deadline
                .max(Instant::now() + lock_duration + LOCK_GRACE);
        }

        self.call
            .on_outcome(ids.iter().copied().collect(), &outcome.outcome);
        self.running.push(RunningOutcome {
            unanswered: ids,
            failures: Vec::new(),
            reply: outcome.reply,
        });
    }

    fn take_responses(&mut self) {
        while let Some(response) = self.call.outbox.0.pop_front() {
            match response.message {
                Message::Joined(_) => {
                    // The wait for records begins only now.
                    if let Some(receive) = self.receive.take() {
                        self.on_receive(receive);
                    }
                }
                Message::Deliveries(deliveries) => self.end_receive(deliveries),
                Message::Confirmation(confirmation) => self.on_confirmation(&confirmation),
                Message::Drained(_) => {}
            }
        }

        let is_answered = |outcome: &mut RunningOutcome| outcome.unanswered.is_empty();
        let answered: Vec<_> = self.running.extract_if(.., is_answered).collect();
        self.return_if_idle();
        for outcome in answered {
            let _gone = outcome.reply.send(outcome.failures);
        }
    }

    fn on_confirmation(&mut self, confirmation: &Confirmation) {
        for outcome in &mut self.running {
            let mut ids = confirmation.ids.clone();
            ids.retain(|id| outcome.unanswered.remove(id));
            if confirmation.error.is_some() && !ids.is_empty() {
                let error = confirmation.error.clone();
                outcome.failures.push(Confirmation { ids, error });
            }
        }
    }
}
