//! Provides an image that is known to be current. A node's own image may be stale if the node was frozen or is cut
//! off from the metadata leader. Call [`QuorumHandle::fresh_image`] before rejecting a request because of the image.

use std::sync::Arc;
use std::time::Duration;

use quorate_macros::boxed;
use quorate_metadata::MetadataImage;
use tokio::time::{Instant, timeout};

use crate::handle::QuorumHandle;

/// The combined timeout for getting a read index and applying the log up to it.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

impl QuorumHandle {
    /// Returns an image with everything that was committed before this call, or `None` if no quorum confirms it.
    /// Takes at most 2 s.
    ///
    /// Only one read index request is in flight at a time. All callers that arrive in the meantime share the next
    /// one, so the load on the quorum does not grow with the number of callers.
    #[boxed]
    pub async fn fresh_image(&self) -> Option<Arc<MetadataImage>> {
        let called_at = Instant::now();
        let mut last_read = self.core.last_read_index.0.lock().await;

        // The result of another caller's request can be reused if that request started after this call.
        let reusable_read = last_read.filter(|(started_at, _)| *started_at > called_at);
        let is_current = match reusable_read {
            Some((_, is_current)) => is_current,
            None => {
                let started_at = Instant::now();
                let is_current = timeout(CATCH_UP_TIMEOUT, self.catch_up())
                    .await
                    .unwrap_or(false);
                *last_read = Some((started_at, is_current));
                is_current
            }
        };

        drop(last_read);
        is_current.then(|| self.image())
    }

    async fn catch_up(&self) -> bool {
        let Ok(index) = self.read_index_within(CATCH_UP_TIMEOUT).await else {
            return false;
        };
        self.wait_applied(index).await;
        true
    }
}
