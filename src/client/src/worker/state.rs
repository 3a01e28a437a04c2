//! The state that a worker shares with its task. The application sends outcomes directly on the current call, and the task
//! adds the responses. Nothing that belongs to one call is ever sent on another.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorate_proto::v1;
use quorate_proto::v1::work_request::{Drain, Message};
use quorate_proto::v1::work_response::{self, Confirmation, Deliveries};
use quorate_types::ErrorCode;
use quorate_wire::ErrorInfo;
use tokio::sync::{Notify, mpsc};

use crate::error::{ClientError, error_info};
use crate::worker::outcome::{OutcomeKind, OutcomePromise, PendingOutcome};
use crate::worker::types::{DeliveryId, MAX_RECORDS, QueueRecord, WorkerOptions};

#[derive(Default)]
pub(super) struct SharedWorkerState {
    state: Mutex<WorkerState>,
    changed: Notify,
}

impl SharedWorkerState {
    pub(super) fn lock(&self) -> MutexGuard<'_, WorkerState> {
        self.state.lock()
    }

    /// Changes the state, and wakes the application.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut WorkerState) -> T) -> T {
        let result = change(&mut self.lock());
        self.changed.notify_one();
        result
    }

    /// Waits until `check` returns a value. Only one caller may wait at a time.
    pub(super) async fn wait_for<T>(&self, check: impl Fn(&mut WorkerState) -> Option<T>) -> T {
        loop {
            let result = check(&mut self.lock());
            if let Some(result) = result {
                return result;
            }
            self.changed.notified().await;
        }
    }
}

#[derive(Default)]
pub(super) struct WorkerState {
    call: Option<WorkCall>,
    /// The number of calls so far.
    calls: u64,
    /// The member ID of the last call that joined and has ended.
    previous_member_id: Option<String>,
    is_draining: bool,
    /// The requested topics that did not exist when the worker last joined.
    pub(super) missing_topics: Vec<String>,
    /// Set when the task has ended.
    result: Option<Result<(), ClientError>>,
}

struct WorkCall {
    number: u64,
    /// `None` once the worker has closed its side.
    requests: Option<mpsc::Sender<v1::WorkRequest>>,
    /// Set when the node has confirmed the join.
    member_id: Option<String>,
    /// The records that wait to be polled. The node sends at most `max_records` without an outcome.
    records: Vec<QueueRecord>,
    /// The deliveries that lack an outcome or its answer, by ID.
    deliveries: HashMap<u64, OpenDelivery>,
    /// Whether the last record has arrived.
    is_drained: bool,
}

/// Answers do not say whether they belong to a renewal or to the final outcome, and may arrive in either order. If both are
/// in flight, they are therefore reported together, and an error counts for both.
#[derive(Default)]
struct OpenDelivery {
    has_outcome: bool,
    expected_answers: u8,
    error: Option<ClientError>,
    promises: Vec<Arc<OutcomePromise>>,
}

fn no_lock(reason: &str) -> ClientError {
    ClientError::Refused(ErrorInfo::new(ErrorCode::InvalidRecordState, reason))
}

impl WorkerState {
    /// Starts a call and returns its requests, unless the worker is draining.
    pub(super) fn begin_call(
        &mut self,
        options: &WorkerOptions,
    ) -> Option<mpsc::Receiver<v1::WorkRequest>> {
        if self.is_draining {
            return None;
        }

        // Enough for a renewal and an outcome of each record, the join and the drain.
        let (requests, receiver) = mpsc::channel(2 * options.max_records as usize + 2);
        self.calls += 1;
        let mut call = WorkCall {
            number: self.calls,
            requests: Some(requests),
            member_id: None,
            records: Vec::new(),
            deliveries: HashMap::new(),
            is_drained: false,
        };
        call.send(Message::Join(
            options.to_join(self.previous_member_id.clone()),
        ));
        self.call = Some(call);
        Some(receiver)
    }

    /// Ends the current call. Its locks end with it, so the records that were not polled are discarded. Returns whether any
    /// outcome was still unanswered.
    pub(super) fn end_call(&mut self) -> bool {
        self.call.take().is_some_and(|call| {
            if call.member_id.is_some() {
                self.previous_member_id.clone_from(&call.member_id);
            }
            let mut deliveries = call.deliveries.values();
            deliveries.any(|delivery| delivery.expected_answers > 0)
        })
    }

    pub(super) fn finish(&mut self, result: Result<(), ClientError>) {
        self.result = Some(result);
    }

    pub(super) fn on_response(&mut self, response: v1::WorkResponse) -> Result<(), ClientError> {
        let Some(call) = &mut self.call else {
            return Ok(());
        };
        match response.message {
            Some(work_response::Message::Joined(joined)) => {
                call.member_id = Some(joined.member_id);
                let topics = joined.missing_topics;
                if !topics.is_empty() && topics != self.missing_topics {
                    tracing::warn!(?topics, "the worker's topics do not exist yet");
                }
                self.missing_topics = topics;
            }
            Some(work_response::Message::Deliveries(deliveries)) => {
                call.on_deliveries(deliveries)?;
            }
            Some(work_response::Message::Confirmation(answer)) => call.on_answer(answer),
            Some(work_response::Message::Drained(_)) => call.is_drained = true,
            // A newer node may send kinds of responses that this client does not know.
            None => {}
        }
        Ok(())
    }

