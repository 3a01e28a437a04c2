//! ACLs, with Kafka's operations and resource types (SEC-21).

use std::fmt;

use quorate_types::{RequestError, TopicName};
use serde::{Deserialize, Serialize};

use crate::network::Hosts;
use crate::principal::{Principal, invalid};

/// The name that Kafka gives the only resource of the type `Cluster`.
const CLUSTER: &str = "kafka-cluster";
/// The literal name that matches every resource of a type.
pub(crate) const ANY_NAME: &str = "*";
/// The maximum length of a resource name, in bytes.
const MAX_NAME: usize = 1_024;
/// The maximum length of a principal type, in bytes.
const MAX_TYPE: usize = 64;
/// The type of every caller's principal.
const USER_TYPE: &str = "User";

/// Declares an enum whose variants each have a code in Kafka's protocol and a display name.
macro_rules! kafka_enum {
    ($(#[$doc:meta])* $name:ident { $($variant:ident = $code:literal $word:literal,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        #[allow(missing_docs, reason = "the variants have Kafka's names")]
        pub enum $name { $($variant = $code,)* }

        impl $name {
            /// Every variant.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Finds a variant by its code in Kafka's protocol. The gRPC API uses the same codes.
            pub fn from_code(code: impl Into<i32>) -> Option<Self> {
                match code.into() { $($code => Some(Self::$variant),)* _ => None }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self { $(Self::$variant => $word,)* })
            }
        }
    };
}

kafka_enum! {
    /// An operation on a resource. `All` appears only in ACLs. No request needs `ClusterAction` or the last three
    /// operations, but Kafka's tools grant them.
    Operation {
        All = 2 "all",
        Read = 3 "read",
        Write = 4 "write",
        Create = 5 "create",
        Delete = 6 "delete",
        Alter = 7 "alter",
        Describe = 8 "describe",
        ClusterAction = 9 "cluster-action",
        DescribeConfigs = 10 "describe-configs",
        AlterConfigs = 11 "alter-configs",
        IdempotentWrite = 12 "idempotent-write",
        CreateTokens = 13 "create-tokens",
        DescribeTokens = 14 "describe-tokens",
        TwoPhaseCommit = 15 "two-phase-commit",
    }
}

kafka_enum! {
    /// The type of resource that an ACL protects. ACLs for the last two types are stored but have no effect, because
    /// delegation tokens are not supported.
    ResourceType {
        Topic = 2 "topic",
        Group = 3 "group",
        Cluster = 4 "cluster",
        TransactionalId = 5 "transactional-id",
        DelegationToken = 6 "delegation-token",
        User = 7 "user",
    }
}

kafka_enum! {
    /// Whether an ACL matches one resource name, or all names with a prefix (KIP-290).
    Pattern {
        Literal = 3 "literal",
        Prefixed = 4 "prefixed",
    }
}

kafka_enum! {
    /// Whether an ACL allows or denies its operation.
    Permission {
        Deny = 2 "deny",
        Allow = 3 "allow",
    }
}

/// A resource that a request refers to, such as a topic, a group or the cluster. It need not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resource<'a> {
    /// The type of the resource.
    pub kind: ResourceType,
    /// The name that the caller used.
    pub name: &'a str,
}

impl<'a> Resource<'a> {
    /// The cluster as a whole.
    pub const CLUSTER: Resource<'static> = Resource {
        kind: ResourceType::Cluster,
        name: CLUSTER,
    };

    /// The topic with this name.
    pub fn topic(name: &'a str) -> Self {
        let kind = ResourceType::Topic;
        Self { kind, name }
    }

    /// The consumer group with this id.
    pub fn group(name: &'a str) -> Self {
        let kind = ResourceType::Group;
        Self { kind, name }
    }

    /// The transactional id with this name.
    pub fn transactional_id(name: &'a str) -> Self {
        let kind = ResourceType::TransactionalId;
        Self { kind, name }
    }
}

impl ResourceType {
    /// The operations that apply to resources of this type.
    pub fn operations(self) -> &'static [Operation] {
        use Operation as O;
        match self {
            Self::Topic => &[
                O::Read,
                O::Write,
                O::Create,
                O::Delete,
                O::Alter,
                O::Describe,
                O::DescribeConfigs,
                O::AlterConfigs,
            ],
            Self::Group => &[
                O::Read,
                O::Delete,
                O::Describe,
                O::DescribeConfigs,
                O::AlterConfigs,
            ],
            Self::Cluster => &[
                O::Create,
                O::Alter,
                O::Describe,
                O::ClusterAction,
                O::DescribeConfigs,
                O::AlterConfigs,
                O::IdempotentWrite,
            ],
            Self::TransactionalId => &[O::Write, O::Describe],
            Self::DelegationToken | Self::User => &[],
        }
    }
}

