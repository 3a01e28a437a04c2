//! Receives the body of a request.

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http::StatusCode;
use http_body::Body as _;
use http_body_util::BodyExt;
use quorate_gateway::{Admission, Caller, MEMORY_TIMEOUT};
use quorate_net::SharedPermit;
use quorate_types::{ByteSize, ErrorCode};
use tokio::time::{Instant, timeout, timeout_at};

use crate::problem::Problem;

/// The maximum size of a route's body.
#[derive(Clone, Copy)]
pub(crate) struct BodyLimit {
    pub(crate) bytes: usize,
    /// What the error recommends.
    pub(crate) advice: &'static str,
}

/// Reads a body under the port's limits on memory and time.
pub(crate) async fn read_body(
    admission: &Admission,
    caller: &Caller,
    mut body: Body,
    limit: BodyLimit,
) -> Result<(Bytes, Option<SharedPermit>), Problem> {
    let too_large = || {
        Problem::new(
            ErrorCode::MessageTooLarge,
            format!(
                "the body is larger than {}; {}",
                ByteSize(limit.bytes as u64),
                limit.advice
            ),
        )
    };
    if body.size_hint().lower() > limit.bytes as u64 {
        return Err(too_large());
    }

    let receive_timeout = admission.receive_timeout();
    let deadline = Instant::now() + receive_timeout;
    let tenant = caller.tenant();
    let mut bytes = BytesMut::new();
    let mut memory: Option<SharedPermit> = None;
    loop {
        let Ok(frame) = timeout_at(deadline, body.frame()).await else {
            let problem = Problem::new(
                ErrorCode::RequestTimedOut,
                format!("the body was not received within {receive_timeout:?}"),
            );
            return Err(problem.with_status(StatusCode::REQUEST_TIMEOUT));
        };
        let Some(frame) = frame else {
            return Ok((bytes.freeze(), memory));
        };
        let frame =
            frame.map_err(|error| Problem::invalid(format!("the body cannot be read: {error}")))?;
        let Ok(data) = frame.into_data() else {
            continue;
        };
        if bytes.len() + data.len() > limit.bytes {
            return Err(too_large());
        }

        let reservation = admission.request_bytes().acquire(&tenant, data.len());
        let Ok(permit) = timeout(MEMORY_TIMEOUT, reservation).await else {
            return Err(Problem::new(
                ErrorCode::ThrottlingQuotaExceeded,
                "this node is receiving too many bytes; try again later",
            ));
        };
        match &mut memory {
            Some(memory) => memory.merge(permit),
            None => memory = Some(permit),
        }
        bytes.extend_from_slice(&data);
    }
}
