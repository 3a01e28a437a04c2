//! `quorate cluster events`: prints the events that one node remembers. With `--follow` it prints new ones
//! too, and continues at another node when the first one goes away.

use std::time::Duration;

use quorate_client::{Client, ClientError, ClientOptions};
use quorate_proto::v1;
use quorate_types::{Endpoint, Timestamp};
use serde_json::{Value, json};
use tokio::time::{Instant, interval, timeout};
use tonic::Streaming;

use crate::client::{client, client_failure};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output;
use crate::parse::rfc3339;

/// The command ends if no node answers for this long.
const RECONNECT: Duration = Duration::from_secs(10);
/// How long to wait for one node, and the pause before all are tried again.
const ONE_NODE: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(100);
/// How often to ask for the addresses of all nodes.
const LEARN: Duration = Duration::from_secs(5);

/// How far events have been printed. Every node has them in the same order, by their index in the metadata
/// log. One entry of that log may cause several events.
#[derive(Debug, Default)]
struct PrintedEvents {
    index: i64,
    /// Events of `index` that were printed.
    of_index: usize,
}

impl PrintedEvents {
    /// Whether to print an event. `seen` counts the events of [`Self::index`] in the current stream.
    fn admit(&mut self, index: i64, seen: &mut usize) -> bool {
        if index < self.index {
            return false;
        }
        if index > self.index {
            *self = Self { index, of_index: 0 };
            *seen = 0;
        }
        *seen += 1;
        let new = *seen > self.of_index;
        self.of_index = self.of_index.max(*seen);
        new
    }
}

fn print(global: &Global, event: &v1::ClusterEvent) -> Outcome {
    match global.output {
        OutputFormat::Text => {
            let time = rfc3339(Timestamp::from_millis(event.time_ms));
            output::line(format!("{time}  {}", event.text))
        }
        OutputFormat::Json => output::json_line(&as_json(event)),
    }
}

pub(crate) fn as_json(event: &v1::ClusterEvent) -> Value {
    json!({
        "index": event.index,
        "time_ms": event.time_ms,
        "kind": event.kind,
        "node_id": event.node_id,
        "topic": event.topic,
        "partition": event.partition,
        "leader": event.leader,
        "leader_epoch": event.leader_epoch,
        "isr": event.isr,
        "lost_from": event.lost_from,
        "lost_to": event.lost_to,
        "cause": event.cause,
        "text": event.text,
    })
}

pub(crate) async fn run(global: &Global, follow: bool) -> Outcome {
    let printed = print_remembered(global).await?;
    if follow {
        follow_events(global, printed).await
    } else {
        Ok(())
    }
}

/// Prints what a node remembers in the order of time. The log may have it in another one, because the nodes' clocks
/// differ.
async fn print_remembered(global: &Global) -> Result<PrintedEvents, Failure> {
    let failed = |error| client_failure("cannot watch events", &error);
    let mut stream = client(global)?.watch_events(false).await.map_err(failed)?;
    let (mut printed, mut seen) = (PrintedEvents::default(), 0);
    let mut events = Vec::new();
    while let Some(event) = stream.message().await.map_err(|why| failed(why.into()))? {
        printed.admit(event.index, &mut seen);
        events.push(event);
    }
    events.sort_by_key(|event| event.time_ms);
    for event in &events {
        print(global, event)?;
    }
    Ok(printed)
}

async fn follow_events(global: &Global, mut shown: PrintedEvents) -> Outcome {
    let mut nodes = global.nodes();
    let mut gone: Option<(Endpoint, String)> = None;
    loop {
        let (node, client, mut events) = match (connect(global, &nodes).await, &gone) {
            (Ok(reached), _) => reached,
            (Err(error), None) => return Err(client_failure("cannot watch events", &error)),
            (Err(_), Some((old, reason))) => {
                let why =
                    format!("lost the connection to {old} ({reason}), and no other node responds");
                return Err(Failure::new("cannot continue following events", why));
            }
        };
        if let Some((old, why)) = &gone {
            output::notice(format!(
                "lost the connection to {old} ({why}); continuing with {node}"
            ));
        }
        let (mut seen, mut first) = (0, true);
        let mut again = interval(LEARN);
        let why = loop {
            let next = tokio::select! {
                event = events.message() => event,
                _ = again.tick() => {
                    learn_nodes(&client, &mut nodes).await;
                    continue;
                }
            };
            let event = match next {
                Ok(Some(event)) => event,
                Ok(None) => break "the node closed the stream".to_owned(),
                Err(status) => break status.message().to_owned(),
            };
            if first && shown.index > 0 && event.index > shown.index {
                output::notice(format!(
                    "some events may be missing here, because {node} has no older events"
                ));
            }
            first = false;
            if shown.admit(event.index, &mut seen) {
                print(global, &event)?;
            }
        };
        // Try it last when reconnecting.
        nodes.retain(|other| *other != node);
        nodes.push(node.clone());
        gone = Some((node, why));
    }
}

/// Watches events at the first node that answers, with a client that knows only this node.
async fn connect(
    global: &Global,
    nodes: &[Endpoint],
) -> Result<(Endpoint, Client, Streaming<v1::ClusterEvent>), ClientError> {
    let deadline = Instant::now() + RECONNECT;
    let mut again = interval(PAUSE);
    loop {
        again.tick().await;
        let mut last = ClientError::Connection("no node address is known".into());
        for node in nodes {
            let options = ClientOptions {
                // This client has no other node to try.
                call_timeout: Duration::ZERO,
                ..ClientOptions::default()
            };
            let client = global.client_of(vec![node.clone()], options)?;
            let asked = timeout(ONE_NODE, client.watch_events(true)).await;
            match asked
                .unwrap_or_else(|_| Err(ClientError::Connection(format!("{node}: no response"))))
            {
                Err(error) if !error.is_retriable() => return Err(error),
                Ok(events) => return Ok((node.clone(), client, events)),
                Err(error) if !error.is_retriable() => return Err(error),
                Err(error) => last = error,
            }
        }
        if Instant::now() >= deadline {
            return Err(last);
        }
    }
}

/// Adds the addresses of nodes that are not known yet.
async fn learn_nodes(client: &Client, nodes: &mut Vec<Endpoint>) {
    let Ok(Ok(cluster)) = timeout(ONE_NODE, client.describe_cluster()).await else {
        return;
    };
    for at in cluster
        .brokers
        .into_iter()
        .filter_map(|broker| broker.endpoint)
    {
        let known = |node: &Endpoint| node.host == at.host && u32::from(node.port) == at.port;
        if let (false, Ok(port)) = (nodes.iter().any(known), u16::try_from(at.port)) {
            nodes.push(Endpoint {
                host: at.host,
                port,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_event_is_printed_once_although_a_node_goes_away_in_the_middle_of_an_entry() {
        let mut shown = PrintedEvents::default();
        let mut printed = |indices: &[i64]| -> Vec<bool> {
            let mut seen = 0;
            let mut one = |index: &i64| shown.admit(*index, &mut seen);
            indices.iter().map(&mut one).collect()
        };
        assert_eq!(printed(&[3, 5, 5]), [true; 3]);
        assert_eq!(printed(&[3, 5, 5, 5, 8]), [false, false, false, true, true]);
        assert_eq!(
            printed(&[5, 5, 5, 8, 8, 9]),
            [false, false, false, false, true, true]
        );
    }
}
