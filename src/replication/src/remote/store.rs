//! The interface of an object store.

use std::ops::Range;

use bytes::Bytes;
use quorate_metadata::ObjectName;
use quorate_types::UnsupportedFormat;

/// Why a request to the object store failed, or why its response is unusable. No message contains a credential.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The store has no object with this path.
    #[error("the object {0} is missing from the store")]
    Missing(String),
    /// The object is truncated, its content does not match its checksums, or it is not the one that belongs there.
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
    /// The error for an intact object that another build has written.
    pub(crate) fn of_other_build(path: String, format: UnsupportedFormat) -> Self {
        let reason = format.to_string();
        Self::Unavailable { path, reason }
    }

    /// The path of the object that is missing, damaged or unavailable. `None` if the store itself has failed.
    pub fn path(&self) -> Option<&str> {
        match self {
            Self::Missing(path) | Self::Damaged { path, .. } | Self::Unavailable { path, .. } => {
                Some(path)
            }
            Self::Failed(_) => None,
        }
    }

    /// Whether the object is missing or damaged, which lasts until somebody puts it back.
    pub fn is_loss(&self) -> bool {
        matches!(self, Self::Missing(_) | Self::Damaged { .. })
    }

    /// The number that the object of [`Self::path`] has in its remote log.
    pub fn object_number(&self) -> Option<u64> {
        Some(ObjectName::from_path(self.path()?)?.number)
    }
}

/// The result of a conditional write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Creation {
    /// The object was written.
    Created,
    /// An object with this path exists, and is unchanged.
    Exists,
}

/// A store of immutable objects with paths that are separated by slashes. A request that stops making progress fails.
pub trait ObjectStore {
    /// Writes an object from these parts atomically, unless one with this path exists. It is durable on success. A store
    /// without conditional writes replaces the existing object instead, and returns [`Creation::Created`].
    fn create(
        &self,
        path: &str,
        parts: Vec<Bytes>,
    ) -> impl Future<Output = Result<Creation, StoreError>>;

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

    /// Drops whatever is cached of an object that has turned out to be unusable, so that a repair takes effect.
    fn forget(&self, _path: &str) {}
}
