//! `quorate dev --secure`: certificates, an administrator's folder, and a password for the console.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_auth::{Mode, Policy, draw_password};
use quorate_client::{Client, Credentials};
use quorate_net::tls::LOGIN_FILE;
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;

use crate::cert;
use crate::dev_ready::NOT_STARTED;
use crate::failure::{Failure, Outcome};
use crate::security::{describe, propose};
use crate::security_args::CertCreateArgs;
use crate::user::{with_password, write_login};

/// The name in the administrator's certificate, and the user for the console.
pub(crate) const ADMIN: &str = "admin";

/// The folders of a secure development cluster.
#[derive(Clone)]
pub(crate) struct DevSecurity {
    /// All nodes share one certificate, so that a browser asks only once.
    pub(crate) node: PathBuf,
    pub(crate) admin: PathBuf,
    pub(crate) password: String,
    pub(crate) credentials: Credentials,
}

impl DevSecurity {
    /// Makes what is missing. `None` unless it is `wanted`, or the directory has been secure before.
    pub(crate) fn prepare(directory: &Path, wanted: bool) -> Result<Option<Self>, Failure> {
        let certificates = directory.join("certs");
        if !wanted && !certificates.exists() {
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
        let kept = fs::read_to_string(user.join(LOGIN_FILE)).unwrap_or_default();
        let known = kept
            .trim()
            .split_once(':')
            .map(|(_, password)| password.to_owned());
        let password = known.unwrap_or_else(|| draw_password(rand::random()));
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

    /// At the first secure start, creates the user for the console, and secures a cluster that was open.
    pub(crate) async fn complete(&self, client: &Client) -> Outcome {
        let described = describe(client, false).await?;
        if described.users.iter().any(|user| user.name == ADMIN) {
            return Ok(());
        }
        let user = v1::UserPassword {
            is_super: true,
            ..with_password(ADMIN, &self.password)
        };
        let on = Some(quorate_wire::policy_to_proto(Policy::new(Mode::On)));
        let policy = on.filter(|_| described.policy != on).map(Change::SetPolicy);
        propose(
            client,
            [Change::CreateUser(user)].into_iter().chain(policy),
            true,
        )
        .await
    }
}
