//! `Consumer.Consume`: a single stream of records that any node can serve, regardless of where the partitions' leaders
//! are.

use std::sync::Arc;

use futures::stream::{self, Stream, StreamExt};
use quorate_auth::Operation;
use quorate_gateway::{
    Caller, FetchPermits, PartitionReader, READ_PERMITS, ReadOptions, ResponseFormat,
    StreamReaders, TopicKey, Waiting,
};
use quorate_proto::v1;
use quorate_wire::ErrorInfo;
use tonic::Status;

use crate::consumer::starts::partition_starts;
use crate::convert::records::{response_limit, response_to_proto};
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

        let starts = partition_starts(request, topic.partitions)?;
        let isolation =
            quorate_wire::isolation_from_proto(request.isolation).map_err(invalid_request)?;
        let options = ReadOptions {
            isolation,
            format: if request.batches {
                ResponseFormat::Batches
            } else {
                ResponseFormat::Records
            },
            waiting: if starts.len() <= READ_PERMITS {
                Waiting::PollingWithPermit
            } else {
                Waiting::Polling
            },
            until_end: request.until_end,
            max_fetch_bytes: request.max_bytes,
            response_limit: response_limit(request.receive_limit_bytes),
        };

        let readers = StreamReaders::new(caller, options);
        let readers = starts.into_iter().map(|(partition, start)| {
            read_partition(readers.reader(&topic, partition, start)).boxed()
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
            Ok(Some(response)) => {
                let permits = Arc::clone(&response.permits);
                Some((Ok(response_to_proto(response)), Some((reader, permits))))
            }
            Ok(None) => None,
            Err(error) => Some((Err(to_status(&error)), None)),
        }
    })
}
