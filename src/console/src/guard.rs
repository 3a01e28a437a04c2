//! The middleware in front of every console route.
//!
//! It rejects requests that originate from other websites (console U8), admits only authorized callers (SEC-16),
//! and adds the security headers to every response.

use axum::Extension;
use axum::extract::{Request, State};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, HOST, ORIGIN, REFERRER_POLICY,
    STRICT_TRANSPORT_SECURITY, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};

use quorate_auth::{LoginMethod, Mode, Operation, Resource};
use quorate_config::ConsoleMode;
use quorate_gateway::{Clients, Logins, client_span, host_name, is_localhost};
use quorate_net::Peer;
use tracing::Instrument;

use crate::address::PageUrl;
use crate::console::Console;
use crate::format::error_sentence;
use crate::login::{LOGIN_PAGE, error_response, identify, login_page};
use crate::pages::is_topic_page;
use crate::quotas::within_quota;

/// The HSTS lifetime of one week. Browsers apply HSTS to every port of the host, so a mistake should expire soon.
const HSTS: &str = "max-age=604800";

/// The host and port to which a request is addressed.
fn requested_host(request: &Request) -> String {
    let header = || Some(request.headers().get(HOST)?.to_str().ok()?.to_owned());
    let authority = request.uri().authority().map(ToString::to_string);
    authority.or_else(header).unwrap_or_default()
}

/// Whether the cluster refuses clients without TLS (SEC-12).
fn requires_tls(console: &Console) -> bool {
    let (security, mode) = console.gateway().security();
    mode == Mode::On && !security.policy.is_tls_optional
}

/// Checks a request's host and origin, and that it changes nothing in a read-only console. Returns the host.
fn check(
    console: &Console,
    peer: &Peer,
    request: &Request,
) -> Result<String, (StatusCode, String)> {
    let host = requested_host(request);
    let name = host_name(&host);
    if !console
        .gateway()
        .is_known_host(&name, &console.config().hosts)
    {
        return Err((
            StatusCode::MISDIRECTED_REQUEST,
            format!(
                "The console does not accept the host name {name:?}. Use the node's IP address or advertised \
                 name, or add the name to the console-hosts setting.\n"
            ),
        ));
    }

    if matches!(*request.method(), Method::GET | Method::HEAD) {
        return Ok(host);
    }

    let origin = request.headers().get(ORIGIN);
    let origin = origin
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let origin_host = origin.split_once("://").map(|(_scheme, host)| host);
    if origin_host != Some(host.as_str()) {
        Logins::new(console.gateway(), peer)
            .refuse(None, "a console form was submitted from another site");
        let message = "The console accepts changes only from its own pages. Programs must use the HTTP API (/v1/openapi.json), gRPC or Kafka's protocol.\n";
        return Err((StatusCode::FORBIDDEN, message.to_owned()));
    }

    // Logging in or out and stopping a search are allowed even in a read-only console.
    let is_change = !request.uri().path().starts_with("/search/") && !is_public_route(request);
    if console.config().mode == ConsoleMode::ReadOnly && is_change {
        let message =
            "The console is read-only. To allow changes, start the node with --console on.\n";
        return Err((StatusCode::FORBIDDEN, message.to_owned()));
    }
    Ok(host)
}

/// Whether a request needs no permission.
fn is_public_route(request: &Request) -> bool {
    let path = request.uri().path();
    [LOGIN_PAGE, "/logout"].contains(&path) || path.starts_with("/assets/")
}

/// Whether a route is open to users who may not describe the cluster. Its handler checks the permission for the topic.
fn is_topic_route(url: &PageUrl) -> bool {
    let segments = url.segments();
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
    is_topic_page(url)
        || matches!(
            segments[..],
            ["topics", _, "download"] | ["do", "produce"] | ["search", "stop"] | ["live"]
        )
}

