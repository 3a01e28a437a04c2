//! `quorate dev --secure`: creates certificates, an administrator's credentials, and a password for the console.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_auth::{Mode, Policy, draw_password};
use quorate_client::{Client, Credentials, LockoutCheck};
use quorate_net::tls::LOGIN_FILE;
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;

use crate::commands::security::args::CertCreateArgs;
use crate::commands::security::cert;
use crate::commands::security::user::{with_password, write_login};
use crate::commands::security::{describe, propose};
use crate::dev::ready::NOT_STARTED;
use crate::failure::{Failure, Outcome};

/// The name in the administrator's certificate, which is also the user name for the console.
pub(crate) const ADMIN: &str = "admin";

/// The credentials of a secure development cluster.
#[derive(Clone)]
pub(crate) struct DevSecurity {
    /// The nodes' certificate directory. All nodes share one certificate, so that a browser warns only once.
    pub(crate) node: PathBuf,
    /// The administrator's credentials directory.
    pub(crate) admin: PathBuf,
    pub(crate) password: String,
    pub(crate) credentials: Credentials,
}

impl DevSecurity {
    /// Creates any missing credentials. Returns `None` unless `is_requested` is set or the data directory was secure
    /// before.
    pub(crate) fn prepare(directory: &Path, is_requested: bool) -> Result<Option<Self>, Failure> {
        let certificates = directory.join("certs");
        if !is_requested && !certificates.exists() {
            return Ok(None);
        }

        let [node, admin, user] =
            ["localhost", ADMIN, "console"].map(|name| certificates.join(name));
        cert::create(&CertCreateArgs {
            directory: certificates,
            node: vec!["localhost,127.0.0.1".to_owned()],
            admin: vec![ADMIN.to_owned()],
            ..CertCreateArgs::default()
        })?;

        let login = fs::read_to_string(user.join(LOGIN_FILE)).unwrap_or_default();
        let stored_password = login
            .trim()
            .split_once(':')
            .map(|(_, password)| password.to_owned());
        let password = stored_password.unwrap_or_else(|| draw_password(rand::random()));
        write_login(&user, Some(&admin), ADMIN, &password)
            .map_err(|error| Failure::new(NOT_STARTED, error))?;

        let credentials =
            Credentials::from_folder(&admin).map_err(|error| Failure::new(NOT_STARTED, error))?;
        Ok(Some(Self {
            node,
            admin,
            password,
            credentials,
        }))
    }

    /// On the first secure start, creates the console user and turns security on if it is off.
    pub(crate) async fn complete(&self, client: &Client) -> Outcome {
        let security = describe(client).await?;
        if security.users.iter().any(|user| user.name == ADMIN) {
            return Ok(());
        }

        let user = v1::UserPassword {
            is_super: true,
            ..with_password(ADMIN, &self.password)
        };
        let policy = Some(quorate_wire::policy_to_proto(Policy::new(Mode::On)));
        let policy_change = if security.policy == policy {
            None
        } else {
            policy.map(Change::SetPolicy)
        };

        propose(
            client,
            [Change::CreateUser(user)].into_iter().chain(policy_change),
            LockoutCheck::Skip,
        )
        .await
    }
}
