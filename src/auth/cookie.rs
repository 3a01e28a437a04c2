//! Sessions of the web console (SEC-16). A cookie names the user, the user's versions and its own end, under a MAC with the
//! cluster's key. So every node accepts it, and none stores it. Logging out raises a version, which ends all
//! sessions of the user.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_types::{RaftIndex, Timestamp};

use crate::login::{Login, LoginMethod};
use crate::principal::Principal;
use crate::secret::Secret;
use crate::security::Security;

/// How long a session of the console lasts.
pub const COOKIE_LIFETIME: Duration = Duration::from_secs(12 * 3_600);
const PURPOSE: &str = "console";

impl Security {
    /// The cookie for a caller that has shown a password. `None` for other callers.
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

    /// The login in a cookie that a node of this cluster has made, unless the user has newer keys or has logged out. It
    /// may have ended for other reasons: see [`Self::admit`].
    pub fn read_cookie(&self, connection: &Login, cookie: &str) -> Option<Login> {
        let (first, second) = cookie.split_once('.')?;
        let [content, mac] = [first, second].map(|part| URL_SAFE_NO_PAD.decode(part).ok());
        let signed = content?;
        if self.key.as_ref()?.sign(PURPOSE, &signed) != Secret::new(mac?) {
            return None;
        }
        let (name, version, keys_version, ends): (Principal, RaftIndex, RaftIndex, i64) =
            serde_json::from_slice(&signed).ok()?;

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
