//! The HTTP endpoints on the client port: the web console, and the health, readiness and metrics endpoints for load
//! balancers and orchestrators. The crate's README lists the pages and the numbered rules.

mod actions;
mod address;
mod assets;
mod chart;
mod console;
mod decoding;
mod failover;
mod form;
mod format;
mod guard;
mod layout;
mod live;
mod login;
mod metrics;
mod offset_target;
mod pages;
mod quotas;
mod records;
mod search;

use std::convert::Infallible;
use std::sync::Arc;

use axum::Json;
use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Extension, Path, RawQuery};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use futures::future::BoxFuture;
use futures::stream;
use quorate_auth::{Operation, Resource, Tenant};
use quorate_broker::NotReady;
use quorate_gateway::Gateway;
use quorate_insight::Insight;
use quorate_net::{Peer, SharedLimit, SharedPermit};
use serde_json::{Value, json};

use crate::address::PageUrl;
use crate::console::Console;

pub use crate::console::ConsoleConfig;
pub use crate::failover::{FailoverReport, ProcessState, send_to_dev};
pub use crate::metrics::{Metrics, install as install_metrics};

/// A readiness check. It succeeds if the node participates in the cluster, and otherwise returns the reason.
pub type Readiness = Arc<dyn Fn() -> Result<(), NotReady> + Send + Sync>;

/// Renders the metrics that are computed for each scrape instead of being recorded, in the Prometheus text format.
pub type ComputedMetrics = Arc<dyn Fn() -> BoxFuture<'static, String> + Send + Sync>;

/// The content type of the Prometheus text format.
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The maximum number of concurrent requests for `/metrics`, whose responses are large. A request that exceeds its
/// principal's share is refused (SEC-31). The health endpoints have no such limit.
const MAX_SCRAPES: usize = 4;
/// A response to `/metrics` is handed to the connection in chunks of this many bytes.
const CHUNK_BYTES: usize = 64 << 10;

/// Handles `POST /search/stop?page=URL`.
async fn stop_search(
    Extension(console): Extension<Console>,
    RawQuery(query): RawQuery,
) -> StatusCode {
    let parameters = PageUrl::parse(&format!("?{}", query.unwrap_or_default()));
    let page = PageUrl::parse(parameters.get("page").unwrap_or_default());
    pages::stop_search(&console, &page);
    StatusCode::NO_CONTENT
}

/// Returns the routes of the web console.
pub fn console(gateway: Gateway, insight: Insight, config: ConsoleConfig) -> Router {
    let console = Console::new(gateway, insight, config);
    let pages = [
        "/",
        "/topics",
        "/topics/{topic}",
        "/topics/{topic}/{page}",
        "/registry",
        "/registry/{page}",
        "/groups",
        "/groups/{group}",
        "/groups/{group}/{page}",
        "/create-topic",
        "/links",
        "/links/{link}",
        "/nodes",
        "/nodes/{node}",
        "/clients",
        "/events",
        "/failover",
        "/security",
        "/security/{page}",
        "/find",
    ];
    let router = pages.into_iter().fold(Router::new(), |router, path| {
        router.route(path, get(pages::serve))
    });

    router
        .route("/topics/{topic}/download", get(pages::download))
        .route(login::LOGIN_PAGE, get(login::show).post(login::log_in))
        .route("/logout", post(login::log_out))
        .route("/live", get(live::live))
        .route("/failover/{action}", post(pages::act))
        .route("/do/{action}", post(actions::act))
        .route("/search/stop", post(stop_search))
        .route(
            "/assets/{name}",
            get(|Path(name): Path<String>| async move { assets::serve(&name) }),
        )
        .layer(from_fn_with_state(console, guard::guard))
}