/// A rule that allows or denies one operation.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Acl {
    /// The principal to which the ACL applies. It may be `ANONYMOUS`, or `*` for all callers.
    pub principal: Principal,
    /// The principal type, unless it is `User`. As with Kafka's own authorizer, other types match no caller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub principal_type: Option<String>,
    /// The type of the resources.
    pub resource_type: ResourceType,
    /// How `name` is compared.
    pub pattern: Pattern,
    /// A resource name, a prefix, or a literal `*` for all resources of the type.
    pub name: String,
    /// The client addresses to which the ACL applies.
    pub hosts: Hosts,
    /// The operation that is allowed or denied.
    pub operation: Operation,
    /// Whether the operation is allowed or denied.
    pub permission: Permission,
}

impl Acl {
    /// Allows an operation on one resource, from every host.
    pub fn allow(principal: Principal, operation: Operation, resource: Resource<'_>) -> Self {
        Self {
            principal,
            principal_type: None,
            resource_type: resource.kind,
            pattern: Pattern::Literal,
            name: resource.name.to_owned(),
            hosts: Hosts::default(),
            operation,
            permission: Permission::Allow,
        }
    }

    /// Splits Kafka's `TYPE:NAME` into the fields `principal_type` and `principal`.
    ///
    /// # Errors
    /// `INVALID_REQUEST` if there is no colon, and the errors of [`Principal::in_acl`].
    pub fn parse_principal(text: &str) -> Result<(Option<String>, Principal), RequestError> {
        let Some((kind, name)) = text.split_once(':') else {
            return Err(invalid(format!(
                "a principal must have the form {USER_TYPE}:NAME"
            )));
        };
        let principal_type = (kind != USER_TYPE).then(|| kind.to_owned());
        Ok((principal_type, Principal::in_acl(name)?))
    }

    /// The type of the principal, as Kafka writes it before the colon.
    pub fn kafka_principal_type(&self) -> &str {
        self.principal_type.as_deref().unwrap_or(USER_TYPE)
    }

    /// The principal as `TYPE:NAME`.
    pub fn kafka_principal(&self) -> String {
        format!("{}:{}", self.kafka_principal_type(), self.principal)
    }

    /// The principal for display. The type is omitted if it is `User`.
    pub fn shown_principal(&self) -> String {
        match self.principal_type {
            Some(_) => self.kafka_principal(),
            None => self.principal.to_string(),
        }
    }

    /// Whether the ACL matches this resource name. Does not check the resource type.
    pub fn matches_name(&self, name: &str) -> bool {
        match self.pattern {
            Pattern::Literal => self.name == name || self.name == ANY_NAME,
            Pattern::Prefixed => name.starts_with(&self.name),
        }
    }

    /// Whether the ACL applies to an operation. An ACL that allows an operation also allows the matching describe
    /// operation. An ACL that denies an operation does not deny the describe operation.
    pub(crate) fn covers(&self, operation: Operation) -> bool {
        use Operation as O;
        let is_implied = matches!(
            (self.operation, operation),
            (O::Read | O::Write | O::Delete | O::Alter, O::Describe)
                | (O::AlterConfigs, O::DescribeConfigs)
        );
        [operation, O::All].contains(&self.operation)
            || (is_implied && self.permission == Permission::Allow)
    }

    /// Rejects a malformed ACL. Also rejects a deny ACL that can never match what it appears to match, because its
    /// author would wrongly believe that access is denied (SEC-21).
    ///
    /// # Errors
    /// `INVALID_REQUEST` with the reason.
    pub fn check(&self) -> Result<(), RequestError> {
        let is_valid = |text: &str, limit| {
            (1..=limit).contains(&text.len()) && !text.contains(char::is_control)
        };
        if !is_valid(&self.name, MAX_NAME) {
            return Err(invalid(format!(
                "a resource name must have 1 to {MAX_NAME} bytes and no control characters"
            )));
        }
        if !is_valid(self.kafka_principal_type(), MAX_TYPE) {
            return Err(invalid(format!(
                "a principal type must have 1 to {MAX_TYPE} bytes and no control characters"
            )));
        }
        if self.resource_type == ResourceType::Cluster && !self.matches_name(CLUSTER) {
            return Err(invalid(format!(
                "the name of the cluster resource must be {CLUSTER}"
            )));
        }

        match self.permission {
            Permission::Allow => Ok(()),
            Permission::Deny => self.check_can_match(),
        }
    }

