//! Limits the requests that the client port serves outside of its admission control (SEC-32).

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use http_body_util::BodyExt;
use quorate_gateway::MAX_UNIDENTIFIED_CALLS;
use quorate_net::Peer;
use tokio::sync::Semaphore;

/// The only stream that is served without a login.
const HEALTH_WATCH: &str = "/grpc.health.v1.Health/Watch";

/// Limits the requests to the console and the health checks, which have no admission control of their own. A request
/// needs a permit only if its connection is unauthenticated. A health watch always needs one.
pub(crate) fn with_limit_before_login(services: Router) -> Router {
    let shared = Arc::new(Semaphore::new(MAX_UNIDENTIFIED_CALLS));
    services.route_layer(from_fn_with_state(shared, limit_before_login))
}

async fn limit_before_login(
    State(shared): State<Arc<Semaphore>>,
    request: Request,
    next: Next,
) -> Response {
    let is_watch = request.uri().path() == HEALTH_WATCH;
    let permit = match request.extensions().get::<Peer>() {
        Some(peer) if is_watch || peer.is_pending() => peer.begin_unidentified_call(&shared),
        _ => return next.run(request).await,
    };
    let Some(permit) = permit else {
        let why = "too many unauthenticated requests; try again later\n";
        return (StatusCode::SERVICE_UNAVAILABLE, why).into_response();
    };

    let response = next.run(request).await;
    if !is_watch {
        return response;
    }
    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            // The closure owns the permit, so it is held until the body is dropped.
            let _permit = &permit;
            frame
        }))
    })
}