/// Returns the routes for monitoring. `/healthz` succeeds if the process serves requests, and `/readyz` if the node
/// participates in the cluster; neither requires TLS or a login (SEC-12). `/metrics` exists only if `metrics` is set,
/// and requires Describe permission on the cluster.
pub fn router(
    gateway: Gateway,
    readiness: Readiness,
    metrics: Option<(Metrics, ComputedMetrics)>,
) -> Router {
    let ready = move || {
        let response = health(readiness());
        async move { response }
    };
    let router = Router::new()
        .route("/healthz", get(|| async { health(Ok(())) }))
        .route("/readyz", get(ready));
    let Some((recorded, computed)) = metrics else {
        return router;
    };

    let permits = SharedLimit::new(MAX_SCRAPES);
    let render = move |Extension(peer): Extension<Peer>, headers: HeaderMap| async move {
        let caller = match login::identify(&gateway, &peer, &headers).await {
            Ok(caller) => caller,
            Err(error) => return login::error_response(None, &error),
        };
        if let Err(error) = caller
            .authorize(Operation::Describe, Resource::CLUSTER)
            .await
        {
            return login::error_response(Some(&caller), &error);
        }
        if let Err(error) = caller.on_connection(&peer).arrive() {
            return login::error_response(Some(&caller), &error);
        }
        // Scrapes are throttled as urgent requests, because a delayed one would time out and make the node look down.
        if let Err(error) = caller.quotas().throttle_urgent().await {
            return login::error_response(Some(&caller), &error);
        }

        let tenant = caller.tenant();
        let text = async { recorded.render() + &computed().await };
        let response = scrape(&permits, &tenant, text);
        caller.quotas().metered(response).await
    };
    router.route("/metrics", get(render))
}

async fn scrape(
    permits: &SharedLimit,
    tenant: &Tenant,
    text: impl Future<Output = String>,
) -> Response {
    let Some(permit) = permits.try_acquire(tenant, 1) else {
        let message = "too many concurrent requests for /metrics; try again later\n";
        return (StatusCode::SERVICE_UNAVAILABLE, message).into_response();
    };

    (
        [(CONTENT_TYPE, PROMETHEUS_TEXT)],
        body_with_permit(text.await.into(), permit),
    )
        .into_response()
}

/// Returns a body that holds `permit` until the connection has taken the last chunk.
fn body_with_permit(text: Bytes, permit: SharedPermit) -> Body {
    let chunks = stream::unfold((text, permit), |(mut rest, permit)| async move {
        let chunk = rest.split_to(rest.len().min(CHUNK_BYTES));
        (!chunk.is_empty()).then_some((Ok::<_, Infallible>(chunk), (rest, permit)))
    });
    Body::from_stream(chunks)
}

fn health(state: Result<(), NotReady>) -> (StatusCode, Json<Value>) {
    match state {
        Ok(()) => (StatusCode::OK, Json(json!({ "status": "ok" }))),
        Err(reason) => {
            let body = json!({ "status": "unavailable", "reason": reason.to_string() });
            (StatusCode::SERVICE_UNAVAILABLE, Json(body))
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use quorate_auth::Principal;

    use super::*;

    #[test]
    fn what_is_not_ready_says_why() {
        let (status, Json(body)) = health(Err(NotReady::Fenced(None)));
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(
            body["reason"],
            "fenced: the controller has not admitted this node"
        );
        assert_eq!(health(Ok(())).0, StatusCode::OK);
    }

    #[tokio::test]
    async fn only_a_few_metrics_requests_are_answered_at_a_time() {
        let permits = SharedLimit::new(MAX_SCRAPES);
        let admin = Tenant::Privileged;
        let text = || "figures ".repeat(CHUNK_BYTES);
        let scrape_text = || scrape(&permits, &admin, async { text() });
        let mut unread = join_all((0..MAX_SCRAPES).map(|_| scrape_text())).await;
        let refused = scrape(&permits, &admin, async { panic!("nothing is looked up") }).await;
        assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
        let first = unread.remove(0);
        assert_eq!(first.status(), StatusCode::OK);
        let read = axum::body::to_bytes(first.into_body(), usize::MAX).await;
        assert_eq!(read.unwrap(), text());
        assert_eq!(scrape_text().await.status(), StatusCode::OK);
    }

    #[tokio::test]
    async fn unread_metrics_of_one_tenant_do_not_keep_another_out() {
        let permits = SharedLimit::new(MAX_SCRAPES);
        let scrape_as = async |name: &str| {
            let tenant = Tenant::Principal(Principal::new(name).unwrap());
            scrape(&permits, &tenant, async { "figures".to_owned() }).await
        };

        let _unread = join_all((0..MAX_SCRAPES).map(|_| scrape_as("eve"))).await;

        assert_eq!(
            scrape_as("eve").await.status(),
            StatusCode::SERVICE_UNAVAILABLE
        );
        assert_eq!(scrape_as("bob").await.status(), StatusCode::OK);
    }
}
