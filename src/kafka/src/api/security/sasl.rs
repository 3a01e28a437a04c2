//! SaslHandshake and SaslAuthenticate: authentication and reauthentication, in every security mode (SEC-15, KIP-368).

use bytes::Bytes;
use kafka_protocol::messages::{SaslAuthenticateResponse, SaslHandshakeResponse};
use quorate_auth::{Login, LoginMethod, ScramMechanism, Secret};
use quorate_types::{ErrorCode, RequestError};

use crate::api::text;
use crate::errors::NONE;
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::{SaslState, Session};

const PLAIN: &str = "PLAIN";
const OAUTHBEARER: &str = "OAUTHBEARER";
const WRONG_AUTHORIZATION_ID: &str = "the authorization id must be empty or the user's name";

pub(crate) fn handshake(
    session: &mut Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let mechanism_name = request.string()?;

    let mut mechanisms = ScramMechanism::ALL.map(ScramMechanism::name).to_vec();
    if session.logins.accepts_plain_secrets() {
        mechanisms.extend([PLAIN, OAUTHBEARER]);
    }
    let scram = ScramMechanism::ALL
        .into_iter()
        .find(|mechanism| mechanism.name() == mechanism_name);

    let code = if !matches!(session.sasl, SaslState::Idle) {
        ErrorCode::IllegalSaslState.number()
    } else if mechanisms.contains(&mechanism_name) {
        session.has_bare_sasl = version == 0;
        session.sasl = match scram {
            Some(mechanism) => SaslState::ScramFirst(mechanism),
            None if mechanism_name == PLAIN => SaslState::Plain,
            None => SaslState::Bearer,
        };
        NONE
    } else {
        let why = match mechanism_name {
            PLAIN | OAUTHBEARER => {
                format!("{mechanism_name} requires TLS; set security.protocol=SASL_SSL")
            }
            _ => format!(
                "the SASL mechanism must be one of {}",
                mechanisms.join(", ")
            ),
        };
        session.logins.refuse(None, why);
        ErrorCode::UnsupportedSaslMechanism.number()
    };

    let response = SaslHandshakeResponse::default().with_error_code(code);
    Ok(Body::of(
        &response.with_mechanisms(mechanisms.into_iter().map(text).collect()),
        version,
    ))
}

pub(crate) async fn authenticate(
    session: &mut Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let message = request.bytes()?;
    request.tags()?;

    let base = SaslAuthenticateResponse::default();
    let response = match step(session, message).await {
        Ok(reply) => {
            let login = session.caller.login();
            let has_token = matches!(
                (&session.sasl, &login.method),
                (SaslState::Idle, LoginMethod::Token(_))
            );
            let lifetime = match login.expires_at {
                Some(end) if has_token && version >= 1 => {
                    (end.millis() - session.gateway().time().millis()).max(0)
                }
                _ => 0,
            };
            base.with_error_message(None)
                .with_auth_bytes(reply)
                .with_session_lifetime_ms(lifetime)
        }
        // Clients give up after any error code here, but they reconnect if the connection is closed (SEC-18).
        Err(error) if error.code.is_retriable() => return Ok(Body::closing()),
        Err(error) => base
            .with_error_code(error.code.number())
            .with_error_message(Some(text(&error.message))),
    };
    Ok(Body::of(&response, version))
}

