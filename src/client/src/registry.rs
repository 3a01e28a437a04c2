//! A client of Confluent's Schema Registry API, as served by a Quorate cluster or by any other registry.
//!
//! Another registry is untrusted: its responses are limited in time and size, and redirects are never followed, so
//! credentials reach only the host that the user has named.

mod external;
mod response;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{Method, Request};
use http_body_util::Full;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_macros::boxed;
use quorate_net::tls::{ClientFolder, ClientLogin};
use quorate_types::Endpoint;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{sleep, timeout};
use tonic::codegen::Service;

use crate::backoff::Backoff;
use crate::client::{Client, RetryBudget, node_error};
use crate::error::ClientError;
use crate::registry::external::ExternalRegistry;
pub use crate::registry::response::RegistryError;
use crate::registry::response::{printable, read_response};

const MEDIA_TYPE: &str = "application/vnd.schemaregistry.v1+json";
/// The time limit for one attempt, including the connection and the response's body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Everything but the unreserved characters of RFC 3986.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// A client of a schema registry's REST API. Clones are cheap and share connections.
#[derive(Clone)]
pub struct RegistryClient(Target);

#[derive(Clone)]
enum Target {
    Cluster(Client),
    External(Arc<ExternalRegistry>),
}

impl RegistryClient {
    /// Creates a client of the registry in a client's cluster, with that client's credentials. Requests are retried on
    /// all nodes for [`call_timeout`](crate::ClientOptions::call_timeout), so never delete the version `latest`: a
    /// repeated request would delete another one.
    pub fn for_cluster(client: &Client) -> Self {
        Self(Target::Cluster(client.clone()))
    }

    /// Creates a client of the registry at `http[s]://HOST[:PORT][/PREFIX]`. It does not retry requests.
    ///
    /// For HTTPS, `folder` supplies the CAs and the client certificate. Without it, the system's CAs are trusted. The
    /// login is `login`, or else the folder's current one.
    ///
    /// # Errors
    /// The URL is invalid or contains credentials.
    pub fn for_url(
        url: &str,
        folder: Option<ClientFolder>,
        login: Option<ClientLogin>,
    ) -> Result<Self, RegistryError> {
        let registry = ExternalRegistry::new(url, folder, login)?;
        Ok(Self(Target::External(Arc::new(registry))))
    }

    /// Percent-encodes a subject's name for a path or a query.
    pub fn encode_subject(subject: &str) -> String {
        utf8_percent_encode(subject, RESERVED).to_string()
    }

    /// Like [`Self::request_json`], but deserializes the response. `T` must not contain a [`Value`], which only
    /// [`parse_json`] may create from untrusted input.
    ///
    /// # Errors
    /// As for [`Self::request_json`], and if the response does not match `T`.
    pub async fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, RegistryError> {
        let response = self.request_json(method, path, body).await?;
        T::deserialize(response)
            .map_err(|error| RegistryError::InvalidResponse(printable(&error.to_string())))
    }

    /// Sends a request, and returns the response's body, or null if it is empty. `path` starts with a slash and may have
    /// a query. An attempt may take 30 s, and a response may have 16 MiB.
    ///
    /// # Errors
    /// See [`RegistryError`].
    #[boxed]
    pub async fn request_json(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, RegistryError> {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(ACCEPT, format!("{MEDIA_TYPE}, application/json"));
        if body.is_some() {
            request = request.header(CONTENT_TYPE, MEDIA_TYPE);
        }
        let request = request
            .body(Full::from(body.map(Value::to_string).unwrap_or_default()))
            .map_err(|error| ClientError::Invalid(format!("invalid request: {error}")))?;

        match &self.0 {
            Target::Cluster(client) => send_to_cluster(client, &request).await,
            Target::External(registry) => in_time(&registry.server, registry.send(request)).await,
        }
    }
}

async fn send_to_cluster(
    client: &Client,
    request: &Request<Full<Bytes>>,
) -> Result<Value, RegistryError> {
    client.choose_cluster().await?;

    let mut budget = RetryBudget::new(client.options().call_timeout);
    let mut backoff = Backoff::new();
    loop {
        // A node's response explains more than another node's silence.
        let mut refusal = None;
        let mut silence = None;
        for node in client.nodes() {
            match in_time(&node, send_to_node(client, &node, request.clone())).await {
                Err(error @ RegistryError::Refused { .. }) if error.is_retriable() => {
                    refusal = Some(error);
                    break;
                }
                Err(error) if error.is_retriable() => {
                    client.note_no_response(&node);
                    silence = Some(error);
                }
                result => return result,
            }
        }

        let is_reached = refusal.is_some();
        if budget.give_up_after_attempt(is_reached) {
            return Err(refusal.or(silence).expect("a client knows a node"));
        }
        sleep(backoff.next()).await;
    }
}

async fn send_to_node(
    client: &Client,
    node: &Endpoint,
    request: Request<Full<Bytes>>,
) -> Result<Value, RegistryError> {
    // A channel is always ready.
    let response = client
        .channel(node)?
        .call(request.map(tonic::body::Body::new))
        .await
        .map_err(|status| node_error(node, status))?;
    read_response(node, response).await
}

async fn in_time(
    server: &Endpoint,
    attempt: impl Future<Output = Result<Value, RegistryError>>,
) -> Result<Value, RegistryError> {
    timeout(REQUEST_TIMEOUT, attempt)
        .await
        .map_err(|_| RegistryError::Connection(format!("{server} within {REQUEST_TIMEOUT:?}")))?
}
