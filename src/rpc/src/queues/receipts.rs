//! Serves clients without a lasting connection from this node's pooled workers, and passes an outcome to the node that
//! its receipts name (Q18).

use std::sync::Arc;
use std::time::Duration;

use quorate_auth::{Operation, Resource};
use quorate_config::QueueStart;
use quorate_gateway::{
    Caller, Receipt, ReceiptOutcome, ReceiveRequest, ReceivedRecord, WorkerPool,
};
use quorate_macros::boxed_methods;
use quorate_proto::internal::worker_session_request::Type;
use quorate_proto::internal::{AcknowledgeReceiptsRequest, AcknowledgeReceiptsResponse};
use quorate_proto::v1;
use quorate_proto::v1::work_request::Join;
use quorate_proto::v1::work_response::{Confirmation, Deliveries};
use quorate_queue::AcknowledgeType;
use quorate_record::{Record, RecordHeader};
use quorate_types::{ErrorCode, NodeId, Offset, Timestamp};
use quorate_wire::ErrorInfo;
use tokio::sync::oneshot;
use tracing::Instrument;
use uuid::Uuid;

use super::call::{leader_outcome, pooled};
use super::pool::{PooledOutcome, PooledReceive, PooledRequest};
use crate::convert::milliseconds;
use crate::convert::status::{invalid_request, stream_error};
use crate::services::GrpcServices;

const ACKNOWLEDGE_RECEIPTS: &str = "/quorate.internal.v1.Queues/AcknowledgeReceipts";
/// Longer than a leader waits for an outcome to be stored.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(15);
const STALE: &str = "the receipt is not valid: its record already has an outcome, its lock has ended, or it belongs to \
                     another user or queue; unless the record has an outcome, it is delivered again";

async fn authorize(caller: &Caller, join: &Join) -> Result<(), ErrorInfo> {
    caller
        .groups()
        .authorize(Operation::Read, &join.group)
        .await?;
    for topic in &join.topics {
        caller
            .authorize(Operation::Read, Resource::topic(topic))
            .await?;
    }
    Ok(())
}

fn stale(ids: Vec<u64>) -> Vec<Confirmation> {
    let error = stream_error(ErrorInfo::new(ErrorCode::InvalidRecordState, STALE));
    vec![Confirmation {
        ids,
        error: Some(error),
    }]
}

fn received_records(node: NodeId, worker: Uuid, response: Deliveries) -> Vec<ReceivedRecord> {
    let lock_duration = Duration::from_millis(response.lock_duration_ms.into());
    let records = response.deliveries.into_iter().filter_map(|delivery| {
        let record = delivery.record?;
        let headers = record.headers.into_iter().map(|header| RecordHeader {
            key: header.key,
            value: header.value,
        });
        Some(ReceivedRecord {
            receipt: Receipt {
                node,
                worker,
                delivery: delivery.id,
            },
            topic: delivery.topic,
            partition: delivery.partition.try_into().ok()?,
            record: Record {
                offset: Offset::from_signed(record.offset).ok()?,
                timestamp: Timestamp::from_millis(record.timestamp_ms),
                key: record.key,
                value: record.value,
                headers: headers.collect(),
            },
            delivery_count: delivery.delivery_count,
            lock_duration,
        })
    });
    records.collect()
}

/// Passes an outcome to a worker of this node, and returns the deliveries for which it has failed.
pub(super) async fn acknowledge_here(
    services: &GrpcServices,
    caller: &Caller,
    request: AcknowledgeReceiptsRequest,
) -> Result<Vec<Confirmation>, ErrorInfo> {
    let id = request.worker.parse().map_err(invalid_request)?;
    let worker = services.pooled_workers().get(id).filter(|worker| {
        worker.login.principal == caller.login().principal && worker.join.group == request.group
    });
    let Some(worker) = worker else {
        return Ok(stale(request.ids));
    };
    authorize(caller, &worker.join).await?;

    let (reply, response) = oneshot::channel();
    let outcome = PooledRequest::Outcome(PooledOutcome {
        ids: request.ids.clone(),
        outcome: request.outcome.unwrap_or_default(),
        reply,
    });
    if worker.requests.send(outcome).await.is_err() {
        return Ok(stale(request.ids));
    }
    response.await.map_err(|_| {
        let message = "the worker has ended meanwhile; unless the outcome is stored, the record is delivered again";
        ErrorInfo::new(ErrorCode::BrokerNotAvailable, message)
    })
}

