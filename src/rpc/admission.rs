//! Admission control (load shedding) of a port. It limits the requests in progress, the long-lived
//! streams, and the bytes of requests that are being received. A request is in progress until its
//! response has been handed to the connection.
//!
//! At a limit a request is refused at once with a typed error, so that no queue grows without bound.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tower::{Layer, Service};

use crate::body::{RequestBody, ResponseBody, ResponseMemory};
use crate::metrics::{CallMetrics, Method, Methods};
use crate::status::overloaded;

/// Limits of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AdmissionLimits {
    /// Requests in progress, from the head of the request to the end of the response. Long-lived
    /// streams do not count.
    pub requests: usize,
    /// Long-lived streams.
    pub streams: usize,
    /// Bytes of produce requests that are being received or decoded.
    pub request_bytes: usize,
    /// The same for all other requests, so that producers cannot block them.
    pub other_bytes: usize,
    /// How long a message may take from its first byte to its last.
    pub receive_timeout: Duration,
}

/// Puts admission control in front of a port's services.
pub fn with_admission_control(
    services: Router,
    port: &'static str,
    limits: AdmissionLimits,
) -> Router {
    services.layer(AdmissionLayer {
        state: Arc::new(PortState {
            requests: Arc::new(Semaphore::new(limits.requests)),
            streams: Arc::new(Semaphore::new(limits.streams)),
            request_bytes: Arc::new(Semaphore::new(limits.request_bytes)),
            other_bytes: Arc::new(Semaphore::new(limits.other_bytes)),
            methods: Methods::of(port),
            limits,
            port,
        }),
    })
}

fn refusal(status: &Status) -> Response {
    status.clone().into_http::<Body>()
}

/// The response to a caller that does not speak gRPC over HTTP/2.
fn not_grpc(is_method: bool) -> Response {
    if is_method {
        let why = "this is a gRPC method, which requires HTTP/2\n";
        return (StatusCode::HTTP_VERSION_NOT_SUPPORTED, why).into_response();
    }
    let why = "not found; this port serves /healthz, /readyz, /metrics, and gRPC over HTTP/2\n";
    (StatusCode::NOT_FOUND, why).into_response()
}

struct PortState {
    requests: Arc<Semaphore>,
    streams: Arc<Semaphore>,
    request_bytes: Arc<Semaphore>,
    other_bytes: Arc<Semaphore>,
    methods: Methods,
    limits: AdmissionLimits,
    port: &'static str,
}

#[derive(Clone)]
struct AdmissionLayer {
    state: Arc<PortState>,
}

impl<S> Layer<S> for AdmissionLayer {
    type Service = Admission<S>;

    fn layer(&self, inner: S) -> Self::Service {
        Admission {
            inner,
            state: Arc::clone(&self.state),
        }
    }
}

#[derive(Clone)]
struct Admission<S> {
    inner: S,
    state: Arc<PortState>,
}

impl<S> Admission<S> {
    /// Acquires a permit for a request or a long-lived stream.
    fn acquire_permit(&self, method: &Method) -> Result<OwnedSemaphorePermit, Status> {
        let PortState { limits, port, .. } = *self.state;
        let (permits, limit, name, what) = if method.streams {
            let what = "too many streams";
            (&self.state.streams, limits.streams, "streams", what)
        } else {
            let what = "too many requests in progress";
            (&self.state.requests, limits.requests, "requests", what)
        };
        Arc::clone(permits).try_acquire_owned().map_err(|_full| {
            crate::metrics::count_shed_request(port, name);
            overloaded(what, &format!("the limit is {limit}"))
        })
    }
}

impl<S> Service<http::Request<Body>> for Admission<S>
where
    S: Service<http::Request<Body>, Response = Response> + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send,
{
    type Response = Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let method = Arc::clone(self.state.methods.get(request.uri().path()));
        // Over TLS, browsers speak HTTP/2, too.
        let content = request.headers().get(http::header::CONTENT_TYPE);
        let is_grpc = method.is_known()
            || content.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"));
        if request.version() < http::Version::HTTP_2 || !is_grpc {
            let response = not_grpc(method.is_known());
            return Box::pin(std::future::ready(Ok(response)));
        }
        let permit = match self.acquire_permit(&method) {
            Ok(permit) => permit,
            Err(status) => return Box::pin(std::future::ready(Ok(refusal(&status)))),
        };
        let mut call_metrics = CallMetrics::start(&method);
        let memory = if method.produces {
            Arc::clone(&self.state.request_bytes)
        } else {
            Arc::clone(&self.state.other_bytes)
        };
        let receive_timeout = self.state.limits.receive_timeout;
        let admitted = request.map(|body| {
            Body::new(RequestBody::new(
                body,
                memory,
                receive_timeout,
                Some(method),
            ))
        });
        let call = self.inner.call(admitted);
        Box::pin(async move {
            let mut response = call.await?;
            let memory = response.extensions_mut().remove::<ResponseMemory>();
            call_metrics.on_response(&response);
            Ok(response
                .map(|body| Body::new(ResponseBody::new(body, permit, memory, call_metrics))))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;

    use http_body::Body as _;

    use super::*;

    #[tokio::test]
    async fn a_request_is_in_progress_until_its_response_has_been_read() {
        let limits = AdmissionLimits {
            requests: 2,
            streams: 1,
            request_bytes: 1 << 20,
            other_bytes: 1 << 20,
            receive_timeout: Duration::from_secs(1),
        };
        let router = Router::new().fallback(|| async { "an answer" });
        let mut port = with_admission_control(router, "test", limits);
        let mut ask = async || {
            let request =
                http::Request::post("/quorate.v1.Admin/ListTopics").version(http::Version::HTTP_2);
            let answer = Service::call(&mut port, request.body(Body::empty()).unwrap());
            answer.await.unwrap()
        };
        let refused = |answer: &Response| answer.headers().contains_key("grpc-status");
        let (mut first, second) = (ask().await, ask().await);
        assert!(!refused(&first) && !refused(&second));
        assert!(refused(&ask().await), "nobody has read the two");
        loop {
            let mut body = Pin::new(first.body_mut());
            if std::future::poll_fn(|cx| body.as_mut().poll_frame(cx))
                .await
                .is_none()
            {
                break;
            }
        }
        drop(first);
        assert!(!refused(&ask().await));
    }
}
