//! The `Consumer` service: fetches records and looks up offsets, on this node or at the partition's leader.

mod consume;
mod fetch_stream;
pub(crate) mod starts;

use std::time::Duration;

use quorate_auth::Operation;
use quorate_broker::{FetchLimits, FetchPosition, Holder, OffsetPosition};
use quorate_gateway::{Caller, OffsetLookup, PartitionMetadata, TopicKey, Topics};
use quorate_macros::boxed_methods;
use quorate_net::SharedPermit;
use quorate_proto::v1;
use quorate_proto::v1::consumer_server::Consumer;
use quorate_types::{ErrorCode, LeaderEpoch, Offset, PartitionId, Timestamp};
use quorate_wire::{ErrorInfo, isolation_from_proto};
use tonic::{Request, Response, Status, Streaming};

use crate::convert::status::{into_status, invalid_request};
use crate::messages::{Messages, SMALL_REQUEST_BYTES, requests_of, respond_with};
use crate::server::access::caller_of;
use crate::server::body::ResponseMemory;
use crate::services::GrpcServices;

/// The maximum size of a fetch that does not specify one.
const DEFAULT_FETCH_BYTES: u32 = 1 << 20;
const MAX_FETCH_BYTES: u32 = 64 << 20;
/// The longest time that a fetch may wait for records.
const MAX_WAIT: Duration = Duration::from_secs(60);

fn leader_epoch(number: Option<i32>) -> Result<Option<LeaderEpoch>, ErrorInfo> {
    let epoch = number.map(LeaderEpoch::from_signed);
    epoch.transpose().map_err(invalid_request)
}

impl GrpcServices {
    pub(crate) async fn find_partition(
        &self,
        topics: Topics<'_>,
        topic: &str,
        topic_id: Option<&[u8]>,
        partition: i32,
    ) -> Result<PartitionMetadata, ErrorInfo> {
        let id = topic_id.map(quorate_wire::topic_id_from_proto).transpose();
        let key = TopicKey::new(topic, id.map_err(invalid_request)?);
        let number = PartitionId::from_signed(partition).map_err(invalid_request)?;
        Ok(topics.find_partition(key, number).await?)
    }

    /// Fetches from a partition's leader. Also returns the memory that is reserved for the response.
    pub(crate) async fn fetch_once(
        &self,
        request: v1::FetchRequest,
        caller: &Caller,
    ) -> Result<(v1::FetchResponse, Option<SharedPermit>), ErrorInfo> {
        let topics = caller.topics().for_operation(Operation::Read);
        let partition = self
            .find_partition(
                topics,
                &request.topic,
                request.topic_id.as_deref(),
                request.partition,
            )
            .await?;
        let max_bytes = match request.max_bytes {
            0 => DEFAULT_FETCH_BYTES,
            requested => requested.min(MAX_FETCH_BYTES),
        };
        let max_wait = Duration::from_millis(request.max_wait_ms.into()).min(MAX_WAIT);

        let position = FetchPosition {
            offset: Offset::from_signed(request.offset).map_err(invalid_request)?,
            max_bytes: max_bytes as usize,
            current_epoch: leader_epoch(request.current_leader_epoch)?,
            last_fetched_epoch: leader_epoch(request.last_fetched_epoch)?,
            seen_epoch: leader_epoch(request.seen_leader_epoch)?,
            // Fail the fetch if an unclean election has lost records that this client read or would read next.
            skip_data_loss_check: false,
            isolation: isolation_from_proto(request.isolation).map_err(invalid_request)?,
        };
        let limits = FetchLimits {
            min_bytes: request.min_bytes as usize,
            max_bytes: position.max_bytes,
            max_wait,
        };

        let logs = caller.logs();
        let fetch = logs.fetch(&partition, position, limits, Holder::Response);
        let (fetched, memory) = fetch.await?;

        let response = v1::FetchResponse {
            batches: fetched.bytes,
            next_offset: fetched.next.to_signed(),
            last_epoch: fetched.last_epoch.map(LeaderEpoch::to_signed),
            high_watermark: fetched.high_watermark.to_signed(),
            log_start_offset: fetched.log_start.to_signed(),
            leader_epoch: fetched.leader_epoch.to_signed(),
            diverging: fetched.diverging.map(|(epoch, end)| v1::Diverging {
                epoch: epoch.to_signed(),
                end_offset: end.to_signed(),
            }),
        };
        Ok((response, memory))
    }

