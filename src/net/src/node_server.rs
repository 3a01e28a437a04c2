//! The HTTP/2 server of the internal port, which other nodes connect to. Unlike tonic's server, it can move a
//! connection to another Tokio runtime (S25).

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::{HeaderMap, Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::transport::server::Connected;
use tower::{Service, ServiceExt};
use tracing::debug;

use crate::connection::Connection;
use crate::connector::{
    CONNECTION_WINDOW, FRAME_BYTES, SERVER_KEEPALIVE_INTERVAL, SERVER_KEEPALIVE_TIMEOUT,
    STREAM_WINDOW,
};

/// Maps the path and headers of a request to the runtime that should take over its connection, if any. A connection
/// moves at most once.
pub type RuntimeChoice = Arc<dyn Fn(&str, &HeaderMap) -> Option<Handle> + Send + Sync>;

/// Spawns the calls of a connection on the runtime that currently owns the connection.
#[derive(Clone)]
struct CallExecutor(Arc<OnceLock<Handle>>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for CallExecutor {
    fn execute(&self, call: F) {
        match self.0.get() {
            Some(runtime) => runtime.spawn(call),
            None => tokio::spawn(call),
        };
    }
}

/// Serves connections, each with at most `max_streams` concurrent calls. After `cancel`, it accepts no new connections
/// or calls, and returns when the running calls have ended. Each request has its [`Peer`](crate::Peer) as an extension.
pub async fn serve_http2<S, B>(
    incoming: impl Stream<Item = io::Result<Connection>>,
    service: S,
    max_streams: u32,
    choose_runtime: RuntimeChoice,
    cancel: CancellationToken,
) where
    S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible, Future: Send>,
    S: Clone + Send + 'static,
    B: http_body::Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + 'static,
{
    let tasks = TaskTracker::new();
    let accepting = async {
        let mut connections = pin!(incoming);
        while let Some(Ok(connection)) = connections.next().await {
            let new_runtime = Arc::clone(&connection.new_runtime);
            let peer = connection.connect_info();
            let service = service.clone();
            let choose_runtime = Arc::clone(&choose_runtime);
            let runtime_slot = Arc::clone(&new_runtime);
            let calls = service_fn(move |mut request: Request<Incoming>| {
                if let Some(runtime) = choose_runtime(request.uri().path(), request.headers()) {
                    runtime_slot.get_or_init(|| runtime);
                }
                request.extensions_mut().insert(peer.clone());
                service.clone().oneshot(request)
            });

            let http2 = Builder::new(CallExecutor(Arc::clone(&new_runtime)))
                .timer(TokioTimer::new())
                .max_concurrent_streams(max_streams)
                // Disable this limit. It closes the connection after a total number of stream resets, and any call
                // that is refused before its request was read may add to that total.
                .max_local_error_reset_streams(None)
                .max_frame_size(FRAME_BYTES)
                .initial_stream_window_size(STREAM_WINDOW)
                .initial_connection_window_size(CONNECTION_WINDOW)
                .keep_alive_interval(SERVER_KEEPALIVE_INTERVAL)
                .keep_alive_timeout(SERVER_KEEPALIVE_TIMEOUT)
                .serve_connection(TokioIo::new(connection), calls);

            let cancel = cancel.clone();
            let serving = tasks.track_future(async move {
                let mut http2 = pin!(http2);
                let result = match cancel.run_until_cancelled(&mut http2).await {
                    Some(result) => result,
                    None => {
                        http2.as_mut().graceful_shutdown();
                        http2.await
                    }
                };
                if let Err(error) = result {
                    debug!(%error, "the connection of a node failed");
                }
            });
            tokio::spawn(run_until_moved(serving, new_runtime));
        }
    };

    cancel.run_until_cancelled(accepting).await;
    tasks.close();
    tasks.wait().await;
}

/// Drives a connection until it ends or one of its requests selects another runtime, which then takes it over.
async fn run_until_moved(
    connection: impl Future<Output = ()> + Send + 'static,
    new_runtime: Arc<OnceLock<Handle>>,
) {
    let mut serving = Box::pin(connection);
    let next_runtime = poll_fn(|cx| match serving.as_mut().poll(cx) {
        Poll::Ready(()) => Poll::Ready(None),
        Poll::Pending if new_runtime.get().is_some() => Poll::Ready(new_runtime.get()),
        Poll::Pending => Poll::Pending,
    });
    if let Some(runtime) = next_runtime.await {
        runtime.spawn(serving);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use std::thread;
    use std::time::Duration;

    use http_body_util::{BodyExt, Full};
    use quorate_types::Endpoint;
    use tokio::net::TcpListener;

    use super::*;
    use crate::tls::NodeTls;
    use crate::{Channel, ConnectionLimits, Connector, Handshakes, accept};

    fn runtime_named(name: &str) -> tokio::runtime::Runtime {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let builder = builder.worker_threads(1).thread_name(name);
        builder.enable_all().build().unwrap()
    }

    /// The name of the thread that has served the call.
    async fn call(channel: &Channel, path: &str) -> Bytes {
        let request = Request::post(path).body(tonic::body::Body::empty());
        let response = channel.clone().oneshot(request.unwrap()).await.unwrap();
        response.into_body().collect().await.unwrap().to_bytes()
    }

    #[test]
    fn a_connection_that_has_moved_does_not_need_its_first_runtime() {
        let [first, second, client] = ["first", "second", "client"].map(runtime_named);
        let listener = first.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = Endpoint {
            host: "127.0.0.1".into(),
            port: listener.local_addr().unwrap().port(),
        };
        let other = second.handle().clone();
        first.spawn(async move {
            let limits = ConnectionLimits {
                connections: 9,
                idle: Duration::from_secs(60),
                first_byte: Duration::from_secs(60),
            };
            let handshakes = Handshakes::with_nodes(NodeTls::default());
            let incoming = accept(listener, "test", limits, handshakes, None);
            let service = tower::service_fn(async |_| {
                let name = thread::current().name().unwrap().to_owned();
                Ok(Response::new(Full::new(Bytes::from(name))))
            });
            let choice: RuntimeChoice =
                Arc::new(move |path, _| (path == "/move").then(|| other.clone()));
            serve_http2(incoming, service, 9, choice, CancellationToken::new()).await;
        });
        let (release, blocked) = std::sync::mpsc::channel::<()>();
        client.block_on(async {
            let connector = Connector::between_nodes(&NodeTls::default());
            let channel = connector.connect(&address, None).await.unwrap();
            assert_eq!(call(&channel, "/stay").await, "first");
            assert_eq!(call(&channel, "/move").await, "second");
            first.spawn(async move { blocked.recv() });
            for _ in 0..100 {
                assert_eq!(call(&channel, "/stay").await, "second");
            }
        });
        drop(release);
    }
}
