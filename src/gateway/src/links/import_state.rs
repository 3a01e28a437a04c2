//! The state of a link's import of schemas on its coordinator (LK-18).

use parking_lot::Mutex;
use quorate_link::{Problem, SchemaImporter, SourceError, SourceResult};
use tokio::time::Instant;
use tracing::warn;

/// One link's import on this node. It is used only while the node coordinates the link.
#[derive(Default)]
pub(super) struct LinkImport {
    /// The URL of the last pass, and what has been verified there. The lock lets only one pass run.
    pub(super) importer: tokio::sync::Mutex<(String, SchemaImporter)>,
    /// The time of the first failure since the last success, and the last error.
    failure: Mutex<Option<(Instant, SourceError)>>,
}

impl LinkImport {
    pub(super) fn problem(&self) -> Option<Problem> {
        let (since, error) = self.failure.lock().clone()?;
        Some(Problem {
            kind: error.kind,
            message: error.message,
            duration: since.elapsed(),
        })
    }

    pub(super) fn record(&self, result: &SourceResult<()>) {
        let mut failure = self.failure.lock();
        *failure = match (failure.take(), result) {
            (_, Ok(())) => None,
            (Some((since, _)), Err(error)) => Some((since, error.clone())),
            (None, Err(error)) => {
                warn!(%error, "cannot import schemas");
                Some((Instant::now(), error.clone()))
            }
        };
    }
}