    async fn list_offset(
        &self,
        request: v1::ListOffsetsRequest,
        caller: &Caller,
    ) -> Result<v1::ListOffsetsResponse, ErrorInfo> {
        use v1::list_offsets_request::Position;

        let topic_id = request.topic_id.as_deref();
        let partition = self
            .find_partition(caller.topics(), &request.topic, topic_id, request.partition)
            .await?;

        let position = match &request.position {
            Some(Position::Earliest(_)) => OffsetPosition::Earliest,
            Some(Position::EarliestLocal(_)) => OffsetPosition::EarliestLocal,
            Some(Position::LatestRemote(_)) => OffsetPosition::LatestRemote,
            Some(Position::Latest(_)) => OffsetPosition::Latest,
            Some(Position::RecordsEnd(_)) => OffsetPosition::RecordsEnd,
            Some(Position::MaxTimestamp(_)) => OffsetPosition::MaxTimestamp,
            Some(Position::TimestampMs(millis)) => {
                OffsetPosition::Timestamp(Timestamp::from_millis(*millis))
            }
            None => {
                let message = "a position is required: earliest, latest, records_end, timestamp_ms or max_timestamp";
                return Err(ErrorInfo::new(ErrorCode::InvalidRequest, message));
            }
        };
        let lookup = OffsetLookup {
            position,
            current_epoch: leader_epoch(request.current_leader_epoch)?,
            // Unless the client opts out, the metadata quorum must confirm that this node is still the leader.
            needs_leader_confirmation: !request.unconfirmed,
            isolation: isolation_from_proto(request.isolation).map_err(invalid_request)?,
        };

        let entry = caller.logs().list_offset(&partition, lookup).await?;
        Ok(v1::ListOffsetsResponse {
            offset: entry.offset.map(Offset::to_signed),
            timestamp_ms: entry.timestamp.map(Timestamp::millis),
            leader_epoch: entry.leader_epoch.to_signed(),
        })
    }
}

#[boxed_methods]
impl Consumer for GrpcServices {
    async fn fetch(
        &self,
        request: Request<v1::FetchRequest>,
    ) -> Result<Response<v1::FetchResponse>, Status> {
        let caller = caller_of(&request)?;
        let result = self.fetch_once(request.into_inner(), &caller).await;
        let (message, memory) = result.map_err(into_status)?;
        let mut response = Response::new(message);
        if let Some(permit) = memory {
            let extensions = response.extensions_mut();
            extensions.insert(ResponseMemory::new(permit));
        }
        Ok(response)
    }

    type FetchStreamStream = Messages<v1::FetchStreamResponse>;

    async fn fetch_stream(
        &self,
        request: Request<Streaming<v1::FetchStreamRequest>>,
    ) -> Result<Response<Self::FetchStreamStream>, Status> {
        let caller = caller_of(&request)?;
        let requests = requests_of(request, SMALL_REQUEST_BYTES);
        let responses = fetch_stream::serve(self.clone(), requests, caller);
        Ok(respond_with(responses))
    }

    type ConsumeStream = Messages<v1::ConsumeResponse>;

    async fn consume(
        &self,
        request: Request<v1::ConsumeRequest>,
    ) -> Result<Response<Self::ConsumeStream>, Status> {
        let caller = caller_of(&request)?;
        let stream = self.consume_stream(request.get_ref(), &caller).await;
        stream.map(respond_with).map_err(into_status)
    }

    async fn list_offsets(
        &self,
        request: Request<v1::ListOffsetsRequest>,
    ) -> Result<Response<v1::ListOffsetsResponse>, Status> {
        let caller = caller_of(&request)?;
        let result = self.list_offset(request.into_inner(), &caller).await;
        result.map(Response::new).map_err(into_status)
    }
}
