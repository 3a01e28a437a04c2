//! `ProduceTransaction`: runs a whole transaction in one call, with this node acting as the producer (TX-14).
//!
//! To make retries safe, a client may send a transactional ID (the *writer*) and number its transactions from 1. A call
//! writes nothing if the writer has already committed that transaction number or a higher one.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join_all;
use prost::Message;
use quorate_broker::ProduceCall;
use quorate_gateway::{Caller, NodeProducer, Retries, with_retries};
use quorate_metadata::{Topic, TransactionOffsets};
use quorate_proto::v1;
use quorate_record::{Batch, ProducerTag};
use quorate_types::{Acks, ErrorCode, Sequence, TopicPartition, TransactionKey};
use quorate_wire::ErrorInfo;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::convert::milliseconds;
use crate::convert::status::invalid_request;
use crate::producer::requests::{ParsedProduce, ResponseLayout, parse};
use crate::services::GrpcServices;

/// Maximum number of writes in one call.
pub(crate) const MAX_WRITES: usize = 10_000;

/// A validated write to one partition, with its position among all such writes of the call.
struct Write {
    index: usize,
    topic: Topic,
    batch: Batch,
}

/// A call that has passed all checks that this node can make.
struct CheckedCall {
    writes: BTreeMap<TopicPartition, Vec<Write>>,
    /// How the records of each of the call's writes were distributed among partitions.
    layouts: Vec<ResponseLayout>,
    offsets: Option<TransactionOffsets>,
    /// The transaction number, if the client has named a writer.
    number: Option<u64>,
    deadline: Instant,
    /// Cancelled when the client stops waiting.
    cancel: CancellationToken,
}

/// The response to a retry: the writer has already committed this transaction number.
fn already_committed() -> v1::ProduceTransactionResponse {
    v1::ProduceTransactionResponse {
        writes: Vec::new(),
        duplicate: true,
    }
}

fn timed_out(why: &str) -> ErrorInfo {
    ErrorInfo::new(ErrorCode::RequestTimedOut, why)
}

impl GrpcServices {
    /// Runs a transaction on behalf of a client. If the call is cancelled, the transaction is still ended, so that it
    /// does not block readers.
    pub(crate) async fn produce_in_transaction(
        &self,
        request: v1::ProduceTransactionRequest,
        caller: &Caller,
    ) -> Result<v1::ProduceTransactionResponse, ErrorInfo> {
        let max_timeout = self.gateway().config().max_transaction_timeout;
        let timeout = self
            .gateway()
            .request_timeout(request.timeout_ms)
            .min(max_timeout);
        let name = request.writer.clone();
        let bytes = request.encoded_len();
        let writer = (!name.is_empty()).then_some(name.as_str());
        let number = request.number;

        let call = match self.check_call(request, timeout, caller).await {
            // A retry of a committed transaction can fail the checks, for example if the group has rebalanced since.
            // Report it as committed instead.
            Err(_) if caller.transactions().has_written(&name, number).await => {
                return Ok(already_committed());
            }
            result => result?,
        };

        // The timeout is rounded up to whole minutes, because changing it requires initializing the producer again.
        let rounded_minutes = timeout.as_secs() / 60 + 1;
        let producer_timeout = Duration::from_secs(rounded_minutes * 60).min(max_timeout);
        let acquisition =
            caller
                .transactions()
                .node_producer(writer, milliseconds(producer_timeout), bytes);
        let busy_error = |_| match writer {
            Some(_) => timed_out("an earlier transaction of this writer has not ended; try again"),
            None => ErrorInfo::new(
                ErrorCode::ThrottlingQuotaExceeded,
                "the node has too many transactions in progress; try again",
            ),
        };
        let producer = timeout_at(call.deadline, acquisition)
            .await
            .map_err(busy_error)??;

        let services = self.clone();
        let _cancel_on_drop = call.cancel.clone().drop_guard();
        let transaction = async move { services.transact(&call, &producer).await };
        let task = tokio::spawn(transaction.in_current_span());
        task.await.map_err(|_| {
            timed_out(
                "the node is shutting down, and the transaction may or may not have been committed",
            )
        })?
    }

