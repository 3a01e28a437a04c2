//! One call carries successive appends and heartbeats to a member. A call for each would cost headers and three tasks.

use futures::stream::{BoxStream, StreamExt};
use quorate_proto::internal::raft_server::Raft;
use quorate_proto::internal::{RaftReply, RaftRequest};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::peers::Peers;

/// Sends appends to one member, one at a time.
#[derive(Default)]
pub(crate) struct Appender {
    stream: Option<AppendStream>,
    /// The member ran an older release when it was asked for a stream. It gets a call for each append.
    is_unary: bool,
}

struct AppendStream {
    address: String,
    requests: mpsc::Sender<RaftRequest>,
    replies: Streaming<RaftReply>,
}

impl Appender {
    /// If the future fails or is dropped, the stream ends with it. So no later append gets this one's reply.
    pub(crate) async fn append(
        &mut self,
        peers: &Peers,
        address: &str,
        request: RaftRequest,
    ) -> Result<RaftReply, Status> {
        if let Some(stream) = self.stream.take()
            && stream.address == address
            && stream.requests.try_send(request.clone()).is_ok()
        {
            return self.receive(stream).await;
        }
        // A member whose call has failed may come back with a newer release.
        if !std::mem::take(&mut self.is_unary) {
            match AppendStream::open(peers, address, request.clone()).await {
                Ok(stream) => return self.receive(stream).await,
                Err(status) if status.code() == Code::Unimplemented => {}
                Err(status) => return Err(status),
            }
        }
        let reply = peers.client(address)?.append_entries(request).await?;
        self.is_unary = true;
        Ok(reply.into_inner())
    }

    async fn receive(&mut self, mut stream: AppendStream) -> Result<RaftReply, Status> {
        let ended = || Err(Status::unavailable("the member has ended the stream"));
        let reply = stream.replies.next().await.unwrap_or_else(ended)?;
        self.stream = Some(stream);
        Ok(reply)
    }
}

impl AppendStream {
    async fn open(peers: &Peers, address: &str, first: RaftRequest) -> Result<Self, Status> {
        let (requests, queued) = mpsc::channel(1);
        let all = futures::stream::iter([first]).chain(ReceiverStream::new(queued));
        let opened = peers.client(address)?.append_stream(all).await?;
        Ok(Self {
            address: address.to_owned(),
            requests,
            replies: opened.into_inner(),
        })
    }
}

/// Answers each append of a stream as `member` answers a single one, until it refuses one or `stop` is cancelled.
pub(crate) fn answer_appends(
    member: impl Raft + Clone,
    call: Request<Streaming<RaftRequest>>,
    stop: &CancellationToken,
) -> Response<BoxStream<'static, Result<RaftReply, Status>>> {
    let requests = call.into_inner().take_until(stop.clone().cancelled_owned());
    let replies = requests.then(move |next| {
        let service = member.clone();
        async move {
            let reply = service.append_entries(Request::new(next?)).await?;
            Ok(reply.into_inner())
        }
    });
    Response::new(replies.boxed())
}