async fn acknowledge_at(
    services: &GrpcServices,
    node: NodeId,
    caller: &Caller,
    request: AcknowledgeReceiptsRequest,
) -> Result<Vec<Confirmation>, ErrorInfo> {
    if node == services.me() {
        return acknowledge_here(services, caller, request).await;
    }

    let image = caller.metadata();
    let Some(broker) = image.broker(node).filter(|broker| !broker.is_gone()) else {
        return Ok(stale(request.ids));
    };
    let call = services.peers().call(
        &broker.internal,
        ACKNOWLEDGE_RECEIPTS,
        request,
        FORWARD_TIMEOUT,
        caller.login(),
    );
    let response: AcknowledgeReceiptsResponse =
        call.await.map_err(|error| error.into_node_error(node))?;
    Ok(response.failures)
}

#[boxed_methods]
impl WorkerPool for GrpcServices {
    async fn receive(
        &self,
        caller: &Caller,
        request: ReceiveRequest,
    ) -> Result<Vec<ReceivedRecord>, ErrorInfo> {
        let topics = quorate_wire::subscription_from_proto(&request.topics)?;
        let start = request.start.map(|start| match start {
            QueueStart::Earliest => v1::Position::Earliest,
            _ => v1::Position::Latest,
        });
        let join = Join {
            group: request.group.to_string(),
            topics: topics.iter().map(ToString::to_string).collect(),
            start: start.map(Into::into),
            client_id: "http".to_owned(),
            receive_limit_bytes: u32::MAX,
            ..Join::default()
        };
        authorize(caller, &join).await?;

        let pool = self.pooled_workers();
        loop {
            let (reply, response) = oneshot::channel();
            let receive = PooledReceive {
                max_records: request.max_records,
                max_wait: request.max_wait,
                reply,
            };
            let id = if let Some(worker) = pool.lend(caller.login(), &join) {
                let _ended = worker.requests.send(PooledRequest::Receive(receive)).await;
                worker.id
            } else {
                let (worker, requests) = pool.add(&caller.tenant(), caller.login(), &join)?;
                let id = worker.id;
                // The worker outlasts this request, so it must not rely on permissions that were confirmed for it.
                let mut caller = caller.forwarding();
                caller.request_time = None;
                let task =
                    pooled::run(self.clone(), caller, Arc::clone(&worker), receive, requests);
                self.subscriptions().calls.spawn(task.in_current_span());
                id
            };

            // There is no response if an idle worker has just expired.
            if let Ok(result) = response.await {
                return Ok(received_records(self.me(), id, result?));
            }
        }
    }

    fn give_back(&self, receipts: &[Receipt]) {
        let worker = receipts
            .first()
            .and_then(|first| self.pooled_workers().get(first.worker));
        if let Some(worker) = worker {
            let ids = receipts.iter().map(|receipt| receipt.delivery).collect();
            // The channel has room, because no client knows these receipts yet. Otherwise the locks expire.
            let _full = worker.requests.try_send(PooledRequest::Unsent(ids));
        }
    }

    async fn acknowledge(
        &self,
        caller: &Caller,
        outcome: ReceiptOutcome,
    ) -> Result<Vec<(Receipt, ErrorInfo)>, ErrorInfo> {
        let group = outcome.group.to_string();
        caller.groups().authorize(Operation::Read, &group).await?;
        let Some(&first) = outcome.receipts.first() else {
            return Err(invalid_request("specify at least one receipt"));
        };
        let mut receipts = outcome.receipts.iter();
        if receipts.any(|other| other.node != first.node || other.worker != first.worker) {
            return Err(invalid_request(
                "all receipts of a request must come from the same response",
            ));
        }

        let (kind, delay) = match outcome.kind {
            AcknowledgeType::Accept => (Type::Accept, None),
            AcknowledgeType::Release(delay) => (Type::Release, delay),
            AcknowledgeType::Reject => (Type::Reject, None),
            AcknowledgeType::Renew => (Type::Renew, None),
        };
        let request = AcknowledgeReceiptsRequest {
            group,
            worker: first.worker.to_string(),
            ids: outcome
                .receipts
                .iter()
                .map(|receipt| receipt.delivery)
                .collect(),
            outcome: Some(leader_outcome(
                kind,
                delay.map(milliseconds),
                &outcome.reason,
            )),
        };

        let mut failures = Vec::new();
        for failure in acknowledge_at(self, first.node, caller, request).await? {
            let error = failure.error.unwrap_or_default();
            let code = ErrorCode::from_name(&error.reason).unwrap_or(ErrorCode::UnknownServerError);
            let error = ErrorInfo::new(code, error.message);
            for delivery in failure.ids {
                failures.push((Receipt { delivery, ..first }, error.clone()));
            }
        }
        Ok(failures)
    }
}
