//! Authentication for the console: the login page, the session cookie and the `Authorization` header (SEC-16).

use axum::Extension;
use axum::body::Bytes;
use axum::extract::RawQuery;
use axum::http::header::{AUTHORIZATION, COOKIE, SET_COOKIE, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{Html as HtmlResponse, IntoResponse, Redirect, Response};
use maud::html;
use quorate_auth::{COOKIE_LIFETIME, Login, LoginMethod, Secret};
use quorate_gateway::{Caller, Gateway, Logins};
use quorate_net::Peer;
use quorate_types::{ErrorCode, RequestError};

use crate::address::PageUrl;
use crate::console::Console;
use crate::format::{error_sentence, with_code};
use crate::layout::{bare_document, heading};

pub(crate) const LOGIN_PAGE: &str = "/login";

/// The name of the session cookie. It includes the cluster ID, because browsers send a cookie to every port of a host.
fn cookie_name(gateway: &Gateway) -> String {
    let caller = gateway.caller(Login::node());
    let cluster = caller.metadata().cluster_id();
    format!(
        "quorate-{}",
        cluster.map(|id| id.to_string()).unwrap_or_default()
    )
}

/// Identifies the sender of a request. The cookie of a session that has ended is ignored.
///
/// # Errors
/// Fails if the `Authorization` header is invalid.
pub(crate) async fn identify(
    gateway: &Gateway,
    peer: &Peer,
    headers: &HeaderMap,
) -> Result<Caller, RequestError> {
    let header = headers.get(AUTHORIZATION).map(|value| value.as_bytes());
    let login = Logins::new(gateway, peer).by_header(peer, header).await?;

    let name = cookie_name(gateway);
    let lines = headers
        .get_all(COOKIE)
        .into_iter()
        .filter_map(|line| line.to_str().ok());
    let cookie = lines
        .flat_map(|line| line.split(';'))
        .find_map(|pair| pair.trim().strip_prefix(&name)?.strip_prefix('='));
    // The `Authorization` header takes precedence over the cookie.
    let session = match cookie {
        Some(cookie) if header.is_none() => gateway.security_settings().read_cookie(&login, cookie),
        _ => None,
    };
    if let Some(caller) = session.map(|session| gateway.caller(session).forwarding())
        && caller.check_login().await.is_ok()
    {
        return Ok(caller);
    }

    Ok(gateway.caller(login).forwarding())
}

/// Converts an authentication, authorization or quota error to a plain-text response.
pub(crate) fn error_response(caller: Option<&Caller>, error: &RequestError) -> Response {
    let text = format!("{}\n", error.message);
    let has_login = caller.is_some_and(|caller| caller.login().method != LoginMethod::None);

    match error.code {
        code if code.is_retriable() => (StatusCode::SERVICE_UNAVAILABLE, text).into_response(),
        ErrorCode::ClusterAuthorizationFailed if has_login => {
            (StatusCode::FORBIDDEN, text).into_response()
        }
        _ => (
            StatusCode::UNAUTHORIZED,
            [(WWW_AUTHENTICATE, "Basic realm=\"Quorate\"")],
            text,
        )
            .into_response(),
    }
}

/// The page to redirect to after a login. It is always a local path, which prevents open redirects.
fn next_page(url: &PageUrl) -> &str {
    let is_local = |path: &&str| {
        path.starts_with('/')
            && !path.starts_with("//")
            && path
                .bytes()
                .all(|byte| byte.is_ascii_graphic() && byte != b'\\')
    };
    url.get("next").filter(is_local).unwrap_or("/")
}

/// Renders the login page, which reveals nothing about the cluster. `problem` must be a complete sentence.
pub(crate) fn login_page(
    status: StatusCode,
    next: &str,
    user: &str,
    problem: Option<&str>,
) -> Response {
    let subtitle = html! {
        "Log in as a user created with " code { "quorate user create" } ". "
        "Sessions are kept per host name, so you need to log in again when the console fails over to a node on \
         another host."
    };

    let body = html! {
        (heading(&html! { "Log in" }, &subtitle, None))
        section.panel {
            form.change method="post" action=(LOGIN_PAGE) {
                input type="hidden" name="next" value=(next);
                label { "User" input name="user" value=(user) autocomplete="username" autocapitalize="none" required autofocus; }
                label { "Password" input type="password" name="password" autocomplete="current-password" required; }
                @if let Some(problem) = problem { p.bad role="alert" { (with_code(problem)) } }
                button.go { "Log in" }
            }
        }
    };

    (
        status,
        HtmlResponse(bare_document("Log in", &body).into_string()),
    )
        .into_response()
}

/// Handles `GET /login?next=PATH`.
pub(crate) async fn show(RawQuery(query): RawQuery) -> Response {
    let url = PageUrl::parse(&format!("?{}", query.unwrap_or_default()));
    login_page(StatusCode::OK, next_page(&url), "", None)
}

fn with_cookie(
    console: &Console,
    value: &str,
    max_age_seconds: u64,
    response: impl IntoResponse,
) -> Response {
    let secure = if console.caller().login().is_encrypted {
        "; Secure"
    } else {
        ""
    };
    let name = cookie_name(console.gateway());
    let cookie = format!(
        "{name}={value}; Max-Age={max_age_seconds}; Path=/; HttpOnly; SameSite=Lax{secure}"
    );

    ([(SET_COOKIE, cookie)], response).into_response()
}

/// Handles `POST /login`.
pub(crate) async fn log_in(
    Extension(console): Extension<Console>,
    Extension(peer): Extension<Peer>,
    body: Bytes,
) -> Response {
    let form = PageUrl::parse(&format!("?{}", String::from_utf8_lossy(&body)));
    let [user, password] = ["user", "password"].map(|name| form.get(name).unwrap_or_default());

    let gateway = console.gateway();
    match Logins::new(gateway, &peer)
        .by_password(user, Secret::new(password))
        .await
    {
        Ok(login) => {
            let cookie = gateway
                .security_settings()
                .cookie_for(&login, gateway.time());
            with_cookie(
                &console,
                &cookie.unwrap_or_default(),
                COOKIE_LIFETIME.as_secs(),
                Redirect::to(next_page(&form)),
            )
        }
        Err(error) => login_page(
            StatusCode::FORBIDDEN,
            next_page(&form),
            user,
            Some(&error_sentence(error.code, &error.message)),
        ),
    }
}

/// Handles `POST /logout`. The browser's cookie is cleared even if the session cannot be invalidated.
pub(crate) async fn log_out(Extension(console): Extension<Console>) -> Response {
    let response = match console.caller().log_out().await {
        Ok(()) => Redirect::to(LOGIN_PAGE).into_response(),
        Err(error) => {
            let problem = format!(
                "This browser is logged out, but your session may still be valid. Log in and out again later. {}",
                error_sentence(error.code, &error.message)
            );
            login_page(StatusCode::SERVICE_UNAVAILABLE, "/", "", Some(&problem))
        }
    };
    with_cookie(&console, "", 0, response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_never_leads_to_another_site() {
        for (query, next) in [
            ("?next=/topics%3Fq%3Da", "/topics?q=a"),
            ("?next=//evil.test", "/"),
            ("?next=/%5Cevil.test", "/"),
            ("?next=/%09/evil.test", "/"),
            ("?next=https://evil.test", "/"),
        ] {
            assert_eq!(next_page(&PageUrl::parse(query)), next);
        }
    }
}
