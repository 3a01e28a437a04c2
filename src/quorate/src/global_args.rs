//! The flags that every command has.

use std::path::Path;
use std::time::Duration;

use clap::{Args, ValueEnum};
use quorate_client::{Client, ClientError, ClientOptions, Credentials};
use quorate_types::{Endpoint, parse_duration};

use crate::login::UserLogin;

pub const COMMON_HEADING: &str = "Common options";

/// Flags of every command.
#[derive(Debug, Clone, Args)]
pub struct Global {
    /// Comma-separated addresses of nodes to contact first; the other nodes are discovered
    /// automatically [default: 127.0.0.1:7070]
    #[arg(
        short = 'b',
        long,
        global = true,
        help_heading = COMMON_HEADING,
        env = "QUORATE_BOOTSTRAP",
        hide_env_values = true,
        value_delimiter = ',',
        value_name = "HOST:PORT"
    )]
    pub bootstrap: Vec<Endpoint>,

    /// Connect to a named cluster from ~/.config/quorate/clusters.toml, which has lines such as
    /// prod = "a:7070,b:7070"
    #[arg(long, global = true, help_heading = COMMON_HEADING, value_name = "NAME", conflicts_with = "bootstrap")]
    pub cluster: Option<String>,

    /// Connect with TLS, using this credentials directory, which holds ca.crt and either a client
    /// certificate or a user name and password [env: QUORATE_TLS_DIR]
    #[arg(long, id = "tls-dir", global = true, help_heading = COMMON_HEADING, env = "QUORATE_TLS_DIR", hide_env = true, value_name = "DIR")]
    pub tls_dir: Option<String>,

    /// Connect with TLS and log in as this user; the password is taken from QUORATE_PASSWORD or
    /// prompted for, and --tls-dir then supplies only ca.crt
    #[arg(long = "user", id = "login-user", global = true, help_heading = COMMON_HEADING, value_name = "NAME[:PASSWORD]")]
    pub login: Option<UserLogin>,

    /// Repeat a list, describe or status command at this interval [default: 2s]
    #[arg(
        long,
        global = true,
        help_heading = COMMON_HEADING,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "2s",
        value_parser = parse_duration,
        value_name = "TIME"
    )]
    pub watch: Option<Duration>,

    /// Output format; JSON uses the field names of the gRPC API
    #[arg(
        short = 'o',
        long,
        global = true,
        help_heading = COMMON_HEADING,
        value_enum,
        env = "QUORATE_OUTPUT",
        hide_env_values = true,
        default_value_t = OutputFormat::Text,
        value_name = "text|json",
        hide_possible_values = true
    )]
    pub output: OutputFormat,
}

impl Global {
    /// Returns the client's credentials directory. An empty value means that there is none.
    pub fn tls_dir(&self) -> Option<&Path> {
        self.tls_dir
            .as_deref()
            .filter(|name| !name.is_empty())
            .map(Path::new)
    }

    /// Creates a client for these nodes, with the credentials from --tls-dir and --user.
    pub fn client_of(
        &self,
        nodes: Vec<Endpoint>,
        options: ClientOptions,
    ) -> Result<Client, ClientError> {
        let credentials = match (&self.login, self.tls_dir()) {
            (Some(login), trusted) => {
                Credentials::with_password(trusted, &login.name, &login.password)?
            }
            (None, Some(directory)) => Credentials::from_folder(directory)?,
            (None, None) => Credentials::default(),
        };
        Client::with_credentials(nodes, options, credentials)
    }

    /// The bootstrap addresses, or the default address of a node if none was given.
    pub fn nodes(&self) -> Vec<Endpoint> {
        if !self.bootstrap.is_empty() {
            return self.bootstrap.clone();
        }
        vec![Endpoint {
            host: "127.0.0.1".to_owned(),
            port: 7070,
        }]
    }
}

/// How results are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// Human-readable text and tables
    Text,
    /// JSON with the field names of the gRPC API
    Json,
}
