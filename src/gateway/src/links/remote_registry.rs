//! Reads the schema registry from which an import copies (LK-18).

use std::path::Path;

use http::Method;
use quorate_client::{RegistryClient, RegistryError};
use quorate_link::{SourceError, SourceErrorKind, SourceRegistry, SourceResult, printable};
use quorate_macros::boxed_methods;
use quorate_net::tls::{ClientFolder, FolderError};
use quorate_types::{LinkName, RequestError};
use serde_json::Value;
use tokio::task::spawn_blocking;

use crate::gateway::Gateway;

/// The subdirectory of a link's credentials that replaces them for the registry.
const REGISTRY_DIRECTORY: &str = "registry";
const MAX_URL_BYTES: usize = 1_024;

/// A registry that is reached through its REST API.
pub struct RemoteRegistry(pub RegistryClient);

/// Validates the URL of a link's registry. The error does not repeat it, because it may contain a password.
pub(super) fn check_url(url: &str) -> Result<(), RequestError> {
    if url.contains('@') {
        return Err(RequestError::invalid(
            "the registry's URL must not contain a user name or password; put them in the link's directory in link-credentials",
        ));
    }
    if url.len() > MAX_URL_BYTES || url.contains('#') || !url.is_ascii() {
        return Err(RequestError::invalid(format!(
            "the registry's URL must have at most {MAX_URL_BYTES} ASCII characters, and no fragment"
        )));
    }
    let client = RegistryClient::for_url(url, None, None);
    client
        .map(drop)
        .map_err(|error| RequestError::invalid(error.to_string()))
}

fn open_credentials(link_directory: &Path) -> Result<Option<ClientFolder>, FolderError> {
    for path in [&link_directory.join(REGISTRY_DIRECTORY), link_directory] {
        if path
            .try_exists()
            .map_err(|error| FolderError::new(path, error))?
        {
            return ClientFolder::open(path).map(Some);
        }
    }
    Ok(None)
}

impl RemoteRegistry {
    /// Creates a client with a link's credentials, which are never used without TLS (LK-3).
    pub(super) async fn for_link(
        gateway: &Gateway,
        link: &LinkName,
        url: &str,
    ) -> SourceResult<Self> {
        let mut folder = None;
        if url.starts_with("https://")
            && let Some(parent) = &gateway.config().link_credentials
        {
            let directory = parent.join(link.as_str());
            let result = spawn_blocking(move || open_credentials(&directory)).await;
            folder = result
                .map_err(|_| SourceError::new(SourceErrorKind::Transient, "the node is stopping"))?
                .map_err(|error| {
                    SourceError::new(SourceErrorKind::Login, printable(&error.to_string()))
                })?;
        }

        let client = RegistryClient::for_url(url, folder, None);
        client.map(Self).map_err(Self::classify)
    }

    /// Converts the error of a request to a registry into that of an import.
    pub fn classify(error: RegistryError) -> SourceError {
        let kind = match error {
            RegistryError::Refused { status, .. } => match status {
                401 => SourceErrorKind::Login,
                403 => SourceErrorKind::NotAuthorized,
                408 | 429 | 502..=504 => SourceErrorKind::Transient,
                // Confluent's codes for a failure of the store, a timeout, and a failure to reach the leader.
                _ if matches!(error.error_code(), Some(50001..=50003)) => {
                    SourceErrorKind::Transient
                }
                _ => SourceErrorKind::Rejected,
            },
            RegistryError::Client(_) | RegistryError::Connection(_) => SourceErrorKind::Unreachable,
            RegistryError::InvalidResponse(_) => SourceErrorKind::Malformed,
        };
        SourceError::new(kind, printable(&error.to_string()))
    }
}

#[boxed_methods]
impl SourceRegistry for RemoteRegistry {
    async fn get(&self, path: &str) -> SourceResult<Option<Value>> {
        match self.0.request_json(Method::GET, path, None).await {
            Ok(body) => Ok(Some(body)),
            Err(RegistryError::Refused { status: 404, .. }) => Ok(None),
            Err(error) => Err(Self::classify(error)),
        }
    }
}
