//! The index of a cluster's ACLs. An authorization decision takes a few lookups, regardless of the number of ACLs.

use std::borrow::Cow;
use std::ops::Bound;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::acl::{ANY_NAME, Acl, Operation, Pattern, Permission, Resource, ResourceType};
use crate::login::Login;
use crate::principal::Principal;

/// The ACLs of one principal, resource type and pattern, keyed by resource name. Each list is sorted.
type ByName = OrdMap<String, Vec<Acl>>;

/// A set of ACLs. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<Acl>", into = "Vec<Acl>")]
pub struct Acls {
    /// Keyed by the normalized principal, so that a certificate matches every spelling of its subject.
    by_principal: OrdMap<Principal, OrdMap<(ResourceType, Pattern), ByName>>,
    count: usize,
}

/// The ACLs whose resource names are prefixes of `name`, longest first.
fn with_prefix_of<'a>(rules: &'a ByName, name: &'a str) -> impl Iterator<Item = &'a Acl> {
    let mut upper = Bound::Included(name);
    let lists = std::iter::from_fn(move || {
        loop {
            let mut below = rules.range::<_, str>((Bound::Unbounded, upper));
            let (prefix, list) = below.next_back()?;
            if name.starts_with(prefix) {
                upper = Bound::Excluded(&name[..prefix.len()]);
                return Some(list);
            }

            // This ACL's name is not a prefix of `name`. Any remaining match must be a prefix of the part that the two
            // names have in common, so continue the search there.
            let common = name.chars().zip(prefix.chars()).take_while(|(a, b)| a == b);
            let common_len: usize = common.map(|(a, _)| a.len_utf8()).sum();
            upper = Bound::Included(&name[..common_len]);
        }
    });
    lists.flatten()
}

/// Whether an ACL that was found in the index applies to a caller. The index also finds ACLs that spell the same
/// certificate subject differently. Those apply only to a caller with a certificate. Other callers need an exact match.
fn applies(acl: &Acl, login: &Login) -> bool {
    let matches_principal = !login.certificate_names.is_empty()
        || acl.principal == login.principal
        || acl.principal == *Principal::wildcard();
    matches_principal && acl.principal_type.is_none() && acl.hosts.contains(login.host)
}

impl Acls {
    /// The number of ACLs.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether there are no ACLs.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// All ACLs, in sorted order.
    pub fn iter(&self) -> impl Iterator<Item = &Acl> {
        let by_name = self.by_principal.values().flat_map(OrdMap::values);
        by_name.flat_map(OrdMap::values).flatten()
    }

    /// Whether exactly this ACL exists.
    pub fn contains(&self, acl: &Acl) -> bool {
        let kinds = self.by_principal.get(&*acl.principal.normalized());
        let names = kinds.and_then(|kinds| kinds.get(&(acl.resource_type, acl.pattern)));
        let list = names.and_then(|names| names.get(&acl.name));
        list.is_some_and(|list| list.binary_search(acl).is_ok())
    }

    /// Adds an ACL unless it exists.
    pub(crate) fn insert(&mut self, acl: &Acl) {
        let principal = acl.principal.normalized().into_owned();
        let kinds = self.by_principal.entry(principal).or_default();
        let names = kinds.entry((acl.resource_type, acl.pattern)).or_default();
        let list = names.entry(acl.name.clone()).or_default();
        if let Err(index) = list.binary_search(acl) {
            list.insert(index, acl.clone());
            self.count += 1;
        }
    }

    /// Removes an ACL if it exists.
    pub(crate) fn remove(&mut self, acl: &Acl) {
        let kind = (acl.resource_type, acl.pattern);
        let principal = acl.principal.normalized().into_owned();
        let kinds = self.by_principal.entry(principal.clone()).or_default();
        let names = kinds.entry(kind).or_default();
        let list = names.entry(acl.name.clone()).or_default();
        if let Ok(index) = list.binary_search(acl) {
            list.remove(index);
            self.count -= 1;
        }

        if list.is_empty() {
            names.remove(&acl.name);
        }
        if names.is_empty() {
            kinds.remove(&kind);
        }
        if kinds.is_empty() {
            self.by_principal.remove(&principal);
        }
    }

    /// The ACLs for the caller's names and for `*`. They must still be filtered with [`applies`].
    fn candidates(
        &self,
        login: &Login,
    ) -> impl Iterator<Item = &OrdMap<(ResourceType, Pattern), ByName>> {
        // A certificate's names already include its normalized subject.
        let keys = login.names().iter().map(|name| {
            if login.certificate_names.is_empty() {
                name.normalized()
            } else {
                Cow::Borrowed(name)
            }
        });

        let keys = keys.chain([Cow::Borrowed(Principal::wildcard())]);
        keys.filter_map(|key| self.by_principal.get(&*key))
    }

