//! The interface of an object store.

use std::ops::Range;

use bytes::Bytes;

/// Why a request to the object store failed, or why its response is unusable. No message contains a credential.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The store has no object with this path.
    #[error("the object {0} is missing from the store")]
    Missing(String),
    /// The object is truncated, or its content does not match its checksums.
    #[error("the object {path} in the store is damaged: {reason}")]
    Damaged {
        /// The object's path.
        path: String,
        /// The defect.
        reason: String,
    },
    /// The store refuses to read this object, or does not respond for it, although it serves others. That may pass.
    #[error("the object {path} in the store cannot be read: {reason}")]
    Unavailable {
        /// The object's path.
        path: String,
        /// The store's error.
        reason: String,
    },
    /// The store refused the request or did not respond. A write or a deletion may still take effect.
    #[error("the object store failed: {0}")]
    Failed(String),
}

impl StoreError {
    /// The path of the object that is missing, damaged or unavailable. `None` if the store itself has failed.
    pub fn path(&self) -> Option<&str> {
        match self {
            Self::Missing(path) | Self::Damaged { path, .. } | Self::Unavailable { path, .. } => {
                Some(path)
            }
            Self::Failed(_) => None,
        }
    }
}

/// A store of immutable objects with paths that are separated by slashes. A request that stops making progress fails.
pub trait ObjectStore {
    /// Writes an object from these parts, atomically replacing any object with the same path. It is durable on success.
    fn put(&self, path: &str, parts: Vec<Bytes>) -> impl Future<Output = Result<(), StoreError>>;

    /// Reads a non-empty range of an object's bytes. Returns fewer bytes, or none, if the object ends earlier.
    fn get(&self, path: &str, range: Range<u64>)
    -> impl Future<Output = Result<Bytes, StoreError>>;

    /// Lists the paths of the objects in a folder and its subfolders, in ascending order. Returns at most `limit` paths,
    /// and only those that sort below `before`, if that is given.
    fn list(
        &self,
        folder: &str,
        before: Option<&str>,
        limit: usize,
    ) -> impl Future<Output = Result<Vec<String>, StoreError>>;

    /// Deletes objects. An object that does not exist is no error, and one that cannot be deleted spares no other.
    fn delete(&self, paths: Vec<String>) -> impl Future<Output = Result<(), StoreError>>;
}
