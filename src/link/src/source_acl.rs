//! Converts the ACLs of the source into those of this cluster (SEC-21).

use quorate_auth::{Acl, Operation, Pattern, Permission, ResourceType};
use quorate_types::RequestError;

use crate::text::printable;

/// An ACL as Kafka's protocol encodes it.
#[derive(Debug, Clone, Copy)]
pub struct SourceAcl<'a> {
    /// The code of a [`ResourceType`].
    pub resource_type: i8,
    /// The name of a resource, or a prefix.
    pub name: &'a str,
    /// The code of a [`Pattern`].
    pub pattern: i8,
    /// `TYPE:NAME`.
    pub principal: &'a str,
    /// An address, or `*`.
    pub host: &'a str,
    /// The code of an [`Operation`].
    pub operation: i8,
    /// The code of a [`Permission`].
    pub permission: i8,
}

/// An ACL of the source that this cluster does not accept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejectedAcl {
    /// A description of the ACL, which is safe to print.
    pub acl: String,
    /// Why it is rejected.
    pub reason: String,
    /// Whether leaving it out could grant access.
    pub is_denial: bool,
}

impl RejectedAcl {
    pub(crate) fn new(acl: &Acl, error: &RequestError) -> Self {
        Self {
            acl: printable(&acl.to_string()),
            reason: printable(&error.message),
            is_denial: acl.permission == Permission::Deny,
        }
    }
}

impl SourceAcl<'_> {
    /// Converts and validates the ACL.
    ///
    /// # Errors
    /// If it has an unknown code or is malformed, or if it is a denial that could never match here.
    pub fn convert(&self) -> Result<Acl, RejectedAcl> {
        let acl = self.parse().map_err(|error| RejectedAcl {
            acl: printable(&format!(
                "an ACL of {:.100} on {:.100}",
                self.principal, self.name
            )),
            reason: printable(&error.message),
            is_denial: self.permission != Permission::Allow as i8,
        })?;

        match acl.check() {
            Ok(()) => Ok(acl),
            Err(error) => Err(RejectedAcl::new(&acl, &error)),
        }
    }

    fn parse(&self) -> Result<Acl, RequestError> {
        let unknown =
            |what, code| RequestError::invalid(format!("its {what} has the unknown code {code}"));
        let (principal_type, principal) = Acl::parse_principal(self.principal)?;

        Ok(Acl {
            principal,
            principal_type,
            resource_type: ResourceType::from_code(self.resource_type)
                .ok_or_else(|| unknown("resource type", self.resource_type))?,
            pattern: Pattern::from_code(self.pattern)
                .ok_or_else(|| unknown("pattern type", self.pattern))?,
            name: self.name.to_owned(),
            hosts: self.host.parse()?,
            operation: Operation::from_code(self.operation)
                .ok_or_else(|| unknown("operation", self.operation))?,
            permission: Permission::from_code(self.permission)
                .ok_or_else(|| unknown("permission", self.permission))?,
        })
    }
}