/// Processes the client's next SASL message and returns the server's reply. After an error, the connection serves no
/// more requests.
pub(crate) async fn step(session: &mut Session, message: &[u8]) -> Result<Bytes, RequestError> {
    let logins = &session.logins;
    let (login, reply) = match std::mem::replace(&mut session.sasl, SaslState::Failed) {
        SaslState::Idle | SaslState::Failed => {
            return Err(RequestError::new(
                ErrorCode::IllegalSaslState,
                "authentication must begin with SaslHandshake",
            ));
        }
        SaslState::ScramFirst(mechanism) => {
            let (exchange, reply) = logins.begin_scram(mechanism, message).await?;
            session.sasl = SaslState::ScramFinal(Box::new(exchange));
            return Ok(reply.into());
        }
        SaslState::ScramFinal(exchange) => logins.finish_scram(*exchange, message).await?,
        SaslState::Plain => {
            let (user, password) = parse_plain(message).map_err(|why| logins.refuse(None, why))?;
            (logins.by_password(user, password).await?, String::new())
        }
        SaslState::Bearer => {
            let malformed = || logins.refuse(None, "the OAUTHBEARER message is malformed");
            let (authorization_id, token) = parse_bearer(message).ok_or_else(malformed)?;
            let login = logins.by_token(&token).await?;
            if !authorization_id.is_empty() && authorization_id != login.principal.as_str() {
                return Err(logins.refuse(Some(&login.principal), WRONG_AUTHORIZATION_ID));
            }
            (login, String::new())
        }
    };

    log_in(session, login).await?;
    session.sasl = SaslState::Idle;
    Ok(reply.into())
}

async fn log_in(session: &mut Session, login: Login) -> Result<(), RequestError> {
    let previous = session.caller.login();
    let is_reauthentication = matches!(
        previous.method,
        LoginMethod::Password(_) | LoginMethod::Token(_)
    );
    if is_reauthentication && previous.principal != login.principal {
        return Err(session.logins.refuse(
            Some(&login.principal),
            "the user cannot change during reauthentication",
        ));
    }

    let has_expired = login
        .expires_at
        .is_some_and(|end| end <= session.gateway().time());
    let client_id = previous.client_id.clone();
    session.set_login(Login { client_id, ..login });

    // As in Kafka, a token that expired within the allowed clock skew does not cause a fatal error. The next request
    // closes the connection, and the client reconnects with a newer token.
    if has_expired {
        return Ok(());
    }

    session.caller.check_login().await?;
    session.tenant = session.caller.on_connection(&session.peer).arrive()?;
    session.open.on_request();
    Ok(())
}

/// Parses a PLAIN message into the user and the password (RFC 4616).
fn parse_plain(message: &[u8]) -> Result<(&str, Secret), &'static str> {
    let parts: Vec<&str> = str::from_utf8(message)
        .unwrap_or_default()
        .split('\0')
        .collect();
    match parts[..] {
        [_, _, ""] => Err("the password is empty"),
        [authorization_id, user, password]
            if authorization_id.is_empty() || authorization_id == user =>
        {
            Ok((user, Secret::new(password)))
        }
        [_, _, _] => Err(WRONG_AUTHORIZATION_ID),
        _ => Err("the PLAIN message is malformed"),
    }
}

/// Parses an OAUTHBEARER message into the authorization ID and the token (RFC 7628).
fn parse_bearer(message: &[u8]) -> Option<(&str, Secret)> {
    let (header, pairs) = str::from_utf8(message).ok()?.split_once('\x01')?;
    let authorization_id = header.strip_prefix("n,")?.strip_suffix(',')?;
    let value = pairs
        .split('\x01')
        .find_map(|pair| pair.strip_prefix("auth="))?;
    let (_, token) = value
        .split_once(' ')
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))?;
    Some((
        authorization_id
            .strip_prefix("a=")
            .unwrap_or(authorization_id),
        Secret::new(token.trim()),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_names_somebody_else_as_authorization_id() {
        let secret = Secret::new("s");
        assert_eq!(parse_plain(b"\0a\0s"), Ok(("a", secret.clone())));
        assert_eq!(parse_plain(b"a\0a\0s"), Ok(("a", secret.clone())));
        assert_eq!(parse_plain(b"root\0a\0s"), Err(WRONG_AUTHORIZATION_ID));
        assert!(parse_plain(b"\0a\0").is_err());
        assert!(parse_plain(b"a\0s").is_err() && parse_plain(b"\0a\0\xff").is_err());
        assert_eq!(
            parse_bearer(b"n,a=root,\x01x=1\x01auth=Bearer s\x01\x01"),
            Some(("root", secret))
        );
        assert_eq!(parse_bearer(b"n,,\x01auth=Basic s\x01\x01"), None);
    }
}
