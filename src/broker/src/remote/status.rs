//! The state of a leader's remote log that is not in the image, for operators (TS-30).

use std::ops::Range;
use std::time::Duration;

use quorate_replication::UploadWait;
use quorate_types::{Offset, Timestamp};

/// An object that a read has found missing or damaged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnreadableObject {
    /// The problem, which includes the object's path.
    pub error: String,
    /// The offsets that cannot be read. Deleting the records before their end skips them.
    pub offsets: Range<Offset>,
}

/// How a leader's work on its remote log is going.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RemoteStatus {
    /// How long the oldest record that is ready for its upload has been waiting. Zero if none is.
    pub upload_lag: Duration,
    /// The size of the local batches that are not in the store yet, in bytes.
    pub pending_bytes: u64,
    /// Why the last upload failed or could not begin, unless a later one has succeeded.
    pub upload_error: Option<String>,
    /// The last object that was found unreadable, until it is read successfully or its records are deleted.
    pub unreadable: Option<UnreadableObject>,
}

/// The state that a leader's task and its readers share.
#[derive(Debug, Default)]
pub(crate) struct RemoteProgress {
    /// The number of the replica's current task. If remote storage is switched off and on again within one leader epoch,
    /// only this tells the previous task to end.
    pub(crate) task: u64,
    /// See [`Uploader::oldest_wait`](quorate_replication::Uploader::oldest_wait).
    pub(crate) oldest_wait: Option<UploadWait>,
    pub(crate) upload_error: Option<String>,
    /// See [`RemoteState::requested_end`](quorate_replication::RemoteState::requested_end).
    pub(crate) requested_end: Offset,
    /// A remote end, and the bytes by which the index of the local log overstates the size from there on.
    pub(crate) size_surplus: Option<(Offset, u64)>,
    /// The timestamp of the first batch in the oldest object, and the time from which retention measures that object's age.
    pub(crate) oldest: Option<(Timestamp, Timestamp)>,
    /// The offset whose read has failed, and the object.
    pub(crate) unreadable: Option<(Offset, UnreadableObject)>,
}
