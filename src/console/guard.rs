//! Keeps other web sites out (console U8), lets only callers in that may describe the cluster (SEC-16), and tells browsers what pages may do.

use std::net::IpAddr;

use axum::Extension;
use axum::extract::{Request, State};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, HOST, ORIGIN, REFERRER_POLICY,
    STRICT_TRANSPORT_SECURITY, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};

use quorate_auth::{LoginMethod, Mode, Operation, Resource};
use quorate_config::ConsoleMode;
use quorate_gateway::Logins;
use quorate_net::Peer;

use crate::console::Console;
use crate::format::error_sentence;
use crate::login::{LOGIN_PAGE, identify, login_page, refuse_program};
use crate::quotas::within_quota;

/// One week. Browsers apply it to every port of the host, so a mistake should not last long.
const HSTS: &str = "max-age=604800";

/// The host without its port, in lower case: `[::1]:7070` is `::1`.
fn host_name(host: &str) -> String {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    };
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// The host that a request names, with its port.
fn requested_host(request: &Request) -> String {
    let header = || Some(request.headers().get(HOST)?.to_str().ok()?.to_owned());
    let authority = request.uri().authority().map(ToString::to_string);
    authority.or_else(header).unwrap_or_default()
}

fn is_localhost(name: &str) -> bool {
    name == "localhost" || name.ends_with(".localhost")
}

/// Whether the cluster refuses clients without TLS (SEC-12).
fn requires_tls(console: &Console) -> bool {
    let (security, mode) = console.gateway().security();
    mode == Mode::On && !security.policy.is_tls_optional
}

/// Whether a browser may use this name. Any name could point here for a while (DNS rebinding), and the pages of its
/// owner could then read and change everything.
fn allows(console: &Console, host: &str) -> bool {
    let name = host_name(host);
    let is = |known: &str| host_name(known) == name;
    let image = console.caller().metadata();
    is_localhost(&name)
        || name.parse::<IpAddr>().is_ok()
        || console.config().hosts.iter().any(|known| is(known))
        || image
            .brokers()
            .values()
            .any(|broker| is(&broker.client.host))
}

/// Checks where a request comes from. Returns the host that it names.
fn check(
    console: &Console,
    peer: &Peer,
    request: &Request,
) -> Result<String, (StatusCode, String)> {
    let text = |headers: &HeaderMap, name| {
        let value = headers.get(name)?.to_str().ok()?;
        Some(value.to_owned())
    };
    let host = requested_host(request);
    if !allows(console, &host) {
        let name = host_name(&host);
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
    let origin = text(request.headers(), ORIGIN).unwrap_or_default();
    if origin.split_once("://").map(|(_, from)| from) != Some(host.as_str()) {
        Logins::new(console.gateway(), peer)
            .refuse(None, "a console form was submitted from another site");
        let why = "The console accepts changes only from its own pages. Programs must use the gRPC or Kafka API.\n";
        return Err((StatusCode::FORBIDDEN, why.to_owned()));
    }
    // A login and the end of a search change nothing.
    let changes = !request.uri().path().starts_with("/search/") && !is_for_everybody(request);
    if console.config().mode == ConsoleMode::ReadOnly && changes {
        let why = "The console is read-only. To allow changes, start the node with --console on.\n";
        return Err((StatusCode::FORBIDDEN, why.to_owned()));
    }
    Ok(host)
}

/// Whether a request needs no right.
fn is_for_everybody(request: &Request) -> bool {
    let path = request.uri().path();
    [LOGIN_PAGE, "/logout"].contains(&path) || path.starts_with("/assets/")
}

/// The console of the request's sender, or the answer if that may not have what it asks for.
async fn admit(
    console: &Console,
    peer: &Peer,
    request: Request,
) -> Result<(Console, Request), Response> {
    let host = check(console, peer, &request).map_err(IntoResponse::into_response)?;
    let target = request
        .uri()
        .path_and_query()
        .map_or("/", |it| it.as_str())
        .to_owned();
    let is_open = is_for_everybody(&request);
    let (head, body) = request.into_parts();
    let is_reading = matches!(head.method, Method::GET | Method::HEAD);
    if requires_tls(console) && !peer.is_encrypted && is_reading {
        return Err(Redirect::temporary(&format!("https://{host}{target}")).into_response());
    }
    let identified = identify(console.gateway(), peer, &head.headers).await;
    let caller = identified.map_err(|error| refuse_program(None, &error))?;
    if let Err(error) = caller.check_login().await {
        return Err((StatusCode::FORBIDDEN, format!("{}\n", error.message)).into_response());
    }
    if !is_open {
        let next = if is_reading { &target } else { "/" };
        // Everybody comes without a login at first. That is no refusal to note.
        if caller.login().method == LoginMethod::None
            && !caller.may(Operation::Describe, Resource::CLUSTER)
        {
            return Err(login_page(StatusCode::UNAUTHORIZED, next, "", None));
        }
        let arrived = caller.on(peer).arrive();
        arrived.map_err(|error| refuse_program(None, &error))?;
        let allowed = caller
            .authorize(Operation::Describe, Resource::CLUSTER)
            .await;
        allowed.map_err(|error| {
            let reason = error_sentence(error.code, &error.message);
            let problem =
                format!("The console requires Describe permission on the cluster: {reason}");
            login_page(StatusCode::FORBIDDEN, next, "", Some(&problem))
        })?;
    }
    Ok((console.for_caller(caller), Request::from_parts(head, body)))
}

/// Handles an admitted request within its sender's share of the requests (SEC-31) and its quota (SEC-30).
async fn handle(console: &Console, mut request: Request, next: Next) -> Response {
    request.extensions_mut().insert(console.clone());
    // The login page may wait for its turn, and must not keep others out meanwhile.
    if is_for_everybody(&request) {
        return next.run(request).await;
    }

    let Some(_permit) = console.admit_request() else {
        let why = "too many concurrent requests; try again later\n";
        return (StatusCode::SERVICE_UNAVAILABLE, why).into_response();
    };
    let response = within_quota(console.caller(), next.run(request)).await;
    response.unwrap_or_else(|error| refuse_program(None, &error))
}

/// Handles a request only if it comes from the console's own pages and its sender may see them, and adds the headers of
/// every response.
pub(crate) async fn guard(
    State(console): State<Console>,
    Extension(peer): Extension<Peer>,
    request: Request,
    next: Next,
) -> Response {
    // On localhost, the header would force https on every other program that a developer runs.
    let pins_https = peer.is_encrypted
        && requires_tls(&console)
        && !is_localhost(&host_name(&requested_host(&request)));

    let (mut response, nodes) = match admit(&console, &peer, request).await {
        Ok((own, admitted)) => {
            let response = handle(&own, admitted, next).await;
            (response, own.other_nodes().join(" "))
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
    if pins_https {
        headers.insert(STRICT_TRANSPORT_SECURITY, HeaderValue::from_static(HSTS));
    }
    let cached = headers.entry(CACHE_CONTROL);
    cached.or_insert(HeaderValue::from_static("no-store"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_does_not_belong_to_the_name() {
        for (host, name) in [
            ("Quorate.Example:7070", "quorate.example"),
            ("[::1]:7070", "::1"),
            ("127.0.0.1", "127.0.0.1"),
            ("a.", "a"),
        ] {
            assert_eq!(host_name(host), name);
        }
    }
}
