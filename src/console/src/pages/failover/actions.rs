//! Handles the buttons of the failover page.

use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{Extension, Path};
use axum::response::{IntoResponse, Redirect, Response};
use quorate_auth::{Operation, Resource};
use quorate_types::{NodeId, RequestError, TopicName};
use tokio::time::sleep;

use crate::actions::refusal;
use crate::address::PageUrl;
use crate::console::Console;
use crate::form::FormError;
use crate::format::error_sentence;

/// The delay before this node is killed or paused, which lets the response reach the browser first.
const SELF_STOP_DELAY: Duration = Duration::from_millis(100);

const PAGE: &str = "/failover";

/// Checks that the caller may perform an action.
async fn authorize(console: &Console, action: &str, form: &PageUrl) -> Result<(), RequestError> {
    let failover = console.failover();
    if action == "stop-writing" && failover.were_writes_started_by(console.caller()).await {
        return Ok(());
    }

    // `quorate dev` performs actions with its own permissions, so there every action requires Alter on the cluster. In
    // other clusters the test writes use the caller's permissions, so Write on the topic is enough to start them.
    let (operation, resource) = match action {
        "write" if !failover.controls_nodes() => (
            Operation::Write,
            Resource::topic(form.get("topic").unwrap_or_default()),
        ),
        _ => (Operation::Alter, Resource::CLUSTER),
    };
    console.caller().authorize(operation, resource).await
}

/// Performs an action, and returns the URL to redirect to.
async fn perform(console: &Console, action: &str, form: &PageUrl) -> Result<String, FormError> {
    let failover = console.failover();
    match action {
        "write" => {
            let name = form.get("topic").unwrap_or_default();
            let topic =
                TopicName::new(name).map_err(|error| FormError::from(&*error.to_string()))?;
            failover
                .start_writing(
                    console.caller(),
                    console.probe_client(),
                    console.insight(),
                    topic.as_str(),
                )
                .await?;
        }
        "stop-writing" => failover.stop_writing().await?,
        "kill" | "pause" | "resume" | "start" => {
            let node = form
                .get("node")
                .and_then(|node| node.parse::<NodeId>().ok());
            let node = node.ok_or("the form does not specify a node")?;
            let command = format!("{action} {node}");
            let stops_this_node =
                node == console.gateway().me() && matches!(action, "kill" | "pause");
            if !stops_this_node {
                failover.control(&command).await?;
                return Ok(PAGE.to_owned());
            }

            let this_node = console.clone();
            tokio::spawn(async move {
                sleep(SELF_STOP_DELAY).await;
                // If this fails, the page keeps showing the node's actual state.
                let _ = this_node.failover().control(&command).await;
            });

            // This node is about to stop responding, so redirect to the same page on another node.
            let other = console.other_nodes().into_iter().next();
            return Ok(other.unwrap_or_default() + PAGE);
        }
        _ => return Err("there is no such action".into()),
    }
    Ok(PAGE.to_owned())
}

/// Handles `POST /failover/ACTION`.
pub(crate) async fn act(
    Extension(console): Extension<Console>,
    Path(action): Path<String>,
    body: Bytes,
) -> Response {
    let form = PageUrl::parse(&format!("?{}", String::from_utf8_lossy(&body)));
    if let Err(error) = authorize(&console, &action, &form).await {
        return refusal(&console, &error_sentence(error.code, &error.message), PAGE);
    }

    match perform(&console, &action, &form).await {
        Ok(next) => Redirect::to(&next).into_response(),
        Err(error) => refusal(&console, &error.reason, PAGE),
    }
}
