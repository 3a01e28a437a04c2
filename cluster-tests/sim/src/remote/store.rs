//! The content of the simulated object store. `remote/calls.rs` delays and loses its requests and responses.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use quorate_replication::StoreError;

pub(crate) enum StoreRequest {
    Put {
        path: String,
        content: Bytes,
    },
    Get {
        path: String,
        range: Range<u64>,
    },
    List {
        folder: String,
        before: Option<String>,
        limit: usize,
    },
    Delete {
        paths: Vec<String>,
    },
}

impl StoreRequest {
    /// The paths of the objects that the request writes or deletes.
    pub(crate) fn changed_paths(&self) -> &[String] {
        match self {
            Self::Put { path, .. } => std::slice::from_ref(path),
            Self::Delete { paths } => paths,
            Self::Get { .. } | Self::List { .. } => &[],
        }
    }
}

/// A successful response. Only the field that belongs to the request is set.
#[derive(Default)]
pub(crate) struct StoreResponse {
    pub(crate) bytes: Bytes,
    pub(crate) paths: Vec<String>,
    /// A write has found an object with its path, and left it unchanged.
    pub(crate) exists: bool,
}

#[derive(Default)]
pub(crate) struct SimStore {
    objects: BTreeMap<String, Bytes>,
    /// Writes replace existing objects.
    pub(crate) ignores_conditions: bool,
    /// The paths of the objects that another cluster has written.
    foreign_paths: Vec<String>,
    /// Requests are lost until this time.
    pub(crate) available_at: Duration,
    /// All writes are late until this time.
    pub(crate) slow_until: Duration,
    /// When the last write that is on its way takes effect.
    pub(crate) last_write_at: Duration,
}

impl SimStore {
    pub(crate) fn new(ignores_conditions: bool) -> Self {
        Self {
            ignores_conditions,
            ..Self::default()
        }
    }

    /// Adds an object of another cluster under an unused name.
    pub(crate) fn add_foreign_object(&mut self, path: String, content: Bytes) {
        self.objects.insert(path.clone(), content);
        self.foreign_paths.push(path);
    }

    /// Whether another cluster has written this object.
    pub(crate) fn is_foreign(&self, path: &String) -> bool {
        self.foreign_paths.contains(path)
    }

    pub(crate) fn object(&self, path: &str) -> Option<&Bytes> {
        self.objects.get(path)
    }

    /// The paths in a folder and its subfolders, in ascending order.
    pub(crate) fn paths_in(&self, folder: &str) -> impl Iterator<Item = &String> + use<'_> {
        let prefix = format!("{folder}/");
        let paths = self.objects.range(prefix.clone()..).map(|(path, _)| path);
        paths.take_while(move |path| path.starts_with(&prefix))
    }

    pub(crate) fn serve(&mut self, request: &StoreRequest) -> Result<StoreResponse, StoreError> {
        let mut response = StoreResponse::default();
        match request {
            StoreRequest::Put { path, content } => {
                response.exists = !self.ignores_conditions && self.objects.contains_key(path);
                if !response.exists {
                    self.objects.insert(path.clone(), content.clone());
                }
            }
            StoreRequest::Get { path, range } => {
                let content = self
                    .object(path)
                    .ok_or_else(|| StoreError::Missing(path.clone()))?;
                let end = content.len().min(range.end as usize);
                response.bytes = content.slice(end.min(range.start as usize)..end);
            }
            StoreRequest::List {
                folder,
                before,
                limit,
            } => {
                let is_listed =
                    |path: &&String| before.as_ref().is_none_or(|before| *path < before);
                let paths = self.paths_in(folder).take_while(is_listed);
                response.paths = paths.take(*limit).cloned().collect();
            }
            StoreRequest::Delete { paths } => {
                for path in paths {
                    self.objects.remove(path);
                }
            }
        }
        Ok(response)
    }
}
