//! Reads the responses of a registry, which may be untrusted.

use std::error::Error;

use http::StatusCode;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use quorate_types::{Endpoint, parse_json};
use serde_json::Value;

use crate::error::ClientError;

/// Enough for the largest schema with every character escaped, and for the names of 100,000 subjects.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// The maximum number of objects and arrays in a response. Each takes hundreds of bytes when it is parsed.
const MAX_CONTAINERS: usize = 400_000;
/// A longer error message from a registry is cut off.
const MAX_MESSAGE_CHARS: usize = 16 << 10;

/// Why a request to a schema registry has failed. It never contains credentials.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RegistryError {
    /// The registry has responded with an error.
    #[error("{message}")]
    Refused {
        /// The HTTP status.
        status: u16,
        /// Confluent's code, such as 40401. `None` if the response has none, for example because it is from a proxy.
        error_code: Option<u32>,
        /// The registry's explanation, without control characters other than line breaks.
        message: String,
    },
    /// The connection broke, or the response took too long. It is unknown whether a change was applied.
    #[error("no response from {0}")]
    Connection(String),
    /// The registry cannot be reached, or the URL or the path is invalid.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The response is too large, or is not the expected JSON.
    #[error("the registry's response is invalid: {0}")]
    InvalidResponse(String),
}

impl RegistryError {
    /// Confluent's error code, if the registry has responded with one.
    pub fn error_code(&self) -> Option<u32> {
        match self {
            Self::Refused { error_code, .. } => *error_code,
            _ => None,
        }
    }

    /// Whether the same request may succeed later.
    pub fn is_retriable(&self) -> bool {
        matches!(
            self,
            Self::Refused {
                status: 429 | 500..,
                ..
            } | Self::Connection(_)
                | Self::Client(ClientError::Connection(_) | ClientError::Unreachable(_))
        )
    }
}

pub(super) async fn read_response<B>(
    server: &Endpoint,
    response: http::Response<B>,
) -> Result<Value, RegistryError>
where
    B: hyper::body::Body<Error: Into<Box<dyn Error + Send + Sync>>>,
{
    let status = response.status();
    let mut body = std::pin::pin!(Limited::new(response.into_body(), MAX_RESPONSE_BYTES));

    // Copy each frame, because keeping millions of tiny ones would take far more memory than the limit.
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        match frame {
            Ok(frame) => {
                if let Ok(data) = frame.into_data() {
                    bytes::BufMut::put(&mut bytes, data);
                }
            }
            Err(error) if error.is::<LengthLimitError>() => {
                let why = format!("it is larger than {} MiB", MAX_RESPONSE_BYTES >> 20);
                return Err(RegistryError::InvalidResponse(why));
            }
            Err(error) => return Err(RegistryError::Connection(format!("{server}: {error}"))),
        }
    }

    let containers = bytes.iter().filter(|byte| matches!(byte, b'{' | b'['));
    if containers.count() > MAX_CONTAINERS {
        let why = format!("it has more than {MAX_CONTAINERS} objects and arrays");
        return Err(RegistryError::InvalidResponse(why));
    }
    if !status.is_success() {
        return Err(refusal(server, status, &bytes));
    }
    if bytes.is_empty() {
        return Ok(Value::Null);
    }
    parse_json(&bytes)
        .map_err(|error| RegistryError::InvalidResponse(format!("it is not JSON: {error}")))
}

fn refusal(server: &Endpoint, status: StatusCode, body: &[u8]) -> RegistryError {
    let body = parse_json(body).unwrap_or_default();
    let message = match body["message"].as_str() {
        _ if status.is_redirection() => {
            format!("{server} responded with {status}; use the URL that it redirects to")
        }
        Some(message) if !message.is_empty() => printable(message),
        _ => format!("{server} responded with {status}"),
    };

    RegistryError::Refused {
        status: status.as_u16(),
        error_code: body["error_code"]
            .as_u64()
            .and_then(|code| code.try_into().ok()),
        message,
    }
}

/// Makes a registry's text safe to print in a terminal.
pub(super) fn printable(text: &str) -> String {
    text.chars()
        .filter(|character| *character == '\n' || !character.is_control())
        .take(MAX_MESSAGE_CHARS)
        .collect()
}