    /// The result of [`crate::Worker::joined`], or `None` if it has to wait.
    pub(super) fn member_id(&mut self) -> Option<Result<String, ClientError>> {
        match &self.call {
            Some(call) => call.member_id.clone().map(Ok),
            None => Some(self.result.clone()?.and(Err(ClientError::Closed))),
        }
    }

    /// The result of [`crate::Worker::poll`], or `None` if it has to wait.
    pub(super) fn take_records(&mut self) -> Option<Result<Option<Vec<QueueRecord>>, ClientError>> {
        match &mut self.call {
            Some(call) if !call.records.is_empty() => {
                Some(Ok(Some(std::mem::take(&mut call.records))))
            }
            Some(call) => call.is_drained.then_some(Ok(None)),
            None => Some(self.result.clone()?.map(|()| None)),
        }
    }

    pub(super) fn send_outcome(
        &mut self,
        kind: OutcomeKind,
        ids: &[DeliveryId],
        reason: &str,
    ) -> PendingOutcome {
        let (promise, pending) = OutcomePromise::new();
        let mut ids_to_send = Vec::with_capacity(ids.len());
        for &id in ids {
            let result = match &mut self.call {
                Some(call) if call.number == id.call => call.expect_answer(kind, id.id, &promise),
                _ => Err(no_lock(
                    "the record's lock ended when the worker lost the connection to its node, so \
                     the record is delivered again",
                )),
            };
            match result {
                Ok(true) => ids_to_send.push(id.id),
                Ok(false) => {}
                Err(error) => promise.fail(id, &error),
            }
        }

        if let Some(call) = &mut self.call {
            for ids in ids_to_send.chunks(MAX_RECORDS as usize) {
                call.send(kind.to_message(ids.to_vec(), reason));
            }
        }
        pending
    }

    pub(super) fn drain(&mut self) {
        if let Some(call) = &mut self.call
            && !self.is_draining
        {
            call.send(Message::Drain(Drain {}));
        }
        self.is_draining = true;
    }

    pub(super) fn is_draining(&self) -> bool {
        self.is_draining
    }

    /// Closes the worker's side of the call. The node then answers the remaining outcomes and ends the call.
    pub(super) fn close(&mut self) {
        self.is_draining = true;
        if let Some(call) = &mut self.call {
            call.requests = None;
        }
    }
}

impl WorkCall {
    /// If the message cannot be sent, this closes the call, and the outcome fails when the call has ended. That happens only
    /// if the call is already broken, or the node has sent more than `max_records`.
    fn send(&mut self, message: Message) {
        let request = v1::WorkRequest {
            message: Some(message),
        };
        if let Some(requests) = &self.requests
            && requests.try_send(request).is_err()
        {
            self.requests = None;
        }
    }

    /// Registers an outcome of a delivery. Returns whether to send it: a renewal shares the answer of one that is in flight.
    fn expect_answer(
        &mut self,
        kind: OutcomeKind,
        id: u64,
        promise: &Arc<OutcomePromise>,
    ) -> Result<bool, ClientError> {
        let delivery = match self.deliveries.get_mut(&id) {
            Some(delivery) if !delivery.has_outcome => delivery,
            _ => {
                return Err(no_lock(
                    "this delivery has already been accepted, released or rejected",
                ));
            }
        };

        delivery.promises.push(Arc::clone(promise));
        if kind == OutcomeKind::Renew && delivery.expected_answers > 0 {
            return Ok(false);
        }
        delivery.has_outcome = kind != OutcomeKind::Renew;
        delivery.expected_answers += 1;
        Ok(true)
    }

    fn on_deliveries(&mut self, deliveries: Deliveries) -> Result<(), ClientError> {
        let lock_duration = Duration::from_millis(deliveries.lock_duration_ms.into());
        for delivery in deliveries.deliveries {
            let record = QueueRecord::from_proto(self.number, delivery, lock_duration)?;
            self.deliveries.entry(record.id.id).or_default();
            self.records.push(record);
        }
        Ok(())
    }

    fn on_answer(&mut self, answer: Confirmation) {
        let call = self.number;
        let error = answer.error.map(error_info).map(ClientError::Refused);
        for id in answer.ids {
            let Some(delivery) = self.deliveries.get_mut(&id) else {
                continue;
            };

            delivery.expected_answers = delivery.expected_answers.saturating_sub(1);
            if error.is_some() {
                delivery.error.clone_from(&error);
            }
            if delivery.expected_answers > 0 {
                continue;
            }

            let error = delivery.error.take();
            for promise in delivery.promises.drain(..) {
                if let Some(error) = &error {
                    promise.fail(DeliveryId { call, id }, error);
                }
            }
            if delivery.has_outcome {
                self.deliveries.remove(&id);
            }
        }
    }
}

impl Drop for WorkCall {
    fn drop(&mut self) {
        let call = self.number;
        let error = ClientError::Connection(
            "the worker's call ended before the outcome was answered; unless the outcome was \
             stored, the record is delivered again"
                .to_owned(),
        );
        for (&id, delivery) in &self.deliveries {
            for promise in &delivery.promises {
                promise.fail(DeliveryId { call, id }, &error);
            }
        }
    }
}
