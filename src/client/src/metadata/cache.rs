//! The metadata cache that all clones of a client share, and the state of the tasks that refresh it.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::error::ClientError;
use crate::metadata::Metadata;

/// The newest known metadata.
#[derive(Default)]
pub(crate) struct MetadataCache {
    /// The metadata. Each request that is waiting for a new leader holds a receiver.
    pub(crate) newest: watch::Sender<Arc<Metadata>>,
    /// The topics that the client uses.
    pub(crate) topics: Mutex<BTreeSet<String>>,
    /// The end time and result of the last refresh. Locked during a refresh.
    pub(crate) last_refresh: tokio::sync::Mutex<Option<(Instant, Result<(), ClientError>)>>,
    /// The task that polls for new leaders while any request is waiting for one.
    pub(crate) leader_watcher: Mutex<Option<JoinHandle<()>>>,
}
