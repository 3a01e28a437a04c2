//! A client's TLS configuration and identity (SEC-1, SEC-16).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use quorate_auth::{Login, Secret};
use quorate_net::Transport;
use quorate_net::tls::{ClientFolder, NodeTls};
use quorate_types::{ClusterId, Endpoint};
use quorate_wire::FORWARDED_LOGIN;
use tonic::metadata::BinaryMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};

use crate::error::ClientError;

/// The environment variable that names a client's credentials directory.
const TLS_DIR_VARIABLE: &str = "QUORATE_TLS_DIR";

/// A connection to a node that attaches the client's credentials to every call.
pub type Channel = InterceptedService<quorate_net::Channel, Credentials>;

/// The credentials with which a client connects. The default uses neither TLS nor authentication. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Credentials {
    pub(crate) transport: Transport,
    delegation: Option<Arc<Delegation>>,
}

/// The state of a client that a node uses to call other nodes on behalf of one of its callers.
#[derive(Debug)]
struct Delegation {
    /// The cluster of the node that calls.
    cluster: Option<ClusterId>,
    /// The header that identifies the caller.
    login: BinaryMetadataValue,
    /// The internal address for each advertised address.
    internal_addresses: BTreeMap<Endpoint, Endpoint>,
}

impl Credentials {
    /// Loads credentials from a directory, as written by `quorate cert create` and `quorate user create --folder`. It
    /// contains `ca.crt`, and one of: `tls.crt` with `tls.key`, `login` with one line `USER:PASSWORD`, or `token`. Without
    /// `ca.crt`, the system's CAs are trusted. Changed files are reloaded within a second.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] with the file that cannot be used.
    pub fn from_folder(folder: &Path) -> Result<Self, ClientError> {
        let folder =
            ClientFolder::open(folder).map_err(|error| ClientError::Invalid(error.to_string()))?;
        Ok(Self {
            transport: Transport::Client(folder),
            delegation: None,
        })
    }

    /// Logs in with a password over TLS. It trusts the `ca.crt` in the directory `trusted`, or else the system's CAs.
    ///
    /// # Errors
    /// As for [`Self::from_folder`].
    pub fn with_password(
        trusted: Option<&Path>,
        user: &str,
        password: &Secret,
    ) -> Result<Self, ClientError> {
        let folder = ClientFolder::with_password(trusted, user, password)
            .map_err(|error| ClientError::Invalid(error.to_string()))?;
        Ok(Self {
            transport: Transport::Client(folder),
            delegation: None,
        })
    }

    /// Calls [`Self::from_folder`] with `QUORATE_TLS_DIR`. Returns the default if that variable is unset or empty.
    ///
    /// # Errors
    /// As for [`Self::from_folder`].
    pub fn from_environment() -> Result<Self, ClientError> {
        match std::env::var_os(TLS_DIR_VARIABLE) {
            Some(folder) if !folder.is_empty() => Self::from_folder(Path::new(&folder)),
            _ => Ok(Self::default()),
        }
    }

    /// Credentials for a node that calls other nodes with the permissions of one of its callers (SEC-25). `internal` maps
    /// each address that is advertised to clients to the same node's internal address.
    pub fn on_behalf_of(
        tls: &NodeTls,
        cluster: Option<ClusterId>,
        login: &Login,
        internal: BTreeMap<Endpoint, Endpoint>,
    ) -> Self {
        Self {
            transport: Transport::Node(tls.clone()),
            delegation: Some(Arc::new(Delegation {
                cluster,
                login: quorate_wire::encode_forwarded_login(login),
                internal_addresses: internal,
            })),
        }
    }

    /// The cluster that these credentials are for, if they say so.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.delegation.as_ref()?.cluster
    }

    /// The address to call for a node.
    pub(crate) fn address<'a>(&'a self, node: &'a Endpoint) -> &'a Endpoint {
        self.delegation
            .as_ref()
            .and_then(|delegation| delegation.internal_addresses.get(node))
            .unwrap_or(node)
    }
}

impl Interceptor for Credentials {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Transport::Client(folder) = &self.transport
            && let Some(header) = folder.authorization()
        {
            request.metadata_mut().insert("authorization", header);
        }
        if let Some(delegation) = &self.delegation {
            request
                .metadata_mut()
                .insert_bin(FORWARDED_LOGIN, delegation.login.clone());
        }
        Ok(request)
    }
}
