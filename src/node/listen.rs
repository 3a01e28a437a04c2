//! Opening the ports of a node.

use tokio::net::TcpListener;

use crate::error::NodeError;

/// Opens a listener.
pub(crate) async fn listen(setting: &'static str, address: &str) -> Result<TcpListener, NodeError> {
    TcpListener::bind(address)
        .await
        .map_err(|source| NodeError::Listen {
            setting,
            address: address.to_owned(),
            source,
        })
}
