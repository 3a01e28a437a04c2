//! Keeps the pages of other sites from using a visitor's browser to reach the API (SEC-39).

use axum::response::{IntoResponse, Response};
use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_METHOD, HOST, ORIGIN, VARY,
};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use quorate_auth::LoginMethod;
use quorate_gateway::{Caller, Logins, host_name};
use quorate_net::Peer;
use quorate_types::ErrorCode;

use crate::problem::Problem;
use crate::state::HttpApi;

/// The endings of names that cannot be registered in the public DNS.
const PRIVATE_DOMAINS: [&str; 3] = [".local", ".internal", ".svc"];

/// The origin of a page that may use the API.
pub(crate) enum AllowedOrigin {
    Listed(HeaderValue),
    /// Any page may read, but the browser must not add its user's credentials.
    Any,
}

impl AllowedOrigin {
    pub(crate) fn add_headers(self, headers: &mut HeaderMap) {
        let origin = match self {
            Self::Listed(origin) => {
                headers.insert(
                    ACCESS_CONTROL_ALLOW_CREDENTIALS,
                    HeaderValue::from_static("true"),
                );
                origin
            }
            Self::Any => HeaderValue::from_static("*"),
        };
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(
            ACCESS_CONTROL_EXPOSE_HEADERS,
            HeaderValue::from_static("etag, retry-after"),
        );
        headers.insert(VARY, HeaderValue::from_static("origin"));
    }
}

/// Checks the origin of a request from a page. Browsers name it in every POST, and in every request whose response a page
/// of another origin could read. Returns `None` for any other request.
pub(crate) fn check_origin(
    api: &HttpApi,
    peer: &Peer,
    head: &Parts,
) -> Result<Option<AllowedOrigin>, Problem> {
    let Some(header) = head.headers.get(ORIGIN) else {
        return Ok(None);
    };
    let origin = String::from_utf8_lossy(header.as_bytes()).to_ascii_lowercase();
    let allowed = &api.config.allowed_origins;
    // Sandboxed pages of any site have the origin `null`.
    if origin.contains("://")
        && allowed
            .iter()
            .any(|other| other.trim_end_matches('/') == origin)
    {
        return Ok(Some(AllowedOrigin::Listed(header.clone())));
    }

    let planned_method = head.headers.get(ACCESS_CONTROL_REQUEST_METHOD);
    let reads = head.method == Method::GET
        || (head.method == Method::OPTIONS && planned_method.is_some_and(|method| method == "GET"));
    if reads && allowed.iter().any(|other| other == "*") {
        return Ok(Some(AllowedOrigin::Any));
    }

    Logins::new(&api.gateway, peer).refuse(None, "a page of another site has called the HTTP API");
    let message = format!(
        "pages from {origin} may not use this API; to allow that, add the origin to http-allowed-origins"
    );
    Err(Problem::new(ErrorCode::ClusterAuthorizationFailed, message))
}

pub(crate) fn preflight_response() -> Response {
    let headers = [
        (ACCESS_CONTROL_ALLOW_METHODS, "GET, POST"),
        (
            ACCESS_CONTROL_ALLOW_HEADERS,
            "authorization, client-id, content-type, idempotency-key, if-match, last-event-id",
        ),
        (ACCESS_CONTROL_MAX_AGE, "600"),
    ];
    (StatusCode::NO_CONTENT, headers).into_response()
}

/// Refuses a request that may come from DNS rebinding, with which a page makes the node its own origin. Such a page has no
/// login, and cannot use TLS, because the node has no certificate for its name.
pub(crate) fn check_host(
    api: &HttpApi,
    peer: &Peer,
    head: &Parts,
    caller: &Caller,
) -> Result<(), Problem> {
    if peer.is_encrypted || caller.login().method != LoginMethod::None {
        return Ok(());
    }

    let header = || head.headers.get(HOST)?.to_str().ok();
    let name = host_name(head.uri.host().or_else(header).unwrap_or_default());
    let is_private =
        !name.contains('.') || PRIVATE_DOMAINS.iter().any(|domain| name.ends_with(domain));
    if is_private || api.gateway.is_known_host(&name, &api.config.host_names) {
        return Ok(());
    }
    let message = format!(
        "the node does not accept the host name {name:?} without TLS or a login; use its IP address or its advertised \
         name, or add the name to console-hosts"
    );
    Err(Problem::invalid(message).with_status(StatusCode::MISDIRECTED_REQUEST))
}
