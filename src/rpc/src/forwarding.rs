//! Forwards a request to the node that is responsible for it. The caller's identity travels in a header. The receiving node
//! serves the request itself and does not forward it again.

mod calls;
pub(crate) mod peers;