    /// Evaluates the ACLs for an operation. A denial takes precedence. Returns `None` if no ACL applies.
    pub(crate) fn decide(
        &self,
        login: &Login,
        operation: Operation,
        resource: Resource<'_>,
    ) -> Option<Permission> {
        let rules = self.candidates(login).flat_map(|kinds| {
            let literal = kinds.get(&(resource.kind, Pattern::Literal)).into_iter();
            let literal = literal.flat_map(|names| [names.get(resource.name), names.get(ANY_NAME)]);
            let prefixed = kinds.get(&(resource.kind, Pattern::Prefixed)).into_iter();
            let prefixed = prefixed.flat_map(|names| with_prefix_of(names, resource.name));
            literal.flatten().flatten().chain(prefixed)
        });
        // `Deny` sorts before `Allow`, so the minimum is a denial if there is one.
        rules
            .filter(|acl| acl.covers(operation) && applies(acl, login))
            .map(|acl| acl.permission)
            .min()
    }

    /// The ACLs that grant something to a caller. Denials may override them.
    pub(crate) fn granted_to<'a>(&'a self, login: &'a Login) -> impl Iterator<Item = &'a Acl> {
        let by_name = self.candidates(login).flat_map(OrdMap::values);
        let rules = by_name.flat_map(OrdMap::values).flatten();
        rules.filter(move |acl| acl.permission == Permission::Allow && applies(acl, login))
    }
}

impl From<Vec<Acl>> for Acls {
    fn from(rules: Vec<Acl>) -> Self {
        let mut acls = Self::default();
        rules.iter().for_each(|acl| acls.insert(acl));
        acls
    }
}

impl From<Acls> for Vec<Acl> {
    fn from(acls: Acls) -> Self {
        acls.iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::LoginMethod;

    const NAME: &str = "[abé]{1,4}";

    fn any_acl() -> impl Strategy<Value = Acl> {
        let callers = (
            select(&["alice", "bob", "*"][..]),
            select(&["*", "10.0.0.1", "10.0.0.0/8", "::1"][..]),
        );
        let kinds = &ResourceType::ALL[..2];
        let resources = (
            select(kinds),
            select(Pattern::ALL),
            prop_oneof![9 => NAME, 1 => "[*]"],
        );
        let verdicts = (select(Operation::ALL), select(Permission::ALL));
        (callers, resources, verdicts).prop_map(|(who, what, verdict)| Acl {
            principal: Principal::in_acl(who.0).unwrap(),
            principal_type: None,
            hosts: who.1.parse().unwrap(),
            resource_type: what.0,
            pattern: what.1,
            name: what.2,
            operation: verdict.0,
            permission: verdict.1,
        })
    }

    /// Kafka's rules, without an index.
    fn model(rules: &[Acl], operation: Operation, topic: &str) -> bool {
        use Operation as O;
        let any = |permission, operations: &[O]| {
            rules.iter().any(|acl| {
                acl.permission == permission
                    && ["alice", "*"].contains(&acl.principal.as_str())
                    && acl.hosts.to_string() != "::1"
                    && acl.resource_type == ResourceType::Topic
                    && acl.matches_name(topic)
                    && (acl.operation == O::All || operations.contains(&acl.operation))
            })
        };
        let allowing = match operation {
            O::Describe => vec![O::Describe, O::Read, O::Write, O::Delete, O::Alter],
            O::DescribeConfigs => vec![O::DescribeConfigs, O::AlterConfigs],
            other => vec![other],
        };
        any(Permission::Allow, &allowing) && !any(Permission::Deny, &[operation])
    }

    proptest! {
        #[test]
        fn the_index_decides_as_kafka_does(
            rules in prop::collection::vec(any_acl(), 0..120),
            removed in prop::collection::vec(any_acl(), 0..20),
            topic in NAME,
        ) {
            let mut acls = Acls::from([&rules[..], &removed].concat());
            removed.iter().for_each(|acl| acls.remove(acl));
            let remaining: Vec<Acl> = rules.into_iter().filter(|acl| !removed.contains(acl)).collect();
            prop_assert_eq!(&acls, &Acls::from(remaining.clone()));
            prop_assert_eq!(acls.len(), acls.iter().count());
            let connection = Login::over_local_tls([10, 0, 0, 1].into());
            let alice = connection.named(Principal::new("alice").unwrap(), LoginMethod::None, None);
            for operation in ResourceType::Topic.operations() {
                let verdict = acls.decide(&alice, *operation, Resource::topic(&topic));
                prop_assert_eq!(verdict == Some(Permission::Allow), model(&remaining, *operation, &topic));
            }
        }
    }
}
