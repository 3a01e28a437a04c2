//! Images that are known to be current. A node's own image may be stale if the node was frozen or
//! is cut off from the metadata leader. Call [`QuorumHandle::fresh_image`] before refusing a client
//! because of the image.

use std::sync::Arc;
use std::time::Duration;

use quorate_macros::boxed;
use quorate_metadata::MetadataImage;
use tokio::time::{Instant, timeout};

use crate::handle::QuorumHandle;

/// Applies to each of the two steps: the quorum confirms a read index, this node applies up to it.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);

impl QuorumHandle {
    /// An image with everything that was committed before this call. `None` if no quorum confirms
    /// that; this takes at most 2 s.
    ///
    /// Only one read index is in progress at a time. Callers that wait meanwhile share the next
    /// one, so many callers cost the quorum no more than one.
    #[boxed]
    pub async fn fresh_image(&self) -> Option<Arc<MetadataImage>> {
        let asked = Instant::now();
        let mut last = self.core.last_read_index.0.lock().await;
        let shared = last.filter(|(begun, _)| *begun > asked);
        let reached = match shared {
            Some((_, reached)) => reached,
            None => {
                let begun = Instant::now();
                let reached = timeout(STEP_TIMEOUT, self.catch_up())
                    .await
                    .unwrap_or(false);
                *last = Some((begun, reached));
                reached
            }
        };
        drop(last);
        reached.then(|| self.image())
    }

    async fn catch_up(&self) -> bool {
        let Ok(index) = self.read_index_within(STEP_TIMEOUT).await else {
            return false;
        };
        self.wait_applied(index).await;
        true
    }
}
