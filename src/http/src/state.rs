//! The settings and limits that all routes share.

use std::sync::Arc;

use quorate_gateway::{Admission, Gateway, WorkerPool};
use quorate_insight::Insight;
use quorate_net::SharedLimit;
use tokio_util::sync::CancellationToken;

/// The settings of the HTTP API.
#[derive(Debug, Clone)]
pub struct HttpConfig {
    /// `http-allowed-origins`: the origins, in lowercase, whose pages may use the API.
    pub allowed_origins: Vec<String>,
    /// `console-hosts`: additional host names by which the node may be addressed.
    pub host_names: Vec<String>,
}

pub(crate) struct HttpApi {
    pub(crate) gateway: Gateway,
    pub(crate) insight: Insight,
    pub(crate) workers: Arc<dyn WorkerPool>,
    pub(crate) config: HttpConfig,
    pub(crate) admission: Arc<Admission>,
    /// The part of [`Admission::request_bytes`] that writes may keep while they wait for an unavailable partition.
    pub(crate) retried_bytes: SharedLimit,
    pub(crate) stopping: CancellationToken,
}