    async fn check_call(
        &self,
        request: v1::ProduceTransactionRequest,
        timeout: Duration,
        caller: &Caller,
    ) -> Result<CheckedCall, ErrorInfo> {
        let deadline = Instant::now() + timeout;
        if request.writer.is_empty() != (request.number == 0) {
            return Err(invalid_request(
                "`writer` and `number` must be set together, and numbers start at 1",
            ));
        }
        if request.writes.len() > MAX_WRITES
            || request.writes.is_empty() && request.offsets.is_none()
        {
            return Err(invalid_request(format!(
                "a transaction needs offsets, or 1 to {MAX_WRITES} writes"
            )));
        }

        let mut writes = BTreeMap::<_, Vec<_>>::new();
        let mut layouts = Vec::new();
        let mut index = 0;
        for write in request.writes {
            let is_transactional = write.transactional;
            let ParsedProduce {
                topic,
                calls,
                layout,
            } = parse(write, caller).await?;
            layouts.push(layout);
            if index + calls.len() > MAX_WRITES {
                return Err(invalid_request(format!(
                    "a transaction can have {MAX_WRITES} writes, and a write counts once for each of its partitions"
                )));
            }

            for call in calls {
                let partition = caller
                    .writes()
                    .find_partition(&topic, call.partition)
                    .await?;
                if call.acks != Acks::All
                    || call.batch.header().producer.is_some()
                    || is_transactional
                {
                    return Err(invalid_request(
                        "the writes of a transaction must use ACKS_ALL and must not set a producer id, because the \
                         node acts as their producer",
                    ));
                }
                if call.is_conditional() {
                    return Err(invalid_request(
                        "a conditional write cannot be part of a transaction",
                    ));
                }
                writes.entry(partition.id).or_default().push(Write {
                    index,
                    topic: partition.topic,
                    batch: call.batch,
                });
                index += 1;
            }
        }

        let offsets = self
            .transaction_offsets(request.offsets.as_ref(), caller)
            .await?;
        let number = (request.number > 0).then_some(request.number);
        Ok(CheckedCall {
            writes,
            layouts,
            offsets,
            number,
            deadline,
            cancel: CancellationToken::new(),
        })
    }

    async fn transact(
        &self,
        call: &CheckedCall,
        producer: &NodeProducer,
    ) -> Result<v1::ProduceTransactionResponse, ErrorInfo> {
        loop {
            if call
                .number
                .is_some_and(|number| producer.has_written(number))
            {
                return Ok(already_committed());
            }

            let key = with_retries(Some(call.deadline), || producer.begin()).await?;
            let producer_caller = producer.writer();
            let writes = self.write_all(call, key, &producer_caller);
            let result = call.cancel.run_until_cancelled(writes).await;
            let error = match result.unwrap_or_else(|| Err(timed_out("the call was cancelled"))) {
                Ok(writes) => {
                    let commit = || producer.commit(key, call.offsets.clone(), call.number);
                    match with_retries(Some(call.deadline), commit).await {
                        Ok(true) => {
                            return Ok(v1::ProduceTransactionResponse {
                                writes,
                                duplicate: false,
                            });
                        }
                        Ok(false) => return Ok(already_committed()),
                        Err(error) => error.into(),
                    }
                }
                Err(error) => error,
            };

            // These errors mean that the cluster aborted the transaction, because this node was fenced or another node
            // has taken over the writer. Only then is the transaction started over.
            let was_fenced = matches!(
                error.code,
                ErrorCode::ProducerFenced | ErrorCode::InvalidProducerEpoch
            );
            producer.abort(key).await;
            if !producer.has_aborted(key) {
                return Err(timed_out(&format!(
                    "the outcome of the transaction is unknown: {}",
                    error.message
                )));
            }

            if !was_fenced || Instant::now() >= call.deadline {
                return Err(error);
            }
            // If two nodes both started over, they would fence each other forever.
            if producer.is_used_by_another_node() {
                return Err(timed_out(
                    "another node is running a transaction for this writer; try again",
                ));
            }
        }
    }

    /// Writes to all partitions concurrently, and to each partition in order.
    async fn write_all(
        &self,
        call: &CheckedCall,
        key: TransactionKey,
        producer_caller: &Caller,
    ) -> Result<Vec<v1::ProduceResponse>, ErrorInfo> {
        let pipeline = producer_caller
            .writes()
            .pipelined(self.transaction_writes());
        let partition_writes = call.writes.iter().map(async |(partition, writes)| {
            let mut sequence = Sequence::ZERO;
            let mut responses = Vec::with_capacity(writes.len());
            for write in writes {
                let batch = write
                    .batch
                    .clone()
                    .in_transaction(ProducerTag::of(key, sequence));
                sequence = sequence.plus(batch.header().offset_count());

                let attempt = async || {
                    let timeout = call.deadline.saturating_duration_since(Instant::now());
                    let call = ProduceCall::new(*partition, batch.clone(), timeout);
                    pipeline.write(&write.topic, call, Retries::Never).await
                };
                responses.push((
                    write.index,
                    with_retries(Some(call.deadline), attempt).await?,
                ));
            }
            Ok::<_, ErrorInfo>(responses)
        });

        let by_index: BTreeMap<_, _> = try_join_all(partition_writes)
            .await?
            .into_iter()
            .flatten()
            .collect();
        let mut responses = by_index.into_values().map(Ok);
        let merge = |layout: &ResponseLayout| {
            let results: Vec<_> = responses.by_ref().take(layout.write_count()).collect();
            layout.merge(&results)
        };
        call.layouts.iter().map(merge).collect()
    }
}
