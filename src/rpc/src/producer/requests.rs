//! Parses produce requests, chooses their partition, and passes them to its leader.

use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use prost::Message;
use quorate_auth::Operation;
use quorate_broker::{AccountedBy, FirstSequence, ProduceCall, SizeLimit};
use quorate_gateway::{Caller, PartitionMetadata, Retry, Route, TopicKey, batch_error};
use quorate_net::SharedPermit;
use quorate_proto::v1;
use quorate_record::Batch;
use quorate_replication::Produced;
use quorate_types::{Acks, ErrorCode, LeaderEpoch, Offset, PartitionId};
use quorate_wire::ErrorInfo;
use tokio::time::sleep;

use crate::convert::records::{producer_tag, records_to_batch};
use crate::convert::status::invalid_request;
use crate::forwarding::peers::milliseconds;
use crate::forwarding::retry::{MAX_BACKOFF, MIN_BACKOFF};
use crate::forwarding::topic_id_of;
use crate::producer::forwarding::ProduceResult;
use crate::producer::partitioning::{fill_timestamps, undetermined_partition};
use crate::services::GrpcServices;

const PRODUCE: &str = "/quorate.v1.Producer/Produce";
/// The time allowed for the network, in addition to the time that a batch may wait at its leader. This lets the
/// leader's own timeout fire first.
const NETWORK_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a `Produce` call waits for this node to learn of a partition's new leader.
const LEADER_CHANGE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of partitions that a request writes to at a time.
pub(crate) const CONCURRENT_PARTS: usize = 64;

pub(crate) fn produced_to_proto(
    partition: PartitionId,
    produced: &Produced,
) -> v1::ProduceResponse {
    v1::ProduceResponse {
        partition: partition.to_signed(),
        base_offset: produced.base_offset.map(Offset::to_signed),
        log_append_time_ms: produced.append_time.unwrap_or_default().millis(),
        leader_epoch: produced.leader_epoch.to_signed(),
        replicas: produced.replicas,
        fsynced: produced.fsynced,
        results: Vec::new(),
    }
}

fn has_producer(request: &v1::ProduceRequest) -> Result<bool, ErrorInfo> {
    let producer = match &request.payload {
        Some(v1::produce_request::Payload::Batch(bytes)) => {
            let batch =
                Batch::parse_produced(bytes.clone()).map_err(|error| batch_error(&error))?;
            batch.header().producer
        }
        _ => producer_tag(request).map_err(invalid_request)?,
    };
    Ok(producer.is_some())
}

impl GrpcServices {
    /// Finds the partition for a request that has been [split](Self::split_produce), and writes it into the request in case
    /// that is forwarded. A batch without a partition gets one round-robin, and records without a timestamp get one.
    pub(crate) async fn choose_partition(
        &self,
        request: &mut v1::ProduceRequest,
        caller: &Caller,
    ) -> Result<PartitionMetadata, ErrorInfo> {
        let topic = self.topic_to_write(request, caller).await?;
        let topics = caller.topics().for_operation(Operation::Write);
        let key = TopicKey::new(&request.topic, request.topic_id.as_ref().map(|_| topic.id));

        let number = match request.partition {
            Some(number) => PartitionId::from_signed(number).map_err(invalid_request)?,
            None if has_producer(request)? => {
                // Sequence numbers are per partition, so a retry must not reach a different one.
                let message =
                    "an idempotent producer must specify the `partition` in every produce request";
                return Err(ErrorInfo::new(ErrorCode::InvalidRequest, message));
            }
            None if request.expected_end_offset.is_some() && topic.partitions > 1 => {
                return Err(undetermined_partition());
            }
            None => caller.logs().next_partition(topic.partitions),
        };

        let partition = match topics.find_cached_partition(topic, number) {
            Ok(partition) => partition,
            Err(_missing) => topics.find_partition(key, number).await?,
        };
        if let Some(v1::produce_request::Payload::Records(list)) = &mut request.payload {
            fill_timestamps(&mut list.records, caller).await?;
        }
        request.topic_id = topic_id_of(&partition);
        request.partition = Some(number.to_signed());
        Ok(partition)
    }

    /// Turns a request into a batch for a partition that this node leads.
    pub(crate) fn read_produce(
        &self,
        request: &v1::ProduceRequest,
        partition: &PartitionMetadata,
        caller: &Caller,
    ) -> Result<ProduceCall, ErrorInfo> {
        let acks = quorate_wire::acks_from_proto(request.acks).map_err(invalid_request)?;
        let epoch = request.current_leader_epoch.map(LeaderEpoch::from_signed);
        let current_epoch = epoch.transpose().map_err(invalid_request)?;

        let batch = match &request.payload {
            Some(v1::produce_request::Payload::Batch(bytes)) => {
                Batch::parse_produced(bytes.clone()).map_err(|error| batch_error(&error))?
            }
            Some(v1::produce_request::Payload::Records(list)) => {
                records_to_batch(request, &list.records).map_err(invalid_request)?
            }
            None => {
                let message = "a produce request needs `records` or a `batch`";
                return Err(ErrorInfo::new(ErrorCode::InvalidRequest, message));
            }
        };

        if let Some(tag) = &batch.header().producer {
            caller.check_producer(tag)?;
        }
        let expected_end = request.expected_end_offset.map(Offset::from_signed);
        let expected_end = expected_end.transpose().map_err(invalid_request)?;
        if expected_end.is_some() && (acks != Acks::All || batch.header().is_transactional) {
            return Err(invalid_request(
                "a conditional write requires ACKS_ALL, and cannot be part of a transaction",
            ));
        }

        Ok(ProduceCall {
            partition: partition.id,
            batch,
            acks,
            timeout: self.gateway().request_timeout(request.timeout_ms),
            current_epoch,
            first_sequence: FirstSequence::Zero,
            expected_end,
            size_limit: SizeLimit::Topic,
        })
    }

