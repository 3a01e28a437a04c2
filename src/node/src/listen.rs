//! Binds the ports of a node.

use tokio::net::TcpListener;

use crate::error::NodeError;

/// Binds a listener to `address`. The error names `setting` as the source of the address.
pub(crate) async fn listen(setting: &'static str, address: &str) -> Result<TcpListener, NodeError> {
    TcpListener::bind(address)
        .await
        .map_err(|source| NodeError::Listen {
            setting,
            address: address.to_owned(),
            source,
        })
}
