//! Tells a node that the controllers are running and reject it, because it has no certificate or one that they do not
//! accept (SEC-10, SEC-11).

use futures::future::join_all;
use quorate_types::NodeId;
use quorate_types::words::nodes;
use tonic::Code;

use super::ControllerAnswers;
use crate::core::Core;

/// Returns an explanation if no controller has responded to this node, and some of them reject it.
pub(super) async fn explain(core: &Core, answers: &ControllerAnswers) -> Option<String> {
    let has_response = answers.iter().any(|(_, _, identity)| identity.is_some());
    if has_response {
        None
    } else if core.config.tls.has_certificate() {
        explain_rejected_certificate(core, answers).await
    } else {
        explain_missing_certificate(core, answers).await
    }
}

async fn explain_rejected_certificate(core: &Core, answers: &ControllerAnswers) -> Option<String> {
    let probes = answers.iter().map(|(node, endpoint, _)| async move {
        let why = core.config.tls.rejection_by(endpoint).await?;
        Some((*node, why))
    });
    let rejections: Vec<_> = join_all(probes).await.into_iter().flatten().collect();
    describe(&rejections)
}

/// Says which nodes reject this node's certificate, why the first of them does, and what to do. `None` if there are none.
pub(crate) fn describe(rejections: &[(NodeId, &str)]) -> Option<String> {
    let (_, why) = rejections.first()?;
    Some(format!(
        "this node's certificate is rejected by {} because it {why}. Create a new one with `quorate cert create \
         CERTS --node NAMES --renew`, and copy it to this node's tls-dir",
        nodes(rejections.iter().map(|(node, _)| *node), "and")
    ))
}

/// Returns an explanation if some controllers accept this node's connections only to close them.
async fn explain_missing_certificate(core: &Core, answers: &ControllerAnswers) -> Option<String> {
    let calls = answers.iter().map(|(node, endpoint, _)| async move {
        let status = core
            .peers
            .identify(*node, &endpoint.to_string())
            .await
            .err()?;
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