    /// Replaces a request's separate records with a batch.
    fn encode_records(&self, request: &mut v1::ProduceRequest) -> Result<(), ErrorInfo> {
        if let Some(v1::produce_request::Payload::Records(list)) = &request.payload {
            let batch = records_to_batch(request, &list.records).map_err(invalid_request)?;
            let bytes = batch.bytes().clone();
            request.payload = Some(v1::produce_request::Payload::Batch(bytes));
            // The batch header now identifies the producer.
            request.producer_id = None;
            request.producer_epoch = None;
            request.base_sequence = None;
        }
        Ok(())
    }

    /// Reserves memory for a request that is forwarded, because it also waits on this node. The request's records are
    /// first encoded as a batch, which takes much less memory than separate records. The time spent waiting for memory
    /// is deducted from the request's timeout. Returns the memory and the timeout for the forwarded call.
    pub(crate) async fn reserve_memory(
        &self,
        request: &mut v1::ProduceRequest,
        accounted_by: AccountedBy,
        caller: &Caller,
    ) -> Result<(SharedPermit, Duration), ErrorInfo> {
        self.encode_records(request)?;

        let timeout = self.gateway().request_timeout(request.timeout_ms);
        let wait_start = Instant::now();
        let size = request.encoded_len();
        let logs = caller.logs();
        let reservation = logs.reserve_produce_memory(size, timeout, accounted_by);
        let memory = reservation.await?;

        let remaining = timeout.saturating_sub(wait_start.elapsed());
        request.timeout_ms = milliseconds(remaining).max(1);
        Ok((memory, remaining + NETWORK_TIMEOUT))
    }

    /// Passes the parts of a request to their leaders.
    pub(crate) async fn produce_all(
        &self,
        request: v1::ProduceRequest,
        caller: &Caller,
    ) -> ProduceResult {
        let timeout = self.gateway().request_timeout(request.timeout_ms);
        // The last attempt needs some of the request's time.
        let retry_until = Instant::now() + LEADER_CHANGE_TIMEOUT.min(timeout / 2);
        let split = self.split_produce(request, caller).await?;
        let writes = stream::iter(split.parts)
            .map(|part| self.produce_with_retries(part, retry_until, caller));
        split
            .placement
            .merge(writes.buffered(CONCURRENT_PARTS).collect().await)
    }

    /// Passes a request to the partition's leader. If that has just changed, so that nothing was written, the request is
    /// repeated until `retry_until` (R11). A client that names a leader epoch finds the leader itself.
    async fn produce_with_retries(
        &self,
        mut request: v1::ProduceRequest,
        retry_until: Instant,
        caller: &Caller,
    ) -> ProduceResult {
        if !caller.may_forward() || request.current_leader_epoch.is_some() {
            return self.produce_one(request, caller).await;
        }

        // Every attempt must send the same batch to the same partition.
        self.choose_partition(&mut request, caller).await?;
        self.encode_records(&mut request)?;
        let start = Instant::now();
        let timeout = self.gateway().request_timeout(request.timeout_ms);
        let mut backoff = MIN_BACKOFF;
        loop {
            let result = self.produce_one(request.clone(), caller).await;
            let was_refused = result.as_ref().is_err_and(|error| {
                error.code == ErrorCode::NotLeaderOrFollower && !error.may_have_been_written()
            });
            let pause = backoff.min(retry_until.saturating_duration_since(Instant::now()));
            if !was_refused || pause.is_zero() {
                return result;
            }

            // The batch counts toward the node's limit while it waits.
            let logs = caller.logs();
            let size = request.encoded_len();
            let reservation = logs.reserve_produce_memory(size, pause, AccountedBy::Broker);
            let Ok(_memory) = reservation.await else {
                return result;
            };
            sleep(pause).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
            request.timeout_ms = milliseconds(timeout.saturating_sub(start.elapsed())).max(1);
        }
    }

    /// Passes a request to the partition's leader once.
    pub(crate) async fn produce_one(
        &self,
        mut request: v1::ProduceRequest,
        caller: &Caller,
    ) -> Result<v1::ProduceResponse, ErrorInfo> {
        let partition = self.choose_partition(&mut request, caller).await?;
        let logs = caller.logs();
        let accounted_by = AccountedBy::Broker;

        if let Route::Remote(leader) = logs.leader(&partition)? {
            let reservation = self.reserve_memory(&mut request, accounted_by, caller);
            let (_memory, timeout) = reservation.await?;
            let call = self
                .peers()
                .call(&leader, PRODUCE, request, timeout, caller.login());
            return call.await.map_err(|error| {
                let error = error.into_leader_error(Retry::Unsafe);
                self.gateway().name_missing_nodes(error).into()
            });
        }

        let call = self.read_produce(&request, &partition, caller)?;
        let number = partition.id.partition;
        drop(request);
        let submission = logs.produce(partition, call, accounted_by).await?;
        Ok(produced_to_proto(number, &submission.wait().await.0?))
    }
}
