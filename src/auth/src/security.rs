//! A cluster's security settings, and the admission and authorization decisions that are based on them.

#[cfg(test)]
mod tests;

use std::fmt;

use imbl::OrdMap;
use quorate_types::{ErrorCode, ProducerOwner, RaftIndex, RequestError, Timestamp};
use serde::{Deserialize, Serialize};

use crate::acl::{Operation, Pattern, Permission, Resource, ResourceType};
use crate::acls::Acls;
use crate::login::{Fingerprint, Login, LoginMethod};
use crate::logins::scram::{ScramKeys, ScramMechanism};
use crate::logins::token::TokenIssuer;
use crate::principal::{Principal, shell_word};
use crate::quota::Quotas;
use crate::secret::Secret;

/// The maximum number of characters of a resource name in an error message.
const SHOWN_NAME: usize = 255;
/// The number of real users whose keys may serve as the model for an unknown user's fake keys. This bounds the work
/// for a login.
const MAX_MODELS: usize = 1_000;

/// Whether the cluster enforces TLS and ACLs (SEC-3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// Every caller may do everything.
    Off,
    /// Like `Off`, but nodes record what `On` would reject.
    Trial,
    /// Callers must use TLS, and may do only what an ACL allows.
    On,
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "off",
            Self::Trial => "trial",
            Self::On => "on",
        })
    }
}

/// The mode with its options.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// The security mode.
    pub mode: Mode,
    /// Allows plaintext clients in mode `On`, for deployments that terminate TLS in front of the nodes.
    pub is_tls_optional: bool,
    /// Serves clients from public addresses even if the mode is not `On` (SEC-5).
    pub is_public: bool,
}

impl Policy {
    /// A mode without options.
    pub fn new(mode: Mode) -> Self {
        Self {
            mode,
            is_tls_optional: false,
            is_public: false,
        }
    }
}

impl Default for Policy {
    /// The policy that applies until one is set.
    fn default() -> Self {
        Self {
            is_public: true,
            ..Self::new(Mode::Off)
        }
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.mode)?;
        if self.is_tls_optional {
            f.write_str(", TLS is optional")?;
        }
        if self.is_public && self.mode != Mode::On {
            f.write_str(", open to every address")?;
        }
        Ok(())
    }
}

/// A user that authenticates with a password (SEC-14).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    /// The index of the metadata entry that created the user or last ended its logins. A login is valid only while it
    /// carries this version.
    pub version: RaftIndex,
    /// The index of the metadata entry that last replaced or deleted keys, or logged the user out. Console cookies with
    /// an older version are invalid.
    pub keys_version: RaftIndex,
    /// Whether the user may do everything.
    pub is_super: bool,
    /// The keys of one or both mechanisms, sorted by mechanism.
    pub keys: Vec<ScramKeys>,
}

/// Why a caller is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Denial {
    /// The mode is not `On`, and the caller has a public address (SEC-5).
    TooFar,
    /// The caller does not use TLS.
    Unencrypted,
    /// The login has ended, for this reason (SEC-19).
    Ended(&'static str),
    /// No ACL allows the operation.
    NotAllowed,
    /// An ACL denies the operation.
    Denied,
}

/// The security settings of a cluster, as the metadata quorum stores them (SEC-27). Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Security {
    /// The mode and its options.
    pub policy: Policy,
    /// The entry of the metadata log that set the policy.
    pub policy_version: RaftIndex,
    /// The cluster's secret key. It signs console cookies, and is used to derive the fake salts of unknown users and
    /// the hashes that tie producer ids to principals.
    pub(crate) key: Option<Secret>,
    /// The users by name.
    pub users: OrdMap<Principal, User>,
    /// The ACLs.
    pub acls: Acls,
    /// The client quotas.
    pub quotas: Quotas,
    /// The token issuer, and the metadata entry that set it.
    pub issuer: Option<(TokenIssuer, RaftIndex)>,
    /// The revoked public keys, each with the name of one certificate that uses it.
    pub revoked: OrdMap<Fingerprint, String>,
}

impl Security {
    /// Sets the cluster's secret key, unless it already has one.
    pub fn init_key(&mut self, key: &Secret) {
        self.key.get_or_insert_with(|| key.clone());
    }

    /// Removes the cluster's secret key, with which anyone could forge console cookies.
    pub fn remove_key(&mut self) {
        self.key = None;
    }

