//! What the buttons of the failover page do.

use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{Extension, Path};
use axum::response::{IntoResponse, Redirect, Response};
use quorate_auth::{Operation, Resource};
use quorate_types::words::sentence;
use quorate_types::{NodeId, TopicName};
use tokio::time::sleep;

use crate::actions::refusal;
use crate::address::PageAddress;
use crate::console::Console;

/// The browser gets its answer before this node stops.
const FAREWELL: Duration = Duration::from_millis(100);

const PAGE: &str = "/failover";

async fn carry_out(console: &Console, action: &str, form: &PageAddress) -> Result<String, String> {
    let failover = console.failover();
    // `quorate dev` acts with rights of its own. Elsewhere, whoever may write to a topic may watch the writes.
    let right = match action {
        "write" if !failover.controls_nodes() => (
            Operation::Write,
            Resource::topic(form.get("topic").unwrap_or_default()),
        ),
        _ => (Operation::Alter, Resource::CLUSTER),
    };
    let allowed = console.caller().authorize(right.0, right.1).await;
    if allowed.is_err()
        && !(action == "stop-writing" && failover.is_written_by(console.caller()).await)
    {
        allowed.map_err(|error| error.message)?;
    }
    match action {
        "write" => {
            let name = form.get("topic").unwrap_or_default();
            let topic = TopicName::new(name).map_err(|error| error.to_string())?;
            failover
                .start_writing(
                    (console.caller(), console.client()),
                    console.insight(),
                    topic.as_str(),
                )
                .await?;
        }
        "stop-writing" => failover.stop_writing().await?,
        "kill" | "pause" | "resume" | "start" => {
            let named = form
                .get("node")
                .and_then(|node| node.parse::<NodeId>().ok());
            let node = named.ok_or("the form names no node")?;
            let text = format!("{action} {node}");
            let stops_this_node =
                node == console.gateway().me() && matches!(action, "kill" | "pause");
            if !stops_this_node {
                failover.control(&text).await?;
                return Ok(PAGE.to_owned());
            }
            let later = console.clone();
            tokio::spawn(async move {
                sleep(FAREWELL).await;
                // If it fails, the page still shows the node as it is.
                let _failed = later.failover().control(&text).await;
            });
            // This node will not answer any more, but another one shows the same page.
            let other = console.other_nodes().into_iter().next();
            return Ok(other.unwrap_or_default() + PAGE);
        }
        _ => return Err("there is no such action".to_owned()),
    }
    Ok(PAGE.to_owned())
}

/// `POST /failover/ACTION`.
pub(crate) async fn act(
    Extension(console): Extension<Console>,
    Path(action): Path<String>,
    body: Bytes,
) -> Response {
    let form = PageAddress::parse(&format!("?{}", String::from_utf8_lossy(&body)));
    match carry_out(&console, &action, &form).await {
        Ok(next) => Redirect::to(&next).into_response(),
        Err(why) => refusal(&console, &sentence(&why), PAGE),
    }
}
