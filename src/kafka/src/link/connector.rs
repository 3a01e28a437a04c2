//! Opens connections to sources, and finds out which SASL mechanism each link must use.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use quorate_config::LINK_RESPONSE_BYTES;
use quorate_link::{Connection, Connector, SourceError, SourceErrorKind, SourceResult, printable};
use quorate_net::{Conn, SharedLimit};
use quorate_types::{Endpoint, LinkName};
use tokio::time::timeout;

use crate::link::connection::{BrokerConnection, Renewal};
use crate::link::login::{LinkCredentials, LoginFailure, Mechanism};
use crate::link::socket::{Socket, broken};
use crate::metrics::count_link_connection_error;

/// The time limit for resolving a name, connecting, and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

const SUSPECT_NO_TLS: &str = "if its listener does not use TLS, add an empty file `plaintext` to the link's directory in link-credentials";
const SUSPECT_TLS: &str = "if its listener uses TLS, the link needs a directory in link-credentials, without the file `plaintext`";
const SUSPECT_CERTIFICATE: &str = "if its listener requires a client certificate, check tls.crt in the link's directory in link-credentials";
const SUSPECT_SASL: &str = "if its listener requires SASL or TLS, the link needs a directory in link-credentials, with the file `login` or `token` for SASL";

/// Connects a node's links to their sources. A node has only one, because all links share its memory budget.
pub struct SourceConnector {
    credentials: Option<PathBuf>,
    budget: SharedLimit,
    /// The mechanism with which each link has last logged in. Only links with a directory have an entry.
    mechanisms: Mutex<BTreeMap<LinkName, Mechanism>>,
}

impl SourceConnector {
    /// `credentials` is the node setting `link-credentials`. A link's subdirectory is read for each connection (LK-3).
    pub fn new(credentials: Option<PathBuf>) -> Self {
        Self {
            credentials,
            budget: SharedLimit::new(LINK_RESPONSE_BYTES),
            mechanisms: Mutex::default(),
        }
    }

    /// Opens a connection that has not logged in.
    async fn open(
        &self,
        link: &LinkName,
        address: &Endpoint,
        credentials: &LinkCredentials,
    ) -> SourceResult<BrokerConnection> {
        let connect = async {
            match &credentials.tls {
                Some(folder) => timeout(CONNECT_TIMEOUT, folder.connect(address)).await?,
                None => timeout(CONNECT_TIMEOUT, Conn::open(address)).await?,
            }
        };
        let has_tls = credentials.tls.is_some();
        let conn = connect.await.map_err(|error| {
            let is_closed = error.kind() != io::ErrorKind::InvalidData;
            broken(
                address,
                &error,
                (has_tls && is_closed).then_some(SUSPECT_NO_TLS),
            )
        })?;

        let mut socket = Socket::new(conn, address, link, self.budget.clone());
        socket.suspect(if has_tls {
            SUSPECT_CERTIFICATE
        } else {
            SUSPECT_TLS
        });
        let mut connection = BrokerConnection::open(socket).await?;
        connection.has_tls = has_tls;
        Ok(connection)
    }

    /// A broker does not reveal which mechanisms a user has credentials for, and closes the connection after a failure. So this
    /// tries one after the other, starting with the one that worked last.
    async fn open_and_log_in(
        &self,
        link: &LinkName,
        address: &Endpoint,
    ) -> SourceResult<Box<dyn Connection>> {
        let directory = self
            .credentials
            .as_ref()
            .map(|parent| parent.join(link.as_str()));
        let credentials = LinkCredentials::read(directory.clone()).await?;

        let mut mechanisms = credentials.mechanisms();
        if mechanisms.is_empty() {
            let mut connection = self.open(link, address, &credentials).await?;
            connection.socket.suspect(SUSPECT_SASL);
            return Ok(Box::new(connection));
        }
        let last_used = self.mechanisms.lock().get(link).copied();
        mechanisms.sort_by_key(|mechanism| Some(*mechanism) != last_used);

        let mut offered: Option<Vec<String>> = None;
        let mut refusal = None;
        for &mechanism in &mechanisms {
            if offered
                .as_ref()
                .is_some_and(|names| !names.iter().any(|name| name == mechanism.name()))
            {
                continue;
            }

            let mut connection = self.open(link, address, &credentials).await?;
            match credentials.log_in(&mut connection.socket, mechanism).await {
                Ok(renew_at) => {
                    self.mechanisms.lock().insert(link.clone(), mechanism);
                    connection.renewal = renew_at.map(|at| Renewal {
                        at,
                        mechanism,
                        directory,
                    });
                    return Ok(Box::new(connection));
                }
                Err(LoginFailure::NotOffered(names)) => offered = Some(names),
                Err(LoginFailure::Refused(error)) => refusal = refusal.or(Some(error)),
                Err(LoginFailure::Other(error)) => return Err(refusal.unwrap_or(error)),
            }
        }

        Err(refusal.unwrap_or_else(|| {
            let allowed: Vec<_> = mechanisms.into_iter().map(Mechanism::name).collect();
            let message = format!(
                "the broker at {address} offers the SASL mechanisms {}, but the link's credentials allow only {}{}",
                printable(&offered.unwrap_or_default().join(", ")),
                allowed.join(", "), if credentials.tls.is_none() { " without TLS" } else { "" }
            );
            SourceError::new(SourceErrorKind::Login, message)
        }))
    }
}

#[async_trait]
impl Connector for SourceConnector {
    async fn connect(
        &self,
        link: &LinkName,
        address: &Endpoint,
    ) -> SourceResult<Box<dyn Connection>> {
        let result = self.open_and_log_in(link, address).await;
        result.inspect_err(|error| count_link_connection_error(error.kind))
    }
}
