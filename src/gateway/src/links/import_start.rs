//! Checks whether a link can import the schemas of its source, and begins that import (LK-18).

use quorate_auth::Tenant;
use quorate_link::printable;
use quorate_macros::boxed;
use quorate_metadata::{LinkSettings, MetadataImage, SchemaChange};
use quorate_types::{ErrorCode, LinkName, RegistryMode, RequestError};

use crate::caller::Links;
use crate::links::peers::{LOGIN_TIMEOUT, read_source};
use crate::links::remote_registry::RemoteRegistry;
use crate::links::schemas::{active_registry, is_promoted};
use crate::schemas::error::RegistryError;

impl<'a> Links<'a> {
    /// Checks that a link could import from the registry at `url`, and returns what it could not copy.
    ///
    /// # Errors
    /// `INVALID_CONFIG` if this cluster cannot take the import, and those of reading a source.
    #[boxed('a)]
    pub(super) async fn check_import(
        self,
        link: &'a LinkName,
        url: &'a str,
    ) -> Result<Vec<String>, RequestError> {
        if let Some(reason) = import_obstacle(&self.gateway.image(), link, url) {
            return Err(RequestError::new(ErrorCode::InvalidConfig, reason));
        }

        let check = async {
            let source = RemoteRegistry::for_link(self.gateway, link, url).await?;
            quorate_link::check_registry(&source).await
        };
        read_source(LOGIN_TIMEOUT, check)
            .await
            .map_err(|error| RequestError {
                message: format!("cannot read the registry at {url}: {}", error.message),
                ..error
            })
    }

    /// Enters the mode IMPORT if these settings have a registry.
    #[boxed('a)]
    pub(super) async fn begin_import(
        self,
        link: &'a LinkName,
        settings: &'a LinkSettings,
    ) -> Result<(), RequestError> {
        let Some(url) = settings.registry.as_deref() else {
            return Ok(());
        };

        self.check_import(link, url).await?;
        self.authorize().await?;
        let mode = Some(RegistryMode::Import);
        match self.caller.registry().set_mode(None, mode, false).await {
            Ok(_) => Ok(()),
            Err(RegistryError::Request(error)) => Err(error),
            Err(error) => Err(RequestError::invalid(error.to_string())),
        }
    }
}

/// Why a link cannot begin to import from `url`.
fn import_obstacle(image: &MetadataImage, link: &LinkName, url: &str) -> Option<String> {
    if is_promoted(image, link) {
        return Some(format!(
            "all topics of link {link} are promoted; copy the remaining schemas with `quorate schema import`"
        ));
    }
    for other in image.links().all().filter(|other| other.name != *link) {
        if let Some(other_url) = active_registry(image, &other.name)
            && other_url != url
        {
            return Some(format!(
                "link {} imports the registry at {}, and the IDs of two registries would collide",
                other.name,
                printable(other_url)
            ));
        }
    }

    let change = SchemaChange::SetMode {
        subject: None,
        mode: Some(RegistryMode::Import),
        is_forced: false,
        tenant: Tenant::Privileged,
    };
    image.schemas().preview(&change).is_err().then(|| {
        format!(
            "this cluster's registry has already assigned IDs, which the source's may use for different schemas; if you \
             are sure that it does not, run `quorate schema import {url} --force` first"
        )
    })
}
