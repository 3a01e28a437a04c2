//! One access control rule, with Kafka's operations and resources (SEC-21).

use std::fmt;

use quorate_types::{RequestError, TopicName};
use serde::{Deserialize, Serialize};

use crate::network::Hosts;
use crate::principal::{Principal, invalid};

/// The name that Kafka gives the only resource of the type `Cluster`.
const CLUSTER: &str = "kafka-cluster";
/// As a literal name: every resource of a type.
pub(crate) const ANY_NAME: &str = "*";
/// Bytes of the longest name of a resource.
const MAX_NAME: usize = 1_024;

/// Declares an enum whose variants have a number in Kafka's protocol, and a word for people.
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

            /// Finds a variant by its number in Kafka's protocol, which gRPC uses, too.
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
    /// What a caller does to a resource. Only ACLs have `All`. Nothing needs `ClusterAction`, but tools grant it.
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
    }
}

kafka_enum! {
    /// The kinds of things that ACLs protect.
    ResourceType {
        Topic = 2 "topic",
        Group = 3 "group",
        Cluster = 4 "cluster",
        TransactionalId = 5 "transactional-id",
    }
}

kafka_enum! {
    /// Whether an ACL names one resource, or all whose names begin alike (KIP-290).
    Pattern {
        Literal = 3 "literal",
        Prefixed = 4 "prefixed",
    }
}

kafka_enum! {
    /// Whether an ACL grants a right or takes it away.
    Permission {
        Deny = 2 "deny",
        Allow = 3 "allow",
    }
}

/// A topic, a group or the cluster, by its name. It need not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resource<'a> {
    /// What it is.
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
    /// The operations that a caller can do to such a resource.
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
        }
    }
}

/// A rule that allows or denies one operation.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Acl {
    /// The caller, `ANONYMOUS`, or `*` for everybody.
    pub principal: Principal,
    /// The kind of the resources.
    pub resource_type: ResourceType,
    /// How `name` is compared.
    pub pattern: Pattern,
    /// The name of a resource, the beginning of names, or a literal `*` for all.
    pub name: String,
    /// Where the caller calls from.
    pub hosts: Hosts,
    /// What the caller does.
    pub operation: Operation,
    /// The verdict.
    pub permission: Permission,
}

impl Acl {
    /// Allows an operation on one resource, from every host.
    pub fn allow(principal: Principal, operation: Operation, resource: Resource<'_>) -> Self {
        Self {
            principal,
            resource_type: resource.kind,
            pattern: Pattern::Literal,
            name: resource.name.to_owned(),
            hosts: Hosts::default(),
            operation,
            permission: Permission::Allow,
        }
    }

    /// Whether the rule is about a resource of this name, if it has the right type.
    pub fn matches_name(&self, name: &str) -> bool {
        match self.pattern {
            Pattern::Literal => self.name == name || self.name == ANY_NAME,
            Pattern::Prefixed => name.starts_with(&self.name),
        }
    }

    /// Whether the rule decides about an operation. An allowed operation includes describing; a denied one does not.
    pub(crate) fn covers(&self, wanted: Operation) -> bool {
        use Operation as O;
        let is_included = matches!(
            (self.operation, wanted),
            (O::Read | O::Write | O::Delete | O::Alter, O::Describe)
                | (O::AlterConfigs, O::DescribeConfigs)
        );
        [wanted, O::All].contains(&self.operation)
            || is_included && self.permission == Permission::Allow
    }

    /// Refuses a rule that can never match: a denial without effect is a hole.
    pub(crate) fn check(&self) -> Result<(), RequestError> {
        let (kind, name) = (self.resource_type, &self.name);
        let is_any = self.pattern == Pattern::Literal && name == ANY_NAME;
        let is_cluster = self.matches_name(CLUSTER);
        let why = if name.is_empty() || name.len() > MAX_NAME || name.contains(char::is_control) {
            format!("the name of a resource has 1 to {MAX_NAME} bytes, and no control characters")
        } else if !is_any && name.ends_with(ANY_NAME) {
            format!(
                "* in {name:?} is no wildcard: use a prefixed ACL (--prefix) without it, or * alone for every {kind}"
            )
        } else if kind == ResourceType::Topic
            && !is_any
            && !name.trim_matches('.').is_empty()
            && let Err(error) = TopicName::new(name)
        {
            format!("no topic can match {name:?}: {error}")
        } else if kind == ResourceType::Cluster && !is_cluster {
            format!("the name of the cluster in ACLs is {CLUSTER}")
        } else if self.operation != Operation::All && !kind.operations().contains(&self.operation) {
            format!("a {kind} has no operation {}", self.operation)
        } else {
            return Ok(());
        };
        Err(invalid(why))
    }
}

impl fmt::Display for Acl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name) = (self.resource_type, &self.name);
        write!(
            f,
            "{} {} {} on ",
            self.permission, self.principal, self.operation
        )?;
        match self.pattern {
            _ if kind == ResourceType::Cluster => f.write_str("the cluster"),
            Pattern::Literal if name == ANY_NAME => write!(f, "every {kind}"),
            Pattern::Literal => write!(f, "{kind} {name}"),
            Pattern::Prefixed => write!(f, "every {kind} that begins with {name}"),
        }?;
        if self.hosts != Hosts::default() {
            write!(f, " from {}", self.hosts)?;
        }
        Ok(())
    }
}
