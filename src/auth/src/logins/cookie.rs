//! Sessions of the web console (SEC-16).
//!
//! A cookie contains the user's name, the user's `version` and `keys_version`, and an expiration time. It is signed
//! with the cluster's key, so every node can verify it and no node has to store it. Logging out raises the user's
//! `keys_version`, which ends all of that user's sessions.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_types::{RaftIndex, Timestamp};

use crate::login::{Login, LoginMethod};
use crate::principal::Principal;
use crate::secret::Secret;
use crate::security::Security;

/// The lifetime of a console session.
pub const COOKIE_LIFETIME: Duration = Duration::from_secs(12 * 3_600);
const PURPOSE: &str = "console";

impl Security {
    /// Creates a cookie for a caller that has authenticated with a password. Returns `None` for other callers.
    pub fn cookie_for(&self, login: &Login, now: Timestamp) -> Option<String> {
        let LoginMethod::Password(version) = login.method else {
            return None;
        };

        let ends = now.millis() + COOKIE_LIFETIME.as_millis() as i64;
        let keys_version = self.users.get(&login.principal)?.keys_version;
        let content = serde_json::to_vec(&(&login.principal, version, keys_version, ends)).ok()?;

        let mac = self.key.as_ref()?.sign(PURPOSE, &content);
        Some(
            [&content[..], mac.expose()]
                .map(|part| URL_SAFE_NO_PAD.encode(part))
                .join("."),
        )
    }

    /// Returns the login in a cookie that was issued by this cluster, unless the user has since logged out or received
    /// new keys. The login may have ended for other reasons, which [`Self::admit`] checks.
    pub fn read_cookie(&self, connection: &Login, cookie: &str) -> Option<Login> {
        let (content, mac) = cookie.split_once('.')?;
        let [content, mac] = [content, mac].map(|part| URL_SAFE_NO_PAD.decode(part).ok());

        let content = content?;
        if self.key.as_ref()?.sign(PURPOSE, &content) != Secret::new(mac?) {
            return None;
        }

        let (name, version, keys_version, ends): (Principal, RaftIndex, RaftIndex, i64) =
            serde_json::from_slice(&content).ok()?;

        let ends = Some(Timestamp::from_millis(ends));
        let login = Login {
            cookie_version: Some(keys_version),
            ..connection.named(name, LoginMethod::Password(version), ends)
        };
        (!self.has_outdated_cookie(&login)).then_some(login)
    }

    /// Whether a login comes from a cookie whose user has since logged out or received new keys.
    pub fn has_outdated_cookie(&self, login: &Login) -> bool {
        login.cookie_version.is_some_and(|version| {
            let user = self.users.get(&login.principal);
            user.is_some_and(|user| user.keys_version > version)
        })
    }
}