/// Authenticates and authorizes a request. Returns the console for its sender, or the response that rejects it.
async fn admit(
    console: &Console,
    peer: &Peer,
    request: Request,
) -> Result<(Console, Request), Response> {
    let host = check(console, peer, &request).map_err(IntoResponse::into_response)?;
    let target = request
        .uri()
        .path_and_query()
        .map_or("/", |target| target.as_str())
        .to_owned();
    let is_public = is_public_route(&request);
    let (head, body) = request.into_parts();
    let is_reading = matches!(head.method, Method::GET | Method::HEAD);

    if requires_tls(console) && !peer.is_encrypted && is_reading {
        return Err(Redirect::temporary(&format!("https://{host}{target}")).into_response());
    }

    let caller = identify(console.gateway(), peer, &head.headers).await;
    let mut caller = caller.map_err(|error| error_response(None, &error))?;
    if let Err(error) = caller.check_login().await {
        return Err((StatusCode::FORBIDDEN, format!("{}\n", error.message)).into_response());
    }

    if !is_public {
        let next = if is_reading { &target } else { "/" };
        // Every visitor starts without a login, so this is not recorded as a denied request.
        let may_describe = caller.may(Operation::Describe, Resource::CLUSTER);
        if caller.login().method == LoginMethod::None && !may_describe {
            return Err(login_page(StatusCode::UNAUTHORIZED, next, "", None));
        }

        let clients = Clients::new(console.gateway());
        caller.usage = clients.track_request(peer, caller.login(), &head.headers);
        caller
            .on_connection(peer)
            .arrive()
            .map_err(|error| error_response(None, &error))?;

        // No expensive work may be done for a user without any permission (SEC-34).
        if !may_describe && caller.has_permissions() {
            let url = PageUrl::parse(&target);
            if url.path() == "/" {
                return Err(Redirect::to("/topics").into_response());
            }
            if is_topic_route(&url) {
                return Ok((console.for_caller(caller), Request::from_parts(head, body)));
            }
        }

        let authorization = caller
            .authorize(Operation::Describe, Resource::CLUSTER)
            .await;
        authorization.map_err(|error| {
            let reason = error_sentence(error.code, &error.message);
            let problem =
                format!("This page requires Describe permission on the cluster: {reason}");
            login_page(StatusCode::FORBIDDEN, next, "", Some(&problem))
        })?;
    }

    Ok((console.for_caller(caller), Request::from_parts(head, body)))
}

/// Handles an admitted request, subject to its sender's limit on concurrent requests (SEC-31) and quota (SEC-30).
async fn handle(console: &Console, mut request: Request, next: Next) -> Response {
    request.extensions_mut().insert(console.clone());
    // A login may have to wait in a queue, and must not hold a request permit meanwhile.
    if is_public_route(&request) {
        return next.run(request).await;
    }

    let Some(_permit) = console.admit_request() else {
        let message = "too many concurrent requests; try again later\n";
        return (StatusCode::SERVICE_UNAVAILABLE, message).into_response();
    };
    let span = client_span(console.caller(), "console", None);
    let response = within_quota(console.caller(), next.run(request))
        .instrument(span)
        .await;
    response.unwrap_or_else(|error| error_response(None, &error))
}

/// Handles a request if it comes from the console's own pages and its sender is authorized, and adds the security
/// headers to the response.
pub(crate) async fn guard(
    State(console): State<Console>,
    Extension(peer): Extension<Peer>,
    request: Request,
    next: Next,
) -> Response {
    // The HSTS header is not sent for localhost, where it would force HTTPS on every other program that a developer runs.
    let sends_hsts = peer.is_encrypted
        && requires_tls(&console)
        && !is_localhost(&host_name(&requested_host(&request)));

    let (mut response, nodes) = match admit(&console, &peer, request).await {
        Ok((console, request)) => {
            let response = handle(&console, request, next).await;
            (response, console.other_nodes().join(" "))
        }
        Err(refusal) => (refusal, String::new()),
    };

    let policy = format!(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; base-uri 'none'; \
         frame-ancestors 'none'; form-action 'self' {nodes}; connect-src 'self' {nodes}"
    );
    let headers = response.headers_mut();
    if let Ok(value) = HeaderValue::from_str(&policy) {
        headers.insert(CONTENT_SECURITY_POLICY, value);
    }
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("same-origin"));
    if sends_hsts {
        headers.insert(STRICT_TRANSPORT_SECURITY, HeaderValue::from_static(HSTS));
    }
    headers
        .entry(CACHE_CONTROL)
        .or_insert(HeaderValue::from_static("no-store"));

    response
}