    /// Whether a caller may do everything (SEC-13). A name alone never makes a super user.
    pub fn is_super(&self, login: &Login) -> bool {
        match login.method {
            LoginMethod::Node => true,
            LoginMethod::Certificate(_) => login.has_super_certificate,
            LoginMethod::Password(_) => self
                .users
                .get(&login.principal)
                .is_some_and(|user| user.is_super),
            LoginMethod::None | LoginMethod::Token(_) => false,
        }
    }

    /// Returns the keys against which a user's password is checked, and the user's version. If the user is unknown or
    /// lacks the mechanism, returns fake keys that match no password and have the same salt on every node (SEC-20).
    pub fn keys_of(&self, name: &Principal, mechanism: ScramMechanism) -> (ScramKeys, RaftIndex) {
        if let Some(user) = self.users.get(name)
            && let Some(keys) = user.keys.iter().find(|keys| keys.mechanism == mechanism)
        {
            return (keys.clone(), user.version);
        }

        let key = self.key.clone().unwrap_or_else(|| Secret::new([0]));
        let seed = key.sign(mechanism.name(), name.as_str().as_bytes());
        let model = self.model_keys(mechanism, seed.to_number());
        (ScramKeys::fake(mechanism, &seed, model), RaftIndex::ZERO)
    }

    /// Chooses the real keys that an unknown user's fake keys imitate. Each tool that creates users has its own
    /// iteration count and salt format. Fake keys must show the same mix of formats as real keys, or they would reveal
    /// that a user does not exist. Rendezvous hashing keeps most choices stable when users are added or deleted.
    fn model_keys(&self, mechanism: ScramMechanism, seed: u64) -> Option<&ScramKeys> {
        const MIXER: u64 = 0x9e37_79b9_7f4a_7c15;

        let users = self.users.values().take(MAX_MODELS);
        let keys = users
            .flat_map(|user| &user.keys)
            .filter(|keys| keys.mechanism == mechanism);
        keys.max_by_key(|keys| (keys.stored_key.to_number() ^ seed).wrapping_mul(MIXER))
    }

    /// The hash that identifies a principal in its producer ids (SEC-38). It is keyed with the cluster's key, so that an
    /// attacker cannot search for a name with the same hash. Returns `None` until the cluster has a key.
    pub fn producer_owner(&self, principal: &Principal) -> Option<ProducerOwner> {
        let hash = self
            .key
            .as_ref()?
            .sign("producer", principal.as_str().as_bytes());
        Some(ProducerOwner::from_hash(hash.to_number()))
    }

    /// Checks whether a caller is served at all in the given mode. Calls `now` only for logins that expire.
    ///
    /// # Errors
    /// [`Denial::TooFar`], [`Denial::Unencrypted`], [`Denial::Ended`].
    pub fn admit(
        &self,
        mode: Mode,
        login: &Login,
        now: impl FnOnce() -> Timestamp,
    ) -> Result<(), Denial> {
        let policy = self.policy;
        let is_on = mode == Mode::On;
        let user_version = || self.users.get(&login.principal).map(|user| user.version);
        let issuer_version = self.issuer.as_ref().map(|(_, version)| *version);

        let reason = match &login.method {
            LoginMethod::Password(version) if user_version() != Some(*version) => {
                "the user was deleted or the password was changed"
            }
            LoginMethod::Token(version) if issuer_version != Some(*version) => {
                "the cluster's token issuer was changed"
            }
            LoginMethod::Certificate(fingerprint) if self.revoked.contains_key(fingerprint) => {
                "the certificate is revoked"
            }
            _ if self.has_outdated_cookie(login) => "the user has logged out or has a new password",
            _ if login.expires_at.is_some_and(|end| end <= now()) => "it has expired",
            _ if is_on && !login.is_encrypted && !policy.is_tls_optional => {
                return Err(Denial::Unencrypted);
            }
            _ if !is_on
                && !policy.is_public
                && !login.is_local_network
                && !self.is_super(login) =>
            {
                return Err(Denial::TooFar);
            }
            _ => return Ok(()),
        };
        Err(Denial::Ended(reason))
    }

    /// Checks an operation against the ACLs, regardless of the mode.
    ///
    /// # Errors
    /// [`Denial::NotAllowed`], [`Denial::Denied`].
    pub fn authorize(
        &self,
        login: &Login,
        operation: Operation,
        resource: Resource<'_>,
    ) -> Result<(), Denial> {
        if self.is_super(login) {
            return Ok(());
        }
        match self.acls.decide(login, operation, resource) {
            Some(Permission::Allow) => Ok(()),
            Some(Permission::Deny) => Err(Denial::Denied),
            None => Err(Denial::NotAllowed),
        }
    }

