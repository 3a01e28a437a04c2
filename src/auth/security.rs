//! The users and rights of a cluster, and the decisions that follow from them.

use std::fmt;

use imbl::OrdMap;
use quorate_types::{ErrorCode, ProducerOwner, RaftIndex, RequestError, Timestamp};
use serde::{Deserialize, Serialize};

use crate::acl::{Operation, Pattern, Permission, Resource, ResourceType};
use crate::acls::Acls;
use crate::login::{Fingerprint, Login, LoginMethod};
use crate::principal::{Principal, shell_word};
use crate::quota::Quotas;
use crate::scram::{ScramKeys, ScramMechanism};
use crate::secret::Secret;
use crate::token::TokenIssuer;

/// Characters of a resource's name in an error.
const SHOWN_NAME: usize = 255;
/// Users whose keys the fake keys of unknown users may imitate. It bounds the work for a login.
const MAX_MODELS: usize = 1_000;

/// Whether the cluster enforces TLS and ACLs (SEC-3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// Everybody may do everything.
    Off,
    /// The same, and nodes note what `On` would refuse.
    Trial,
    /// Only what an ACL allows, and only over TLS.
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
    /// The mode and its options.
    pub mode: Mode,
    /// TLS ends in front of the nodes, so clients may come without it.
    pub is_tls_optional: bool,
    /// While everybody may do everything, callers from every address are served (SEC-5).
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
    /// That of a cluster from before there was security.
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

/// A caller with a password (SEC-14).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    /// The entry of the metadata log that created the user or last ended its logins. Logins of another version have ended.
    pub version: RaftIndex,
    /// The entry that last replaced or deleted keys, or logged the user out. Older cookies of the console have ended.
    pub keys_version: RaftIndex,
    /// Whether the user may do everything.
    pub is_super: bool,
    /// The keys of one mechanism or of both, in their order.
    pub keys: Vec<ScramKeys>,
}

/// Why a caller is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Denial {
    /// The cluster is open, and the caller's address is public (SEC-5).
    TooFar,
    /// The caller does not use TLS.
    Unencrypted,
    /// The login has ended, for this reason (SEC-19).
    Ended(&'static str),
    /// No ACL allows the operation.
    NotAllowed,
    /// An ACL denies it.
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
    /// The key of the console's cookies and of fake salts.
    pub(crate) key: Option<Secret>,
    /// The users by name.
    pub users: OrdMap<Principal, User>,
    /// The rights.
    pub acls: Acls,
    /// The limits of clients.
    pub quotas: Quotas,
    /// The issuer of tokens, with the entry that set it.
    pub issuer: Option<(TokenIssuer, RaftIndex)>,
    /// The keys whose certificates nodes refuse, each with the name of one such certificate.
    pub revoked: OrdMap<Fingerprint, String>,
}

