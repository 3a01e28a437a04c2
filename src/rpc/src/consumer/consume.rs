//! `Consumer.Consume`: a single stream of records that any node can serve, regardless of where the partitions' leaders
//! are.

mod reader;
mod responses;

use std::sync::Arc;

use futures::stream::{self, Stream, StreamExt};
use quorate_auth::Operation;
use quorate_gateway::{Caller, TopicKey};
use quorate_proto::v1;
use quorate_types::TopicPartition;
use quorate_wire::ErrorInfo;
use tonic::Status;

pub(crate) use self::reader::{
    FetchPermits, PartitionReader, READ_PERMITS, ReadyResponse, max_fetch_bytes, read_permits,
};
pub(crate) use self::responses::response_limit;
use crate::consumer::starts::partition_starts;
use crate::convert::status::{invalid_request, to_status};
use crate::messages::Messages;
use crate::services::GrpcServices;

impl GrpcServices {
    /// Checks a request and opens its stream.
    pub(crate) async fn consume_stream(
        &self,
        request: &v1::ConsumeRequest,
        caller: &Caller,
    ) -> Result<Messages<v1::ConsumeResponse>, ErrorInfo> {
        let id = request
            .topic_id
            .as_deref()
            .map(quorate_wire::topic_id_from_proto);
        let id = id.transpose().map_err(invalid_request)?;
        let key = TopicKey::new(&request.topic, id);
        let topic = caller
            .topics()
            .for_operation(Operation::Read)
            .find(key)
            .await?;

        // The stream fetches from other nodes for the partitions that they lead.
        let forwarding_caller = caller.forwarding();
        let starts = partition_starts(request, topic.partitions)?;
        let isolation =
            quorate_wire::isolation_from_proto(request.isolation).map_err(invalid_request)?;
        let max_bytes = max_fetch_bytes(request.max_bytes);
        let has_permit_per_partition = starts.len() <= READ_PERMITS;
        let read_permits = read_permits();

        let readers = starts.into_iter().map(|(partition, start)| {
            let id = TopicPartition::new(topic.id, partition);
            let mut reader = PartitionReader::new(
                self,
                &forwarding_caller,
                &topic.name,
                id,
                start,
                max_bytes,
                &read_permits,
            );
            reader.isolation = isolation;
            reader.until_end = request.until_end;
            reader.as_batches = request.batches;
            reader.response_limit = response_limit(request.receive_limit_bytes);
            reader.has_permit_per_partition = has_permit_per_partition;
            read_partition(reader).boxed()
        });

        let responses = stream::select_all(readers);
        // The stream ends after its first error.
        let responses = responses.scan(false, |has_failed, item| {
            let is_open = !*has_failed;
            *has_failed |= item.is_err();
            std::future::ready(is_open.then_some(item))
        });
        Ok(responses.boxed())
    }
}

fn read_partition(
    reader: PartitionReader,
) -> impl Stream<Item = Result<v1::ConsumeResponse, Status>> + Send + 'static {
    let first: Option<(PartitionReader, Arc<FetchPermits>)> = Some((reader, Arc::default()));
    stream::unfold(first, |state| async {
        // The client is asking for the next response, so the previous one has left this node.
        let (mut reader, permits) = state?;
        drop(permits);
        match reader.next_response().await {
            Ok(Some(ready)) => Some((Ok(ready.response), Some((reader, ready.permits)))),
            Ok(None) => None,
            Err(error) => Some((Err(to_status(&error)), None)),
        }
    })
}
