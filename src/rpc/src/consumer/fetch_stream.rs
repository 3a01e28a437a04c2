//! Serves `FetchStream`, which waits for records of many partitions at once and responds to each fetch as soon as it
//! completes. A client needs only one such call to read all partitions that a node leads.

use futures::TryStreamExt;
use futures::future::BoxFuture;
use futures::stream::{self, FuturesUnordered, StreamExt};
use quorate_gateway::{Caller, serve_on_task};
use quorate_net::SharedPermit;
use quorate_proto::v1;
use quorate_types::ErrorCode;
use quorate_wire::ErrorInfo;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;

use crate::convert::status::stream_error;
use crate::messages::Messages;
use crate::services::GrpcServices;

/// Maximum number of fetches in progress on one stream.
const MAX_IN_PROGRESS: usize = 8_192;

/// A response, and the memory that is reserved for its records.
type Fetched = (v1::FetchStreamResponse, Option<SharedPermit>);

/// Serves one stream. It ends when the client has closed its side and has all responses, when the client
/// disconnects, or when it has read no response for
/// [`GrpcConfig::client_read_timeout`](crate::GrpcConfig::client_read_timeout).
pub(crate) fn serve(
    services: GrpcServices,
    requests: Messages<v1::FetchStreamRequest>,
    caller: Caller,
) -> Messages<v1::FetchStreamResponse> {
    let serve = async move |responses| services.serve_fetches(requests, &caller, &responses).await;
    let fetches = serve_on_task(1, serve).boxed();
    let responses = stream::unfold((fetches, None), |(mut fetches, memory)| async {
        // The connection is asking for the next response, so the previous one has left this node.
        drop(memory);
        Some(match fetches.next().await? {
            Ok((response, memory)) => (Ok(response), (fetches, memory)),
            Err(status) => (Err(status), (fetches, None)),
        })
    });
    responses.boxed()
}

impl GrpcServices {
    async fn serve_fetches(
        &self,
        mut requests: Messages<v1::FetchStreamRequest>,
        caller: &Caller,
        responses: &mpsc::Sender<Fetched>,
    ) -> Result<(), Status> {
        let read_timeout = self.config().client_read_timeout;
        let mut fetches: FuturesUnordered<BoxFuture<'_, Fetched>> = FuturesUnordered::new();
        let mut is_open = true;

        while is_open || !fetches.is_empty() {
            let fetched = tokio::select! {
                biased;
                Some(fetched) = fetches.next() => fetched,
                message = requests.try_next(), if is_open && fetches.len() < MAX_IN_PROGRESS => {
                    match message? {
                        Some(request) => fetches.push(Box::pin(self.fetch_one(request, caller))),
                        None => is_open = false,
                    }
                    continue;
                }
                () = responses.closed() => return Ok(()),
            };

            match timeout(read_timeout, responses.send(fetched)).await {
                Ok(Ok(())) => {}
                Ok(Err(_disconnected)) => return Ok(()),
                Err(_elapsed) => {
                    let message =
                        format!("the client has not read a response for {read_timeout:?}");
                    return Err(Status::deadline_exceeded(message));
                }
            }
        }
        Ok(())
    }

    async fn fetch_one(&self, request: v1::FetchStreamRequest, caller: &Caller) -> Fetched {
        use v1::fetch_stream_response::Result as Outcome;
        let v1::FetchStreamRequest {
            request_id,
            request,
        } = request;

        let result = match self.streamed_fetches().try_acquire(&caller.tenant(), 1) {
            Some(_permit) => {
                caller
                    .quotas()
                    .metered(self.fetch_once(request.unwrap_or_default(), caller))
                    .await
            }
            None => {
                let message = "too many fetches are waiting on this node; try again later";
                Err(ErrorInfo::new(ErrorCode::ThrottlingQuotaExceeded, message))
            }
        };

        let (result, memory) = match result {
            Ok((response, memory)) => (Outcome::Response(response), memory),
            Err(error) => {
                caller.usage.count_error();
                (Outcome::Error(stream_error(error)), None)
            }
        };
        let response = v1::FetchStreamResponse {
            request_id,
            result: Some(result),
        };
        (response, memory)
    }
}
