//! Retries the requests that this node makes on behalf of a client, while a coordinator or leader fails over.

use std::time::Duration;

use quorate_wire::ErrorInfo;
use tokio::time::{Instant, sleep};

/// The first pause between attempts. It doubles up to `MAX_BACKOFF`.
pub(crate) const MIN_BACKOFF: Duration = Duration::from_millis(20);
pub(crate) const MAX_BACKOFF: Duration = Duration::from_millis(250);

/// Repeats a request until it succeeds, fails with an error that is not retriable, or the optional deadline passes.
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
            Ok(response) => return Ok(response),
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