    /// Checks that the principal, the host and the name can match what they appear to match.
    ///
    /// # Errors
    /// `INVALID_REQUEST` for a type other than `User`, a host name, a `*` that is no wildcard, or an invalid topic name.
    pub fn check_can_match(&self) -> Result<(), RequestError> {
        let kind = self.resource_type;
        let name = &self.name;
        let is_any = self.pattern == Pattern::Literal && name == ANY_NAME;

        let why = if let Some(principal_type) = &self.principal_type {
            format!(
                "the principal type {principal_type:?} would never match; use the form {USER_TYPE}:NAME"
            )
        } else if !self.hosts.can_match() {
            format!(
                "the host {:?} would never match; use an IP address, a network such as 10.0.0.0/24, or *",
                self.hosts.as_str()
            )
        } else if !is_any && name.ends_with(ANY_NAME) {
            format!(
                "* in {name:?} is not a wildcard; use a prefixed ACL (--prefix) without it, or * alone for \
                 every {kind}"
            )
        } else if kind == ResourceType::Topic
            && !is_any
            && !name.trim_matches('.').is_empty()
            && let Err(error) = TopicName::new(name)
        {
            format!("no topic can match {name:?}: {error}")
        } else {
            return Ok(());
        };
        Err(invalid(why))
    }
}

impl fmt::Display for Acl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.resource_type;
        let name = &self.name;

        write!(
            f,
            "{} {} {} on ",
            self.permission,
            self.shown_principal(),
            self.operation
        )?;
        match self.pattern {
            _ if kind == ResourceType::Cluster => f.write_str("the cluster"),
            Pattern::Literal if name == ANY_NAME => write!(f, "every {kind}"),
            Pattern::Literal => write!(f, "{kind} {name}"),
            Pattern::Prefixed => write!(f, "every {kind} that begins with {name}"),
        }?;

        if !self.hosts.is_all() {
            write!(f, " from {}", self.hosts)?;
        }
        Ok(())
    }
}

/// The ACLs that one `quorate acl` command, or one form of the console, describes.
#[derive(Debug, Clone)]
pub struct AclSet<'a> {
    /// The name of the principal, with or without the prefix `User:`.
    pub principal: &'a str,
    /// Whether the operations are allowed or denied.
    pub permission: Permission,
    /// The operations. Each must apply to at least one of the resources.
    pub operations: Vec<Operation>,
    /// The resources. Each must have at least one of the operations.
    pub resources: Vec<Resource<'a>>,
    /// How the names of the resources are compared. The cluster's name is always literal.
    pub pattern: Pattern,
    /// An address, a network, or `*`.
    pub host: &'a str,
}

impl AclSet<'_> {
    /// Returns one ACL for each pair of a resource and an operation that applies to it.
    ///
    /// # Errors
    /// `INVALID_REQUEST` for an invalid principal or host, and if an operation or a resource is in no pair.
    pub fn expand(&self) -> Result<Vec<Acl>, RequestError> {
        let name = self.principal.strip_prefix("User:");
        let principal = Principal::in_acl(name.unwrap_or(self.principal))?;
        let hosts: Hosts = self.host.parse()?;
        if self.operations.is_empty() || self.resources.is_empty() {
            return Err(invalid("choose at least one operation and one resource"));
        }

        let mut acls = Vec::new();
        for &resource in &self.resources {
            let supported = resource.kind.operations();
            let applies = |operation: &&Operation| {
                **operation == Operation::All || supported.contains(operation)
            };
            if !self.operations.iter().any(|operation| applies(&operation)) {
                let names: Vec<String> = supported.iter().map(ToString::to_string).collect();
                return Err(invalid(format!(
                    "none of these operations applies to a {}; its operations are {}",
                    resource.kind,
                    names.join(", ")
                )));
            }

            let pattern = match resource.kind {
                ResourceType::Cluster => Pattern::Literal,
                _ => self.pattern,
            };
            let operations = self.operations.iter().filter(applies);
            acls.extend(operations.map(|operation| Acl {
                pattern,
                hosts: hosts.clone(),
                permission: self.permission,
                ..Acl::allow(principal.clone(), *operation, resource)
            }));
        }

        for operation in &self.operations {
            if acls.iter().all(|acl| acl.operation != *operation) {
                return Err(invalid(format!(
                    "the operation {operation} does not apply to any of the specified resources"
                )));
            }
        }
        Ok(acls)
    }
}
