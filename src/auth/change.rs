//! Changes of a cluster's security settings. The names of types and fields are part of the metadata log's format.

use std::fmt;

use quorate_types::{ErrorCode, RaftIndex, RequestError};
use serde::{Deserialize, Serialize};

use crate::acl::Acl;
use crate::login::Fingerprint;
use crate::principal::{Principal, invalid, shell_word};
use crate::quota::{QuotaEntity, QuotaKind, Rate};
use crate::scram::{ScramKeys, ScramMechanism};
use crate::secret::Secret;
use crate::security::{Policy, Security, User};
use crate::token::TokenIssuer;

const MAX_ACLS: usize = 20_000;
/// The same for users, for those whom quotas limit, and for revoked certificates.
const MAX_OTHERS: usize = 10_000;
/// Bytes of a name in a revocation.
const MAX_NAME: usize = 255;

/// What happens to a user.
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
    /// Replaces all keys of a user that exists, and ends its logins.
    SetPassword(Vec<ScramKeys>),
    /// Sets the keys of one mechanism, and creates the user if necessary (KIP-554). Logins continue.
    SetKeys(ScramKeys),
    /// Deletes the keys of one mechanism, and the user with the last ones (KIP-554). Logins end only with the user.
    DeleteKeys(ScramMechanism),
    /// Deletes the user. ACLs with the name stay.
    Delete,
}

/// One change. Each is judged by itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum SecurityChange {
    /// Sets the cluster's key unless it has one. The proposer draws it.
    InitKey(Secret),
    /// Sets the mode. Nodes then forget which clients they have seen.
    SetPolicy(Policy),
    /// Creates, changes or deletes a user.
    User(Principal, UserChange),
    /// Adds an ACL unless it exists.
    AddAcl(Acl),
    /// Removes an ACL if it exists.
    RemoveAcl(Acl),
    /// Sets or removes a quota.
    SetQuota(QuotaEntity, QuotaKind, Option<Rate>),
    /// Sets or removes the issuer of tokens.
    SetIssuer(Option<TokenIssuer>),
    /// Revokes all certificates whose key has this fingerprint. The name is only for display.
    Revoke(Fingerprint, String),
    /// Ends all sessions of a user in the console, if the user exists. Other logins continue.
    LogOut(Principal),
}

fn check_room(count: usize, limit: usize, what: &str) -> Result<(), RequestError> {
    if count < limit {
        return Ok(());
    }
    let why = format!("the cluster has {limit} {what}, which is the limit");
    Err(RequestError::new(ErrorCode::PolicyViolation, why))
}

/// Checks the keys of a user, and puts them in order.
fn checked_keys(mut keys: Vec<ScramKeys>) -> Result<Vec<ScramKeys>, RequestError> {
    keys.iter().try_for_each(ScramKeys::check)?;
    keys.sort_by_key(|it| it.mechanism);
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

    /// Makes a change as entry `at` of the metadata log.
    ///
    /// # Errors
    /// `INVALID_REQUEST`, `UNACCEPTABLE_CREDENTIAL`, `DUPLICATE_RESOURCE`, `RESOURCE_NOT_FOUND`; `POLICY_VIOLATION` beyond
    /// 20,000 ACLs, or 10,000 users, quotas or revocations. Nothing is changed then.
    pub fn apply(&mut self, change: &SecurityChange, at: RaftIndex) -> Result<(), RequestError> {
        match change {
            SecurityChange::InitKey(key) => {
                self.key.get_or_insert_with(|| key.clone());
            }
            SecurityChange::SetPolicy(policy) => (self.policy, self.policy_version) = (*policy, at),
            SecurityChange::User(name, what) => self.change_user(name, what, at)?,
            SecurityChange::AddAcl(acl) => {
                acl.check()?;
                if !self.acls.contains(acl) {
                    check_room(self.acls.len(), MAX_ACLS, "ACLs")?;
                }
                self.acls.set(acl, true);
            }
            SecurityChange::RemoveAcl(acl) => self.acls.set(acl, false),
            SecurityChange::SetQuota(entity, kind, rate) => {
                entity.check()?;
                if rate.is_some() {
                    entity.check_kind(*kind)?;
                }
                if rate.is_some() && !self.quotas.all().contains_key(entity) {
                    check_room(self.quotas.all().len(), MAX_OTHERS, "quotas")?;
                }
                self.quotas.set(entity, *kind, *rate);
            }
            SecurityChange::SetIssuer(issuer) => {
                issuer.as_ref().map(TokenIssuer::check).transpose()?;
                if issuer.as_ref() != self.issuer.as_ref().map(|(known, _)| known) {
                    self.issuer = issuer.clone().map(|new| (new, at));
                }
            }
            SecurityChange::Revoke(fingerprint, name) => {
                check_room(self.revoked.len(), MAX_OTHERS, "revoked certificates")?;
                let shown = name
                    .chars()
                    .filter(|letter| !letter.is_control())
                    .take(MAX_NAME);
                self.revoked.insert(fingerprint.clone(), shown.collect());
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
        let before = self.users.get(name);
        let missing = |what: &str| {
            RequestError::new(
                ErrorCode::ResourceNotFound,
                format!("there is no user {name}{what}"),
            )
        };
        let keys_before = before.map_or(&[][..], |user| &user.keys);
        let without = |mechanism| {
            let others = keys_before.iter().filter(|it| it.mechanism != mechanism);
            others.cloned().collect::<Vec<_>>()
        };
        let mut is_super = before.is_some_and(|user| user.is_super);
        let keys = match change {
            UserChange::Create { .. } if before.is_some() => {
                let word = shell_word(name.as_str());
                let why = format!(
                    "user {name} already exists; to change the password, run `quorate user password {word}`"
                );
                return Err(RequestError::new(ErrorCode::DuplicateResource, why));
            }
            UserChange::Create {
                keys,
                is_super: marked,
            } => {
                is_super = *marked;
                checked_keys(keys.clone())?
            }
            UserChange::SetKeys(keys) => {
                checked_keys([without(keys.mechanism), vec![keys.clone()]].concat())?
            }
            _ if before.is_none() => return Err(missing("")),
            UserChange::SetPassword(keys) => checked_keys(keys.clone())?,
            UserChange::DeleteKeys(mechanism) if without(*mechanism) == keys_before => {
                return Err(missing(&format!(" with {mechanism}")));
            }
            UserChange::DeleteKeys(mechanism) => without(*mechanism),
            UserChange::Delete => Vec::new(),
        };
        if before.is_none() {
            check_room(self.users.len(), MAX_OTHERS, "users")?;
        }

        // A node cannot tell a new password from the old one with a new salt, which operators set again and again (SEC-19).
        let version = match (before, change) {
            (Some(user), UserChange::SetKeys(_) | UserChange::DeleteKeys(_)) => user.version,
            _ => at,
        };
        let keys_version = match before {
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

/// The change as a sentence of an event.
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
