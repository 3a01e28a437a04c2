//! `POST /v1/queues/{queue}/...`: receives the records of a queue, and reports their outcomes (Q18).

use std::collections::VecDeque;
use std::io::Write;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::CONTENT_TYPE;
use percent_encoding::percent_decode_str;
use quorate_auth::Operation;
use quorate_broker::Holder;
use quorate_gateway::{
    AcknowledgeType, Caller, QueueStart, Receipt, ReceiptOutcome, ReceiveRequest, ReceivedRecord,
    WorkerPool, fetch_error,
};
use quorate_net::SharedPermit;
use quorate_types::{ErrorCode, GroupId, PartitionId};
use serde::Deserialize;

use crate::body::{BodyLimit, read_body};
use crate::decoding::decode_slice;
use crate::parameters::Parameters;
use crate::problem::Problem;
use crate::reads::encoding::ValueEncoding;
use crate::reads::selection::{Selection, SkippedRecords};
use crate::reads::{MAX_WAIT_MS, with_memory};
use crate::state::HttpApi;
use crate::topics::find_topic;

/// The maximum number of records in a response, and of receipts in a request.
const MAX_RECORDS: usize = 100;
/// An upper bound for the JSON that a delivery adds to its record.
const DELIVERY_JSON_BYTES: usize = 160;
const BODY_LIMIT: BodyLimit = BodyLimit {
    bytes: 256 << 10,
    advice: "shorten the reason",
};

/// The body of a request that reports an outcome.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OutcomeBody {
    receipts: Vec<ReceiptText>,
    reason: Option<String>,
    delay_ms: Option<u32>,
}

#[derive(Deserialize)]
#[serde(try_from = "String")]
struct ReceiptText(Receipt);

impl TryFrom<String> for ReceiptText {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let receipt = Receipt::parse(&text).map(Self);
        receipt.ok_or("a receipt is not one that this API has returned")
    }
}

/// Gives records back if their request fails or is canceled before it has a response.
struct UnsentRecords<'a> {
    workers: &'a dyn WorkerPool,
    receipts: Vec<Receipt>,
}

impl Drop for UnsentRecords<'_> {
    fn drop(&mut self) {
        self.workers.give_back(&self.receipts);
    }
}

/// Decodes a queue's name from its segment of the path, and checks that the caller may work on it.
async fn authorize_queue(caller: &Caller, segment: &str) -> Result<GroupId, Problem> {
    let name = percent_decode_str(segment).decode_utf8();
    let name = name.map_err(|_| Problem::invalid("the name of the queue must be UTF-8"))?;
    let group = quorate_wire::group_id_from_proto(&name)?;
    caller.groups().authorize(Operation::Read, &name).await?;
    Ok(group)
}

pub(crate) async fn receive(
    api: &HttpApi,
    caller: &Caller,
    queue: &str,
    mut parameters: Parameters,
) -> Result<Response, Problem> {
    let group = authorize_queue(caller, queue).await?;
    let starts = [
        ("earliest", QueueStart::Earliest),
        ("latest", QueueStart::Latest),
    ];
    let wait_ms = parameters.number("wait_ms", 0..=MAX_WAIT_MS)?;
    let request = ReceiveRequest {
        group,
        topics: parameters.take_all("topic"),
        start: parameters.choice("from", starts)?,
        max_records: parameters.number("limit", 1..=MAX_RECORDS)?.unwrap_or(1),
        max_wait: Duration::from_millis(wait_ms.unwrap_or(0)),
    };
    let encoding = ValueEncoding::parse(&mut parameters)?;
    parameters.finish()?;
    if request.topics.is_empty() {
        return Err(Problem::invalid(
            "specify the topics to work on, as in ?topic=jobs",
        ));
    }

    // A worker would wait for such a topic, so a misspelled name would look like an empty queue.
    for topic in &request.topics {
        find_topic(caller, Operation::Read, topic).await?;
    }

    let receiving = api.workers.receive(caller, request);
    let Some(records) = api.stopping.run_until_cancelled(receiving).await else {
        let message = "the node is shutting down; try another node";
        return Err(Problem::new(ErrorCode::BrokerNotAvailable, message));
    };
    let records = records?;

    let mut unsent = UnsentRecords {
        workers: &*api.workers,
        receipts: records.iter().map(|record| record.receipt).collect(),
    };
    let response = render(caller, encoding, records).await?;
    unsent.receipts.clear();
    Ok(response)
}