    /// Whether the caller is a super user, or at least one ACL grants it something.
    pub fn has_rights(&self, login: &Login) -> bool {
        self.is_super(login) || self.acls.granted_to(login).next().is_some()
    }

    /// The name of any topic to which a caller may write (KIP-679). The topic need not exist.
    pub fn writable_topic(&self, login: &Login) -> Option<String> {
        let grants = self.acls.granted_to(login);
        let write_grants = grants
            .filter(|acl| acl.resource_type == ResourceType::Topic && acl.covers(Operation::Write));
        let mut names = write_grants.map(|acl| match acl.pattern {
            Pattern::Literal => acl.name.clone(),
            // This name represents all topics with the prefix. No ACL can have a NUL in its name, so only a prefixed
            // ACL or `*` can deny it.
            Pattern::Prefixed => format!("{}\0", acl.name),
        });
        names.find(|name| {
            self.authorize(login, Operation::Write, Resource::topic(name))
                .is_ok()
        })
    }
}

impl Denial {
    /// Builds the error for the caller, including the remedy (SEC-26). It does not reveal whether the resource exists.
    pub fn explain(
        self,
        login: &Login,
        operation: Operation,
        resource: Resource<'_>,
    ) -> RequestError {
        let rejection = |why: String| RequestError::new(ErrorCode::SaslAuthenticationFailed, why);
        match self {
            Self::TooFar => rejection(format!(
                "security is off, so this cluster accepts clients only from private networks and not from {}. \
                 Secure it with `quorate security on`, or open it to all addresses with `quorate security off \
                 --public`",
                login.host
            )),
            Self::Unencrypted => rejection(
                "this cluster requires TLS; set --tls-dir (QUORATE_TLS_DIR) to a directory that contains its \
                 ca.crt, or set security.protocol to SSL or SASL_SSL"
                    .to_owned(),
            ),
            Self::Ended(why) => rejection(format!("the session of {} has ended because {why}", login.principal)),
            Self::NotAllowed | Self::Denied => self.missing_permission(login, operation, resource),
        }
    }

    fn missing_permission(
        self,
        login: &Login,
        operation: Operation,
        resource: Resource<'_>,
    ) -> RequestError {
        // Escaping can make a character ten times as long, so escape before truncating.
        let name: String = resource.name.escape_debug().take(SHOWN_NAME).collect();
        let kind = resource.kind;
        let principal = &login.principal;

        let (target, flag) = match kind {
            ResourceType::Cluster => ("the cluster".to_owned(), "--cluster".to_owned()),
            _ => (
                format!("{kind} {name}"),
                format!("--{kind} {}", shell_word(&name)),
            ),
        };
        let verb = match operation {
            Operation::Write => "write to".to_owned(),
            Operation::Create if kind == ResourceType::Cluster => "create topics in".to_owned(),
            Operation::DescribeConfigs => "read the settings of".to_owned(),
            Operation::AlterConfigs => "change the settings of".to_owned(),
            Operation::IdempotentWrite => "write to any topic of".to_owned(),
            other => other.to_string(),
        };

        let user = shell_word(principal.as_str());

        let remedy = match (self, operation) {
            (Self::Denied, _) => format!("an ACL denies it (see `quorate acl list {user}`)"),
            _ if principal.is_anonymous() => {
                "authenticate with --tls-dir (QUORATE_TLS_DIR), SASL or a client certificate"
                    .to_owned()
            }
            (_, Operation::IdempotentWrite) => {
                format!("to allow it, run `quorate acl allow {user} --write --topic TOPIC`")
            }
            // Producers and consumers describe their topic first, so they probably need more than Describe.
            (_, Operation::Describe) if kind == ResourceType::Topic => format!(
                "to allow it, run `quorate acl allow {user} --describe {flag}` (use --write instead for a \
                 producer, or --read for a consumer)"
            ),
            _ => format!("to allow it, run `quorate acl allow {user} --{operation} {flag}`"),
        };

        let code = match kind {
            ResourceType::Topic => ErrorCode::TopicAuthorizationFailed,
            ResourceType::Group => ErrorCode::GroupAuthorizationFailed,
            ResourceType::Cluster | ResourceType::DelegationToken | ResourceType::User => {
                ErrorCode::ClusterAuthorizationFailed
            }
            ResourceType::TransactionalId => ErrorCode::TransactionalIdAuthorizationFailed,
        };

        RequestError::new(
            code,
            format!("{principal} may not {verb} {target}; {remedy}"),
        )
    }
}
