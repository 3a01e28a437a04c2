//! Changes to a cluster's security settings. The names of types and fields are part of the metadata log's format.

use std::fmt;

use quorate_types::{ErrorCode, RaftIndex, RequestError};
use serde::{Deserialize, Serialize};

use crate::acl::Acl;
use crate::login::Fingerprint;
use crate::logins::scram::{ScramKeys, ScramMechanism};
use crate::logins::token::TokenIssuer;
use crate::principal::{Principal, invalid, shell_word};
use crate::quota::{QuotaEntity, QuotaKind, Rate};
use crate::secret::Secret;
use crate::security::{Policy, Security, User};

const MAX_ACLS: usize = 20_000;
/// The maximum number of users, of quota entities, and of revoked certificates.
const MAX_ENTRIES_PER_KIND: usize = 10_000;
/// The maximum length, in characters, of the name that is stored with a revocation.
const MAX_NAME: usize = 255;

/// A change to one user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum UserChange {
    /// Creates the user, which must not exist.
    Create {
        /// The keys of one mechanism or of both.
        keys: Vec<ScramKeys>,
        /// Whether the user may do everything.
        is_super: bool,
    },
    /// Replaces all keys of an existing user, and ends its logins.
    SetPassword(Vec<ScramKeys>),
    /// Sets the keys of one mechanism, and creates the user if necessary (KIP-554). Existing logins stay valid.
    SetKeys(ScramKeys),
    /// Deletes the keys of one mechanism (KIP-554). If they were the user's last keys, this deletes the user and ends
    /// its logins.
    DeleteKeys(ScramMechanism),
    /// Deletes the user. ACLs that name it are kept.
    Delete,
}

/// One change to the security settings. Each change is validated and applied independently of the others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum SecurityChange {
    /// Sets the cluster's key unless it already has one. The proposer generates the key.
    InitKey(Secret),
    /// Sets the security mode. Nodes then clear their lists of recently seen clients.
    SetPolicy(Policy),
    /// Creates, changes or deletes a user.
    User(Principal, UserChange),
    /// Adds an ACL unless it exists.
    AddAcl(Acl),
    /// Removes an ACL if it exists.
    RemoveAcl(Acl),
    /// Sets or removes a quota.
    SetQuota(QuotaEntity, QuotaKind, Option<Rate>),
    /// Sets or removes the token issuer.
    SetIssuer(Option<TokenIssuer>),
    /// Revokes all certificates whose key has this fingerprint. The name is only for display.
    Revoke(Fingerprint, String),
    /// Ends all console sessions of a user, if the user exists. Its other logins stay valid.
    LogOut(Principal),
}

fn check_capacity(count: usize, limit: usize, what: &str) -> Result<(), RequestError> {
    if count < limit {
        return Ok(());
    }
    let why = format!("the cluster has {limit} {what}, which is the limit");
    Err(RequestError::new(ErrorCode::PolicyViolation, why))
}

/// Validates a user's keys, and sorts them by mechanism.
fn checked_keys(mut keys: Vec<ScramKeys>) -> Result<Vec<ScramKeys>, RequestError> {
    keys.iter().try_for_each(ScramKeys::check)?;

    keys.sort_by_key(|keys| keys.mechanism);
    if keys.is_empty()
        || keys
            .windows(2)
            .any(|pair| pair[0].mechanism == pair[1].mechanism)
    {
        return Err(invalid(
            "a user must have at least one credential, and at most one per mechanism",
        ));
    }

    Ok(keys)
}

impl Security {
    /// Whether only a super user may make a change (SEC-14).
    pub fn needs_super_user(&self, change: &SecurityChange) -> bool {
        match change {
            SecurityChange::User(_, UserChange::Create { is_super: true, .. }) => true,
            SecurityChange::User(name, _) => self.users.get(name).is_some_and(|user| user.is_super),
            SecurityChange::AddAcl(_)
            | SecurityChange::RemoveAcl(_)
            | SecurityChange::SetQuota(..) => false,
            _ => true,
        }
    }

    /// Applies a change. `at` is the index of its entry in the metadata log.
    ///
    /// # Errors
    /// `INVALID_REQUEST`, `UNACCEPTABLE_CREDENTIAL`, `DUPLICATE_RESOURCE` or `RESOURCE_NOT_FOUND`, and
    /// `POLICY_VIOLATION` beyond 20,000 ACLs, or 10,000 users, quotas or revocations. An error changes nothing.
    pub fn apply(&mut self, change: &SecurityChange, at: RaftIndex) -> Result<(), RequestError> {
        match change {
            SecurityChange::InitKey(key) => self.init_key(key),
            SecurityChange::SetPolicy(policy) => {
                self.policy = *policy;
                self.policy_version = at;
            }
            SecurityChange::User(name, change) => self.change_user(name, change, at)?,
            SecurityChange::AddAcl(acl) => {
                acl.check()?;
                if !self.acls.contains(acl) {
                    check_capacity(self.acls.len(), MAX_ACLS, "ACLs")?;
                }
                self.acls.insert(acl);
            }
            SecurityChange::RemoveAcl(acl) => self.acls.remove(acl),
            SecurityChange::SetQuota(entity, kind, rate) => {
                entity.check()?;
                if rate.is_some() {
                    entity.check_kind(*kind)?;
                }
                if rate.is_some() && !self.quotas.all().contains_key(entity) {
                    check_capacity(self.quotas.all().len(), MAX_ENTRIES_PER_KIND, "quotas")?;
                }
                self.quotas.set(entity, *kind, *rate);
            }
            SecurityChange::SetIssuer(issuer) => {
                issuer.as_ref().map(TokenIssuer::check).transpose()?;
                if issuer.as_ref() != self.issuer.as_ref().map(|(current, _)| current) {
                    self.issuer = issuer.clone().map(|issuer| (issuer, at));
                }
            }
            SecurityChange::Revoke(fingerprint, name) => {
                check_capacity(
                    self.revoked.len(),
                    MAX_ENTRIES_PER_KIND,
                    "revoked certificates",
                )?;
                let name = name
                    .chars()
                    .filter(|character| !character.is_control())
                    .take(MAX_NAME);
                self.revoked.insert(fingerprint.clone(), name.collect());
            }
            SecurityChange::LogOut(name) => {
                if let Some(user) = self.users.get_mut(name) {
                    user.keys_version = at;
                }
            }
        }

        Ok(())
    }

