//! Whom a client trusts, and who it is (SEC-1, SEC-16).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use quorate_auth::Login;
use quorate_net::Transport;
use quorate_net::tls::{ClientFolder, NodeTls};
use quorate_types::Endpoint;
use quorate_wire::FORWARDED_LOGIN;
use tonic::metadata::BinaryMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};

use crate::error::ClientError;

/// The environment variable that names a client's folder.
const VARIABLE: &str = "QUORATE_TLS_DIR";

/// A connection to a node whose calls carry the client's login.
pub type Channel = InterceptedService<tonic::transport::Channel, Credentials>;

/// How a client connects and logs in. The default uses neither TLS nor a login. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Credentials {
    pub(crate) transport: Transport,
    /// For a node's own client: the caller that it acts for, and the internal address for each advertised one.
    delegation: Option<Arc<(BinaryMetadataValue, BTreeMap<Endpoint, Endpoint>)>>,
}

impl Credentials {
    /// TLS with the files of a folder, as `quorate cert create` and `quorate user create --folder` write it: `ca.crt`, and
    /// either `tls.crt` with `tls.key`, or `login` with one line `USER:PASSWORD`, or `token`. Without `ca.crt`, the system's
    /// CAs are trusted. Files that change are read again within a second.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] with the file that cannot be used.
    pub fn from_folder(folder: &Path) -> Result<Self, ClientError> {
        let opened =
            ClientFolder::open(folder).map_err(|error| ClientError::Invalid(error.to_string()))?;
        Ok(Self {
            transport: Transport::Client(opened),
            delegation: None,
        })
    }

    /// [`Self::from_folder`] with the folder in `QUORATE_TLS_DIR`, or the default if that is not set or empty.
    ///
    /// # Errors
    /// As for [`Self::from_folder`].
    pub fn from_environment() -> Result<Self, ClientError> {
        let named = std::env::var_os(VARIABLE).filter(|folder| !folder.is_empty());
        named.map_or_else(
            || Ok(Self::default()),
            |folder| Self::from_folder(Path::new(&folder)),
        )
    }

    /// For a node that calls other nodes with the rights of one of its callers (SEC-25). `internal` has the address for
    /// nodes of each address that is advertised to clients.
    pub fn delegated(tls: &NodeTls, login: &Login, internal: BTreeMap<Endpoint, Endpoint>) -> Self {
        Self {
            transport: Transport::Node(tls.clone()),
            delegation: Some(Arc::new((quorate_wire::forwarded_login(login), internal))),
        }
    }

    /// The address to call for a node.
    pub(crate) fn address<'a>(&'a self, node: &'a Endpoint) -> &'a Endpoint {
        self.delegation
            .as_ref()
            .and_then(|it| it.1.get(node))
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
                .insert_bin(FORWARDED_LOGIN, delegation.0.clone());
        }
        Ok(request)
    }
}
