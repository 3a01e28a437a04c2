//! Reads a node's log and metrics.

use http::Request;
use http_body_util::{BodyExt, Limited};
use quorate_macros::boxed;
use quorate_net::MESSAGE_BYTES;
use quorate_proto::v1;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_types::{Endpoint, NodeId};
use tonic::body::Body;
use tonic::codegen::Service;

use crate::admin::Resend;
use crate::client::{Client, node_error};
use crate::error::ClientError;

impl Client {
    /// Returns up to 256 KiB of a node's latest log lines, without those for debugging and auditing.
    ///
    /// # Errors
    /// [`ClientError::Refused`] without the AlterConfigs permission on the cluster, or if the node does not respond.
    #[boxed]
    pub async fn recent_log(&self, node: NodeId) -> Result<String, ClientError> {
        let response = self.call(Resend::Allowed, |channel| async move {
            let request = v1::LogLevelRequest {
                node_id: Some(node.get()),
                level: None,
                recent_lines: true,
            };
            ClusterClient::new(channel).log_level(request).await
        });
        Ok(response.await?.recent_lines)
    }

    /// Returns the metrics of the node at an address, in the Prometheus text format. It makes one attempt, without a timeout.
    ///
    /// # Errors
    /// [`ClientError::Protocol`] with the HTTP status if the node refuses, or another error if the connection fails.
    #[boxed]
    pub async fn scrape_metrics(&self, node: &Endpoint) -> Result<String, ClientError> {
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = http::Uri::from_static("/metrics");
        // A channel is always ready.
        let response = self.channel(node)?.call(request).await;
        let response = response.map_err(|status| node_error(node, status))?;
        if !response.status().is_success() {
            let message = format!("{node} responded with {}", response.status());
            return Err(ClientError::Protocol(message));
        }

        let body = Limited::new(response.into_body(), MESSAGE_BYTES)
            .collect()
            .await;
        let body = body.map_err(|error| ClientError::Connection(format!("{node}: {error}")))?;
        Ok(String::from_utf8_lossy(&body.to_bytes()).into_owned())
    }
}