    fn change_user(
        &mut self,
        name: &Principal,
        change: &UserChange,
        at: RaftIndex,
    ) -> Result<(), RequestError> {
        let existing = self.users.get(name);
        let missing = |what: &str| {
            RequestError::new(
                ErrorCode::ResourceNotFound,
                format!("there is no user {name}{what}"),
            )
        };
        let old_keys = existing.map_or(&[][..], |user| &user.keys);
        let old_keys_without = |mechanism| {
            let others = old_keys.iter().filter(|keys| keys.mechanism != mechanism);
            others.cloned().collect::<Vec<_>>()
        };

        let mut is_super = existing.is_some_and(|user| user.is_super);
        let keys = match change {
            UserChange::Create { .. } if existing.is_some() => {
                let word = shell_word(name.as_str());
                let why = format!(
                    "user {name} already exists; to change the password, run `quorate user password {word}`"
                );
                return Err(RequestError::new(ErrorCode::DuplicateResource, why));
            }
            UserChange::Create {
                keys,
                is_super: is_new_super,
            } => {
                is_super = *is_new_super;
                checked_keys(keys.clone())?
            }
            UserChange::SetKeys(keys) => {
                checked_keys([old_keys_without(keys.mechanism), vec![keys.clone()]].concat())?
            }
            _ if existing.is_none() => return Err(missing("")),
            UserChange::SetPassword(keys) => checked_keys(keys.clone())?,
            UserChange::DeleteKeys(mechanism) if old_keys_without(*mechanism) == old_keys => {
                return Err(missing(&format!(" with {mechanism}")));
            }
            UserChange::DeleteKeys(mechanism) => old_keys_without(*mechanism),
            UserChange::Delete => Vec::new(),
        };

        if existing.is_none() {
            check_capacity(self.users.len(), MAX_ENTRIES_PER_KIND, "users")?;
        }

        // A new `version` ends the user's logins. Administrators and their tools often set the same password
        // again, and a node cannot tell that from a new password because the salt differs. `SetKeys` and `DeleteKeys`,
        // which come from Kafka's API, therefore keep the version (SEC-19).
        let version = match (existing, change) {
            (Some(user), UserChange::SetKeys(_) | UserChange::DeleteKeys(_)) => user.version,
            _ => at,
        };
        // A new `keys_version` ends the user's console sessions. It is needed if any old key was replaced or deleted.
        let keys_version = match existing {
            Some(user) if user.keys.iter().all(|old| keys.contains(old)) => user.keys_version,
            _ => at,
        };

        if keys.is_empty() {
            self.users.remove(name);
        } else {
            self.users.insert(
                name.clone(),
                User {
                    version,
                    keys_version,
                    is_super,
                    keys,
                },
            );
        }
        Ok(())
    }
}

/// Describes the change for a cluster event.
impl fmt::Display for SecurityChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InitKey(_) => f.write_str("the cluster's secret key was generated"),
            Self::SetPolicy(policy) => write!(f, "security is {policy}"),
            Self::User(name, UserChange::Create { is_super: true, .. }) => {
                write!(f, "super user {name} created")
            }
            Self::User(name, UserChange::Create { .. }) => write!(f, "user {name} created"),
            Self::User(name, UserChange::SetPassword(_)) => {
                write!(f, "user {name} has a new password")
            }
            Self::User(name, UserChange::SetKeys(keys)) => {
                write!(f, "user {name} has a new password for {}", keys.mechanism)
            }
            Self::User(name, UserChange::DeleteKeys(mechanism)) => {
                write!(f, "the {mechanism} password of user {name} was removed")
            }
            Self::User(name, UserChange::Delete) => write!(f, "user {name} deleted"),
            Self::AddAcl(acl) => write!(f, "ACL added: {acl}"),
            Self::RemoveAcl(acl) => write!(f, "ACL removed: {acl}"),
            Self::SetQuota(entity, kind, Some(rate)) => {
                write!(f, "{} of {entity} is {}", kind.name(), rate.get())
            }
            Self::SetQuota(entity, kind, None) => write!(f, "{} of {entity} removed", kind.name()),
            Self::SetIssuer(Some(issuer)) => write!(f, "tokens from {} are accepted", issuer.url),
            Self::SetIssuer(None) => f.write_str("tokens are no longer accepted"),
            Self::Revoke(fingerprint, name) => {
                write!(f, "certificate {name:?} revoked ({fingerprint})")
            }
            Self::LogOut(name) => write!(f, "user {name} logged out"),
        }
    }
}
