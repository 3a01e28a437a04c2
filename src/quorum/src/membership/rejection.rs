//! Tells a node without a certificate that the controllers are running and reject it (SEC-10).

use futures::future::join_all;
use quorate_types::words::nodes;
use tonic::Code;

use super::ControllerAnswers;
use crate::core::Core;

/// Returns an explanation if this node has no certificate, no controller has responded to it, and some of them accept
/// its connections only to close them.
pub(super) async fn explain(core: &Core, answers: &ControllerAnswers) -> Option<String> {
    let has_response = answers.iter().any(|(_, _, identity)| identity.is_some());
    if has_response || core.config.tls.has_certificate() {
        return None;
    }

    let calls = answers.iter().map(|(node, endpoint, _)| async move {
        let status = core.peers.identify(&endpoint.to_string()).await.err()?;
        // A failure to connect is `Unavailable`, and a frozen node causes that or `DeadlineExceeded`.
        let is_closed = matches!(
            status.code(),
            Code::Cancelled | Code::Unknown | Code::Internal
        );
        is_closed.then_some(*node)
    });
    let rejecting: Vec<_> = join_all(calls).await.into_iter().flatten().collect();
    if rejecting.is_empty() {
        return None;
    }

    Some(format!(
        "{} accepted a connection and then closed it, as the controllers of a secured cluster do if a node has no \
         certificate; create one with `quorate cert create` and copy it to this node's tls-dir, or check the ports in \
         --controllers if the cluster is not secured",
        nodes(rejecting, "and")
    ))
}
