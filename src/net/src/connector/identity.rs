//! The headers with which a caller and a node check that a call has reached the node that it was meant for (M3).

use std::fmt;

use http::{HeaderMap, HeaderName, HeaderValue};
use quorate_types::{ClusterId, NodeId};

/// The request header with the [`NodeIdentity`] that the caller expects.
pub const RECEIVER: HeaderName = HeaderName::from_static("quorate-receiver");
/// The response header with the [`NodeIdentity`] of the node that responded. It is sent if the request had [`RECEIVER`].
pub const RESPONDER: HeaderName = HeaderName::from_static("quorate-responder");
/// The response header that marks a call which was refused without any effect, because it was meant for another node.
pub const MISDIRECTED: HeaderName = HeaderName::from_static("quorate-misdirected");

/// A node and its cluster, as far as they are known. A header has the form `NODE@CLUSTER`, where each part may be empty.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NodeIdentity {
    /// `None` if a caller accepts any node.
    pub node: Option<NodeId>,
    /// `None` if a node has not joined a cluster yet, or a client has not reached one.
    pub cluster: Option<ClusterId>,
}

impl NodeIdentity {
    /// Reads a header. Returns `None` if it is missing or malformed.
    pub fn from_header(headers: &HeaderMap, name: HeaderName) -> Option<Self> {
        fn parse<T: std::str::FromStr>(text: &str) -> Option<Option<T>> {
            match text {
                "" => Some(None),
                text => text.parse().ok().map(Some),
            }
        }

        let (node, cluster) = headers.get(name)?.to_str().ok()?.split_once('@')?;
        Some(Self {
            node: parse(node)?,
            cluster: parse(cluster)?,
        })
    }

    /// The value of a header.
    pub fn to_header(self) -> HeaderValue {
        let text = match (self.node, self.cluster) {
            (Some(node), Some(cluster)) => format!("{node}@{cluster}"),
            (Some(node), None) => format!("{node}@"),
            (None, Some(cluster)) => format!("@{cluster}"),
            (None, None) => "@".to_owned(),
        };
        HeaderValue::try_from(text).expect("IDs consist of letters and digits")
    }

    /// Whether the two are known to be different nodes.
    pub fn contradicts(self, other: Self) -> bool {
        fn differ<T: PartialEq>(one: Option<T>, other: Option<T>) -> bool {
            one.is_some() && other.is_some() && one != other
        }
        differ(self.node, other.node) || differ(self.cluster, other.cluster)
    }
}

impl fmt::Display for NodeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.node {
            Some(node) => write!(f, "node {node}")?,
            None => f.write_str("a node")?,
        }
        match self.cluster {
            Some(cluster) => write!(f, " of cluster {cluster}"),
            None => Ok(()),
        }
    }
}
