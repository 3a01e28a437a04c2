//! The names of callers (SEC-13).

use std::borrow::Cow;
use std::fmt;
use std::sync::{Arc, LazyLock};

use quorate_types::{ErrorCode, RequestError};
use serde::{Deserialize, Serialize};

use crate::subject::Subject;

/// The maximum length of a name, in bytes. It must be large enough for a certificate's subject.
pub(crate) const MAX_BYTES: usize = 1_024;
const ANONYMOUS: &str = "ANONYMOUS";
const EVERYBODY: &str = "*";

/// The name of a caller: Kafka's `User:NAME` without the type. It has 1 to 1,024 bytes and no control characters.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Principal(Arc<str>);

pub(crate) fn invalid(why: impl Into<String>) -> RequestError {
    RequestError::new(ErrorCode::InvalidRequest, why)
}

impl Principal {
    /// The name of a user, a certificate or a token.
    ///
    /// # Errors
    /// `INVALID_REQUEST` for a name that is empty or too long, has a control character, or is `ANONYMOUS` or `*`.
    pub fn new(name: &str) -> Result<Self, RequestError> {
        match name {
            ANONYMOUS => Err(invalid("ANONYMOUS is reserved for unauthenticated clients")),
            EVERYBODY => Err(invalid("* is reserved for the wildcard in ACLs")),
            _ => Self::in_acl(name),
        }
    }

    /// Like [`Self::new`], but also accepts `ANONYMOUS` and `*`, which ACLs and quotas may contain.
    ///
    /// # Errors
    /// `INVALID_REQUEST` for a name that is empty or too long, or has a control character.
    pub fn in_acl(name: &str) -> Result<Self, RequestError> {
        if name.is_empty() || name.len() > MAX_BYTES || name.contains(char::is_control) {
            return Err(invalid(format!(
                "a user name must have 1 to {MAX_BYTES} bytes and no control characters"
            )));
        }
        Ok(Self(name.into()))
    }

    /// The name under which ACLs are indexed. A certificate subject is normalized, and any other name is unchanged.
    pub(crate) fn normalized(&self) -> Cow<'_, Self> {
        match Subject::parse(&self.0) {
            Some(subject) => Cow::Owned(Self(subject.normalized().into())),
            None => Cow::Borrowed(self),
        }
    }

    /// The principal of unauthenticated callers.
    pub fn anonymous() -> Self {
        static NAME: LazyLock<Principal> = LazyLock::new(|| Principal(ANONYMOUS.into()));
        NAME.clone()
    }

    /// The principal of the cluster's nodes when they act on their own behalf.
    pub(crate) fn node() -> Self {
        Self("node".into())
    }

    /// The ACL wildcard, which matches every caller, including unauthenticated ones.
    pub fn wildcard() -> &'static Self {
        static NAME: LazyLock<Principal> = LazyLock::new(|| Principal(EVERYBODY.into()));
        &NAME
    }

    /// Whether this is the principal of unauthenticated callers.
    pub fn is_anonymous(&self) -> bool {
        &*self.0 == ANONYMOUS
    }

    /// Whether the name is the subject of a certificate, such as `CN=billing,O=Example`.
    pub fn is_subject(&self) -> bool {
        Subject::parse(&self.0).is_some()
    }

    /// The name without its type.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Quotes a name, if necessary, so that it is a single word in a shell command.
pub fn shell_word(name: &str) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "._-@".contains(letter);
    if !name.is_empty() && name.chars().all(is_plain) {
        return name.to_owned();
    }
    format!("'{}'", name.replace('\'', r"'\''"))
}
