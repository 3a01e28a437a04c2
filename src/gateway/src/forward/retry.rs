//! Retries the requests that this node makes on behalf of a client, while a coordinator or leader fails over.

use std::time::Duration;

use quorate_types::RequestError;
use quorate_wire::ErrorInfo;
use tokio::time::{Instant, sleep};

/// The first pause between attempts.
pub const MIN_BACKOFF: Duration = Duration::from_millis(20);
/// The longest pause between attempts.
pub const MAX_BACKOFF: Duration = Duration::from_millis(250);

/// The next pause between attempts. It doubles each time, up to [`MAX_BACKOFF`].
pub(crate) struct Backoff(pub(crate) Duration);

impl Backoff {
    pub(crate) async fn wait(&mut self) {
        sleep(self.0).await;
        self.0 = (self.0 * 2).min(MAX_BACKOFF);
    }
}

/// An error that may be temporary.
pub trait Retriable {
    /// Whether the same request may succeed later.
    fn is_retriable(&self) -> bool;
}

impl Retriable for RequestError {
    fn is_retriable(&self) -> bool {
        self.code.is_retriable()
    }
}

impl Retriable for ErrorInfo {
    fn is_retriable(&self) -> bool {
        self.code.is_retriable()
    }
}

/// Repeats a request until it succeeds, fails with an error that is not retriable, or the optional deadline passes. The
/// request must be idempotent, because an attempt that has timed out may have taken effect.
pub async fn with_retries<T, E: Retriable, F: Future<Output = Result<T, E>>>(
    deadline: Option<Instant>,
    mut attempt: impl FnMut() -> F,
) -> Result<T, E> {
    let mut backoff = Backoff(MIN_BACKOFF);
    loop {
        let error = match attempt().await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };

        let is_last = deadline.is_some_and(|end| Instant::now() + backoff.0 >= end);
        if is_last || !error.is_retriable() {
            return Err(error);
        }
        backoff.wait().await;
    }
}
