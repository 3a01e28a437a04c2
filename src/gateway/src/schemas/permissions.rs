//! Decides which schemas a caller may read. The ACLs of topics apply to subjects (SR-14).

use std::collections::BTreeSet;

use quorate_auth::{Mode, Operation, Resource};
use quorate_metadata::{Schemas, VersionScope};
use quorate_types::{ErrorCode, RequestError, SchemaId, SchemaKey, SchemaVersion, SubjectName};

use crate::caller::{Caller, Registry};

/// The number of versions and references that a request visits on its own thread. A schema can be in any number of subjects.
const MAX_INLINE_STEPS: usize = 500;

/// The topic whose ACLs apply to a subject.
pub(super) fn resource_of(subject: &SubjectName) -> Resource<'_> {
    Resource::topic(subject.topic())
}

/// Whether the caller could describe, in this security mode, a subject that has one of these schemas or a schema that
/// depends on one of them. `None` if that takes more than `steps`.
fn is_readable(
    caller: &Caller,
    mode: Mode,
    schemas: &Schemas,
    ids: impl Iterator<Item = SchemaId>,
    mut steps: usize,
) -> Option<bool> {
    let security = caller.gateway.security_settings();
    let mut ids = ids.fuse();
    let mut pending = Vec::new();
    let mut visited = BTreeSet::new();

    while let Some(id) = ids.next().or_else(|| pending.pop()) {
        for (subject, version) in schemas.usages(id, VersionScope::All) {
            steps = steps.checked_sub(1)?;
            let permission = Some((Operation::Describe, resource_of(subject)));
            if caller.decide(&security, mode, permission).is_ok() {
                return Some(true);
            }

            for referrer in schemas.referrers(subject, version) {
                steps = steps.checked_sub(1)?;
                if visited.insert(referrer) {
                    pending.push(referrer);
                }
            }
        }
    }
    Some(false)
}

/// Whether the caller may read one of these schemas, or a schema that depends on one of them. This may block.
pub(super) fn may_read_any(
    caller: &Caller,
    schemas: &Schemas,
    ids: impl Iterator<Item = SchemaId>,
) -> bool {
    let mode = caller.gateway.security_mode();
    caller.has_permissions() && is_readable(caller, mode, schemas, ids, usize::MAX) == Some(true)
}

/// The schemas of which a caller must be able to read one.
#[derive(Clone)]
enum Candidates {
    Named(SchemaKey),
    ReferrersOf(SubjectName, SchemaVersion),
}

impl Candidates {
    fn is_any_readable(
        &self,
        caller: &Caller,
        mode: Mode,
        schemas: &Schemas,
        steps: usize,
    ) -> Option<bool> {
        match self {
            Self::Named(key) => is_readable(caller, mode, schemas, schemas.ids(*key), steps),
            Self::ReferrersOf(subject, version) => is_readable(
                caller,
                mode,
                schemas,
                schemas.referrers(subject, *version),
                steps,
            ),
        }
    }
}

impl Registry<'_> {
    /// Decides on this node's image.
    async fn may_read_one(self, mode: Mode, candidates: Candidates) -> bool {
        let image = self.caller.metadata();
        if !self.caller.has_permissions() {
            return false;
        }
        if let Some(is_readable) =
            candidates.is_any_readable(self.caller, mode, image.schemas(), MAX_INLINE_STEPS)
        {
            return is_readable;
        }

        let caller = self.caller.clone();
        let decide = move || candidates.is_any_readable(&caller, mode, image.schemas(), usize::MAX);
        matches!(self.gateway.record_work().run(decide).await, Ok(Some(true)))
    }

    /// Checks that the caller may read a schema that exists. The error does not name its subjects.
    pub(super) async fn authorize_schema(self, key: SchemaKey) -> Result<(), RequestError> {
        let may_read = |mode| self.may_read_one(mode, Candidates::Named(key));
        match self.gateway.security_mode() {
            Mode::Off => return Ok(()),
            _ if may_read(Mode::On).await => return Ok(()),
            // The audit log must show what the mode `on` would deny.
            Mode::Trial => {
                let image = self.caller.metadata();
                let schemas = image.schemas();
                let mut usages = schemas
                    .ids(key)
                    .flat_map(|id| schemas.usages(id, VersionScope::All));
                return usages.next().map_or(Ok(()), |(subject, _)| {
                    self.caller.check(Operation::Describe, resource_of(subject))
                });
            }
            Mode::On => {}
        }

        // A newer image may have the schema in a subject that the caller may describe.
        self.gateway
            .confirm_permissions(self.caller.request_time)
            .await?;
        if may_read(self.gateway.security_mode()).await {
            return Ok(());
        }
        let message = format!(
            "{} may not read schema {key}, which needs Describe on the topic of one of its subjects",
            self.caller.login().principal
        );
        let error = RequestError::new(ErrorCode::TopicAuthorizationFailed, message);
        self.caller.note_refusal(&error);
        Err(error)
    }

    /// Checks that the caller may describe a subject, or may read a schema that refers to this version of it.
    pub(super) async fn authorize_version(
        self,
        subject: &SubjectName,
        version: Option<SchemaVersion>,
    ) -> Result<(), RequestError> {
        if let Some(version) = version
            && !self.caller.may(Operation::Describe, resource_of(subject))
        {
            let may_read =
                || self.may_read_one(Mode::On, Candidates::ReferrersOf(subject.clone(), version));
            if may_read().await {
                return Ok(());
            }
            self.gateway
                .confirm_permissions(self.caller.request_time)
                .await?;
            if may_read().await {
                return Ok(());
            }
        }
        self.caller
            .authorize(Operation::Describe, resource_of(subject))
            .await
    }
}
