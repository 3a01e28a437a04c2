//! Requests that this node makes for a client, retried while another node takes over as coordinator or leader.

use std::time::Duration;

use quorate_wire::ErrorInfo;
use tokio::time::{Instant, sleep};

/// The first pause between attempts. It doubles up to `MAX_BACKOFF`.
pub(crate) const MIN_BACKOFF: Duration = Duration::from_millis(20);
pub(crate) const MAX_BACKOFF: Duration = Duration::from_millis(250);

/// Repeats a request until it succeeds, fails with an error that is not retriable, or the deadline
/// passes (none: no deadline).
pub(crate) async fn with_retries<T, F>(
    deadline: Option<Instant>,
    mut attempt: impl FnMut() -> F,
) -> Result<T, ErrorInfo>
where
    F: Future<Output = Result<T, ErrorInfo>>,
{
    let mut backoff = MIN_BACKOFF;
    loop {
        let error = match attempt().await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        let is_last = deadline.is_some_and(|end| Instant::now() + backoff >= end);
        if is_last || !error.code.is_retriable() {
            return Err(error);
        }
        sleep(backoff).await;
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
}