async fn render(
    caller: &Caller,
    encoding: ValueEncoding,
    deliveries: Vec<ReceivedRecord>,
) -> Result<Response, Problem> {
    let everything = Selection {
        key: None,
        filter: None,
    };
    let mut rest: VecDeque<_> = deliveries
        .iter()
        .map(|delivery| delivery.record.clone())
        .collect();
    let mut deliveries = deliveries.into_iter();
    let mut json = br#"{"records":["#.to_vec();
    let mut memory: Option<SharedPermit> = None;
    while !rest.is_empty() {
        // Only a filter uses the partition.
        let skipped = SkippedRecords::default();
        let slice = decode_slice(caller, &everything, PartitionId::ZERO, rest, skipped).await?;
        rest = slice.rest;

        let records: Vec<_> = slice.decoded.fields.iter().zip(&mut deliveries).collect();
        let sizes = records.iter().map(|(fields, delivery)| {
            encoding.max_size(&delivery.topic, &delivery.record)
                + fields.len()
                + DELIVERY_JSON_BYTES
        });
        let size = json.len() + sizes.sum::<usize>();
        // A request that waits for memory must not hold any.
        drop(memory);
        let budget = caller.logs().fetch_memory();
        let reservation = budget.reserve_exact(size, Holder::Response).await;
        memory = reservation.map_err(|error| fetch_error(&error))?;

        for (fields, delivery) in records {
            write_delivery(&mut json, encoding, delivery, fields);
        }
    }

    json.pop_if(|byte| *byte == b',');
    json.extend(b"]}\n");
    Ok((
        [(CONTENT_TYPE, "application/json")],
        with_memory(json, memory),
    )
        .into_response())
}

/// Appends a record with the fields of its delivery, and a comma.
fn write_delivery(
    json: &mut Vec<u8>,
    encoding: ValueEncoding,
    delivery: ReceivedRecord,
    schema_fields: &str,
) {
    encoding.write(
        json,
        &delivery.topic,
        delivery.partition,
        delivery.record,
        schema_fields,
    );
    json.pop();
    write!(
        json,
        r#","receipt":"{}","delivery_count":{},"lock_duration_ms":{}}},"#,
        delivery.receipt,
        delivery.delivery_count,
        delivery.lock_duration.as_millis()
    )
    .expect("writing to memory cannot fail");
}

pub(crate) async fn acknowledge(
    api: &HttpApi,
    caller: &Caller,
    queue: &str,
    kind: AcknowledgeType,
    parameters: Parameters,
    body: Body,
) -> Result<Response, Problem> {
    let group = authorize_queue(caller, queue).await?;
    parameters.finish()?;
    let (bytes, _memory) = read_body(&api.admission, caller, body, BODY_LIMIT).await?;
    let body: OutcomeBody = serde_json::from_slice(&bytes).map_err(|error| {
        Problem::invalid(format!(
            r#"the body must be JSON such as {{"receipts":["..."]}}: {error}"#
        ))
    })?;
    if body.receipts.len() > MAX_RECORDS {
        return Err(Problem::invalid(format!(
            "a request can have at most {MAX_RECORDS} receipts"
        )));
    }

    let delay = body
        .delay_ms
        .map(|millis| Duration::from_millis(millis.into()));
    let kind = match kind {
        AcknowledgeType::Release(_) => AcknowledgeType::Release(delay),
        _ if delay.is_some() => return Err(Problem::invalid("only a release can have delay_ms")),
        AcknowledgeType::Accept | AcknowledgeType::Renew if body.reason.is_some() => {
            return Err(Problem::invalid(
                "only a release or a rejection can have a reason",
            ));
        }
        _ => kind,
    };
    let outcome = ReceiptOutcome {
        group,
        receipts: body.receipts.into_iter().map(|text| text.0).collect(),
        kind,
        reason: body.reason.unwrap_or_default(),
    };

    let failures = api.workers.acknowledge(caller, outcome).await?;
    let receipts: Vec<String> = failures
        .iter()
        .map(|(receipt, _)| receipt.to_string())
        .collect();
    match failures.into_iter().next() {
        Some((_, error)) => Err(Problem::from(error).with_member("receipts", receipts)),
        None => Ok(StatusCode::NO_CONTENT.into_response()),
    }
}
