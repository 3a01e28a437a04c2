//! Sends successive appends and heartbeats to a member over one gRPC stream. A separate call for each would cost a
//! set of headers and three tasks.

use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use quorate_proto::internal::{RaftReply, RaftRequest};
use quorate_types::NodeId;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use crate::network::peers::Peers;

/// Sends appends to one member, one at a time.
#[derive(Default)]
pub(crate) struct Appender {
    stream: Option<AppendStream>,
}

struct AppendStream {
    address: String,
    requests: mpsc::Sender<RaftRequest>,
    replies: Streaming<RaftReply>,
}

impl Appender {
    /// Sends an append and waits for its reply. If the future fails or is dropped, the stream is closed, so that a later
    /// append cannot receive this one's reply.
    pub(crate) async fn append(
        &mut self,
        peers: &Peers,
        node: NodeId,
        address: &str,
        request: RaftRequest,
    ) -> Result<RaftReply, Status> {
        if let Some(stream) = self.stream.take()
            && stream.address == address
            && stream.requests.try_send(request.clone()).is_ok()
        {
            return self.receive(stream).await;
        }

        let stream = AppendStream::open(peers, node, address, request).await?;
        self.receive(stream).await
    }

    async fn receive(&mut self, mut stream: AppendStream) -> Result<RaftReply, Status> {
        let end_of_stream = || Err(Status::unavailable("the member has ended the stream"));
        let reply = stream.replies.next().await.unwrap_or_else(end_of_stream)?;
        self.stream = Some(stream);
        Ok(reply)
    }
}

impl AppendStream {
    async fn open(
        peers: &Peers,
        node: NodeId,
        address: &str,
        first: RaftRequest,
    ) -> Result<Self, Status> {
        let (requests, queued) = mpsc::channel(1);
        let messages = futures::stream::iter([first]).chain(ReceiverStream::new(queued));
        let mut client = peers.client(Some(node), address)?;
        let response = client.append_stream(messages).await?;
        Ok(Self {
            address: address.to_owned(),
            requests,
            replies: response.into_inner(),
        })
    }
}

/// Passes each append of a stream to `append`, until that fails or `stop` is canceled.
pub(crate) fn serve_appends<F>(
    append: impl FnMut(RaftRequest) -> F + Send + 'static,
    call: Request<Streaming<RaftRequest>>,
    stop: &CancellationToken,
) -> Response<BoxStream<'static, Result<RaftReply, Status>>>
where
    F: Future<Output = Result<RaftReply, Status>> + Send + 'static,
{
    let requests = call.into_inner().take_until(stop.clone().cancelled_owned());
    Response::new(requests.and_then(append).boxed())
}
