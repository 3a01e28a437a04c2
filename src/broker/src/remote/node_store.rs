//! A handle to the object store for one kind of work on this node, with its own limit on concurrent requests.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use quick_cache::sync::Cache;
use quorate_quorum::QuorumHandle;
use quorate_replication::{Creation, ObjectHead, ObjectStore, StoreError, check_claim};
use quorate_store::Store;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

/// How long a request waits for its turn before it fails.
const TURN_WAIT: Duration = Duration::from_secs(30);
/// The number of heads that are cached. Each takes about 300 bytes.
const CACHED_HEADS: usize = 16_384;
const HEAD: Range<u64> = 0..ObjectHead::LEN as u64;

/// Limits the concurrent requests of one kind of work, so that it cannot delay the others.
///
/// Writes and listings, on which all deletions are based, fail unless the store has the cluster's marker (TS-2). The report
/// in the image may be from before a restart with another setting, or before a directory was unmounted.
pub(crate) struct NodeStore {
    /// `None` if this node has no `store` setting. All requests then fail.
    store: Option<Store>,
    turns: Semaphore,
    /// The intact heads that were read last, by path. Searches read the same ones again and again.
    heads: Option<Cache<String, Bytes>>,
    /// Set if requests that can destroy an object first check the cluster's claim (TS-31).
    quorum: Option<QuorumHandle>,
}

impl NodeStore {
    pub(crate) fn new(store: Option<Store>, max_requests: usize) -> Self {
        Self {
            store,
            turns: Semaphore::new(max_requests),
            heads: None,
            quorum: None,
        }
    }

    pub(crate) fn with_head_cache(self) -> Self {
        let heads = self.store.is_some().then(|| Cache::new(CACHED_HEADS));
        Self { heads, ..self }
    }

    pub(crate) fn with_claim_check(self, quorum: QuorumHandle) -> Self {
        let quorum = Some(quorum);
        Self { quorum, ..self }
    }

    /// See [`Store::check_marker`].
    pub(crate) async fn check_marker(&self) -> Result<(), StoreError> {
        let (store, _turn) = self.turn().await?;
        store.check_marker().await
    }

    async fn turn(&self) -> Result<(&Store, SemaphorePermit<'_>), StoreError> {
        let failed = |why: &str| StoreError::Failed(why.to_owned());
        let store = self
            .store
            .as_ref()
            .ok_or_else(|| failed("this node was started without `--store`"))?;
        match timeout(TURN_WAIT, self.turns.acquire()).await {
            Ok(Ok(turn)) => Ok((store, turn)),
            _ => Err(failed(
                "too many earlier requests are waiting for its response",
            )),
        }
    }
}

impl ObjectStore for NodeStore {
    async fn create(&self, path: &str, parts: Vec<Bytes>) -> Result<Creation, StoreError> {
        let (store, _turn) = self.turn().await?;
        store.check_marker().await?;
        if let Some(quorum) = &self.quorum
            && quorum.image().store().ownership.lacks_conditional_writes
        {
            check_claim(store, path, || quorum.image()).await?;
        }

        let creation = store.create(path, parts).await?;
        store.check_marker().await?;
        Ok(creation)
    }

    async fn get(&self, path: &str, range: Range<u64>) -> Result<Bytes, StoreError> {
        // Concurrent searches for the same head wait for one request.
        let placeholder = match &self.heads {
            Some(heads) if range == HEAD => match heads.get_value_or_guard_async(path).await {
                Ok(head) => return Ok(head),
                Err(placeholder) => Some(placeholder),
            },
            _ => None,
        };

        let (store, _turn) = self.turn().await?;
        let bytes = match store.get(path, range).await {
            // A search stops if the store has failed, but passes a single object that cannot be read (TS-13).
            Err(StoreError::Failed(reason)) if store.check_marker().await.is_ok() => {
                let path = path.to_owned();
                return Err(StoreError::Unavailable { path, reason });
            }
            result => result?,
        };
        if let Some(placeholder) = placeholder
            && ObjectHead::decode(&bytes).is_ok()
        {
            // A copy, because the response may share a larger buffer.
            let _evicted = placeholder.insert(Bytes::copy_from_slice(&bytes));
        }
        Ok(bytes)
    }

    async fn list(
        &self,
        folder: &str,
        before: Option<&str>,
        limit: usize,
    ) -> Result<Vec<String>, StoreError> {
        let (store, _turn) = self.turn().await?;
        let paths = store.list(folder, before, limit).await?;
        store.check_marker().await?;
        Ok(paths)
    }

    async fn delete(&self, paths: Vec<String>) -> Result<(), StoreError> {
        let (store, _turn) = self.turn().await?;
        // All paths of a deletion are in one folder.
        if let (Some(quorum), Some(path)) = (&self.quorum, paths.first()) {
            check_claim(store, path, || quorum.image()).await?;
        }
        store.delete(paths).await
    }

    fn forget(&self, path: &str) {
        if let Some(heads) = &self.heads {
            heads.remove(path);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use super::*;

    #[tokio::test]
    async fn nothing_is_written_to_a_store_without_the_marker() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::new(directory.path().to_str().unwrap()).unwrap();
        let uploads = NodeStore::new(Some(store.clone()), 1);
        store.put("marker", vec!["x".into()]).await.unwrap();

        // This process has not looked for the marker yet.
        assert!(uploads.create("early", vec!["x".into()]).await.is_err());
        store.set_marker(Some("marker".to_owned()));
        uploads.create("object", vec!["x".into()]).await.unwrap();

        // An empty mount point has no marker either.
        store.delete(vec!["marker".to_owned()]).await.unwrap();
        assert!(uploads.create("late", vec!["x".into()]).await.is_err());
        assert_eq!(store.list("", None, 10).await.unwrap(), ["object"]);
    }

    #[tokio::test]
    async fn a_read_that_fails_while_the_marker_is_readable_concerns_only_its_object() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::new(directory.path().to_str().unwrap()).unwrap();
        let reads = NodeStore::new(Some(store.clone()), 1);
        store.put("marker", vec!["x".into()]).await.unwrap();
        store.set_marker(Some("marker".to_owned()));
        // Unlike a missing permission, a loop of links also stops the super user.
        std::os::unix::fs::symlink("object", directory.path().join("object")).unwrap();

        let error = reads.get("object", HEAD).await.unwrap_err();
        assert!(matches!(error, StoreError::Unavailable { .. }), "{error:?}");

        directory.close().unwrap();
        let error = reads.get("object", HEAD).await.unwrap_err();
        assert!(matches!(error, StoreError::Failed(_)), "{error:?}");
    }
}