impl Security {
    /// Whether the first change has brought the cluster's key.
    pub fn has_key(&self) -> bool {
        self.key.is_some()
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

    /// The keys that check a user's password, and the user's version. A user that is unknown or lacks the mechanism gets
    /// keys that nothing fits, with the same salt on every node (SEC-20).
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

    /// The real keys that fake ones imitate. Each tool has its own iterations and kind of salt, so fake keys must show the
    /// same mix as real ones. Rendezvous hashing keeps the choice for most seeds when users come and go.
    fn model_keys(&self, mechanism: ScramMechanism, seed: u64) -> Option<&ScramKeys> {
        const MIXER: u64 = 0x9e37_79b9_7f4a_7c15;

        let users = self.users.values().take(MAX_MODELS);
        let keys = users
            .flat_map(|user| &user.keys)
            .filter(|keys| keys.mechanism == mechanism);
        keys.max_by_key(|keys| (keys.stored_key.to_number() ^ seed).wrapping_mul(MIXER))
    }

    /// The mark of a principal in its producer ids (SEC-38). It depends on the cluster's key, so that nobody can search for a
    /// name with the mark of another. `None` until the cluster has a key.
    pub fn producer_owner(&self, principal: &Principal) -> Option<ProducerOwner> {
        let hash = self
            .key
            .as_ref()?
            .sign("producer", principal.as_str().as_bytes());
        Some(ProducerOwner::from_hash(hash.to_number()))
    }

    /// Checks that a caller is served at all in a mode. `now` is asked only for logins that end.
    ///
    /// # Errors
    /// [`Denial::TooFar`], [`Denial::Unencrypted`], [`Denial::Ended`].
    pub fn admit(
        &self,
        mode: Mode,
        login: &Login,
        now: impl FnOnce() -> Timestamp,
    ) -> Result<(), Denial> {
        let (policy, is_on) = (self.policy, mode == Mode::On);
        let user_version = || self.users.get(&login.principal).map(|user| user.version);
        let issuer_version = self.issuer.as_ref().map(|(_, version)| *version);
        let ended = match &login.method {
            LoginMethod::Password(version) if user_version() != Some(*version) => {
                "the user was deleted or the password was changed"
            }
            LoginMethod::Token(version) if issuer_version != Some(*version) => {
                "the cluster's token issuer was changed"
            }
            LoginMethod::Certificate(print) if self.revoked.contains_key(print) => {
                "the certificate is revoked"
            }
            _ if self.has_outdated_cookie(login) => "the user has logged out or has a new password",
            _ if login.ends.is_some_and(|end| end <= now()) => "it has expired",
            _ if is_on && !login.is_encrypted && !policy.is_tls_optional => {
                return Err(Denial::Unencrypted);
            }
            _ if !is_on && !policy.is_public && !login.is_nearby && !self.is_super(login) => {
                return Err(Denial::TooFar);
            }
            _ => return Ok(()),
        };
        Err(Denial::Ended(ended))
    }

    /// What the ACLs say about an operation, whatever the mode.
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

    /// Whether some ACL allows a caller something, or it is a super user.
    pub fn has_rights(&self, login: &Login) -> bool {
        self.is_super(login) || self.acls.granted_to(login).next().is_some()
    }

    /// The name of some topic that a caller may write to (KIP-679). It need not exist.
    pub fn writable_topic(&self, login: &Login) -> Option<String> {
        let granted = self.acls.granted_to(login);
        let writing = granted
            .filter(|acl| acl.resource_type == ResourceType::Topic && acl.covers(Operation::Write));
        let mut names = writing.map(|acl| match acl.pattern {
            Pattern::Literal => acl.name.clone(),
            // This stands for all topics with the prefix: no ACL can name it, so only a prefix or `*` can deny it.
            Pattern::Prefixed => format!("{}\0", acl.name),
        });
        names.find(|name| {
            self.authorize(login, Operation::Write, Resource::topic(name))
                .is_ok()
        })
    }
}

impl Denial {
    /// The error for the caller, with the remedy (SEC-26). It is the same whether the resource exists or not.
    pub fn explain(
        self,
        login: &Login,
        operation: Operation,
        resource: Resource<'_>,
    ) -> RequestError {
        let refused = |why: String| RequestError::new(ErrorCode::SaslAuthenticationFailed, why);
        match self {
            Self::TooFar => refused(format!(
                "security is off, so this cluster accepts clients only from private networks and not from {}. \
                 Secure it with `quorate security on`, or open it to all addresses with `quorate security off \
                 --public`",
                login.host
            )),
            Self::Unencrypted => refused(
                "this cluster requires TLS; set --tls-dir (QUORATE_TLS_DIR) to a directory that contains its \
                 ca.crt, or set security.protocol to SSL or SASL_SSL"
                    .to_owned(),
            ),
            Self::Ended(why) => refused(format!("the session of {} has ended because {why}", login.principal)),
            Self::NotAllowed | Self::Denied => self.missing_right(login, operation, resource),
        }
    }

    fn missing_right(
        self,
        login: &Login,
        operation: Operation,
        resource: Resource<'_>,
    ) -> RequestError {
        // Escaping makes a character up to ten times as long, so it comes before the cut.
        let name: String = resource.name.escape_debug().take(SHOWN_NAME).collect();
        let kind = resource.kind;
        let who = &login.principal;
        let (what, flag) = match kind {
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
        let user = shell_word(who.as_str());
        let remedy = match (self, operation) {
            (Self::Denied, _) => format!("an ACL denies it (see `quorate acl list {user}`)"),
            _ if who.is_anonymous() => {
                "authenticate with --tls-dir (QUORATE_TLS_DIR), SASL or a client certificate"
                    .to_owned()
            }
            (_, Operation::IdempotentWrite) => {
                format!("to allow it, run `quorate acl allow {user} --write --topic TOPIC`")
            }
            // Producers and consumers describe their topic first.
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
        RequestError::new(code, format!("{who} may not {verb} {what}; {remedy}"))
    }
}
