//! `quorate cluster events --all`: prints the event history of one node. With `--follow` it also prints new events, and
//! switches to another node if the connection is lost.

use std::time::Duration;

use quorate_client::{Client, ClientError, ClientOptions, EventRange};
use quorate_proto::v1;
use quorate_types::{Endpoint, Timestamp};
use serde_json::{Value, json};
use tokio::time::{Instant, interval, timeout};
use tonic::Streaming;

use crate::client::{client, client_failure};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output;

/// The command fails if no node responds for this long.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum time to wait for one node to respond.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum time between two rounds of connection attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The interval at which the addresses of all nodes are refreshed.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);

/// The position of the last printed event. All nodes have the events in the same order, that of their indexes in the
/// metadata log. One log entry can cause several events.
#[derive(Debug, Default)]
struct PrintedEvents {
    index: i64,
    /// The number of printed events that have this index.
    count_at_index: usize,
}

impl PrintedEvents {
    /// Advances past an event with this `index`. Returns whether the event is new and should be printed, because a new
    /// stream repeats old events. `stream_count` is the number of events with [`Self::index`] that the current stream
    /// has delivered.
    fn advance(&mut self, index: i64, stream_count: &mut usize) -> bool {
        if index < self.index {
            return false;
        }
        if index > self.index {
            *self = Self {
                index,
                count_at_index: 0,
            };
            *stream_count = 0;
        }
        *stream_count += 1;
        let is_new = *stream_count > self.count_at_index;
        self.count_at_index = self.count_at_index.max(*stream_count);
        is_new
    }
}

fn print(global: &Global, event: &v1::ClusterEvent) -> Outcome {
    match global.output {
        OutputFormat::Text => {
            let time = Timestamp::from_millis(event.time_ms).to_rfc3339();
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
        "group": event.group,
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
    let printed = print_history(global).await?;
    if follow {
        follow_events(global, printed).await
    } else {
        Ok(())
    }
}

/// Prints a node's event history, sorted by time. This can differ from the order in the log, because the nodes' clocks
/// differ.
async fn print_history(global: &Global) -> Result<PrintedEvents, Failure> {
    let to_failure = |error| client_failure("cannot watch events", &error);
    let mut stream = client(global)?
        .watch_events(EventRange::Past)
        .await
        .map_err(to_failure)?;
    let mut printed = PrintedEvents::default();
    let mut stream_count = 0;
    let mut events = Vec::new();
    while let Some(event) = stream
        .message()
        .await
        .map_err(|status| to_failure(status.into()))?
    {
        printed.advance(event.index, &mut stream_count);
        events.push(event);
    }

    events.sort_by_key(|event| event.time_ms);
    for event in &events {
        print(global, event)?;
    }
    Ok(printed)
}

async fn follow_events(global: &Global, mut printed: PrintedEvents) -> Outcome {
    let mut nodes = global.nodes();
    let mut lost_connection: Option<(Endpoint, String)> = None;
    loop {
        let (node, client, mut events) = match (connect(global, &nodes).await, &lost_connection) {
            (Ok(connection), _) => connection,
            (Err(error), None) => return Err(client_failure("cannot watch events", &error)),
            (Err(_), Some((old_node, reason))) => {
                let reason = format!(
                    "lost the connection to {old_node} ({reason}), and no other node responds"
                );
                return Err(Failure::new("cannot continue following events", reason));
            }
        };

        if let Some((old_node, reason)) = &lost_connection {
            output::notice(format!(
                "lost the connection to {old_node} ({reason}); continuing with {node}"
            ));
        }

        let mut stream_count = 0;
        let mut is_first = true;
        let mut ticker = interval(DISCOVERY_INTERVAL);
        let reason = loop {
            let message = tokio::select! {
                event = events.message() => event,
                _ = ticker.tick() => {
                    discover_nodes(&client, &mut nodes).await;
                    continue;
                }
            };
            let event = match message {
                Ok(Some(event)) => event,
                Ok(None) => break "the node closed the stream".to_owned(),
                Err(status) => break status.message().to_owned(),
            };

            if is_first && printed.index > 0 && event.index > printed.index {
                output::notice(format!(
                    "some events may be missing here, because {node} has no older events"
                ));
            }
            is_first = false;
            if printed.advance(event.index, &mut stream_count) {
                print(global, &event)?;
            }
        };

        // Try the failed node last when reconnecting.
        nodes.retain(|other| *other != node);
        nodes.push(node.clone());
        lost_connection = Some((node, reason));
    }
}

/// Opens an event stream at the first node that responds, using a client that knows only that node.
async fn connect(
    global: &Global,
    nodes: &[Endpoint],
) -> Result<(Endpoint, Client, Streaming<v1::ClusterEvent>), ClientError> {
    let deadline = Instant::now() + RECONNECT_TIMEOUT;
    let mut ticker = interval(RETRY_INTERVAL);
    loop {
        ticker.tick().await;
        let mut last_error = ClientError::Connection("no node address is known".into());
        for node in nodes {
            let options = ClientOptions {
                // This client has no other node to try.
                call_timeout: Duration::ZERO,
                ..ClientOptions::default()
            };
            let client = global.client_of(vec![node.clone()], options)?;
            let response =
                timeout(NODE_TIMEOUT, client.watch_events(EventRange::PastAndFuture)).await;
            match response
                .unwrap_or_else(|_| Err(ClientError::Connection(format!("{node}: no response"))))
            {
                Err(error) if !error.is_retriable() => return Err(error),
                Ok(events) => return Ok((node.clone(), client, events)),
                Err(error) => last_error = error,
            }
        }
        if Instant::now() >= deadline {
            return Err(last_error);
        }
    }
}

/// Adds the addresses of nodes that are not known yet.
async fn discover_nodes(client: &Client, nodes: &mut Vec<Endpoint>) {
    let Ok(Ok(cluster)) = timeout(NODE_TIMEOUT, client.describe_cluster()).await else {
        return;
    };

    for endpoint in cluster
        .brokers
        .into_iter()
        .filter_map(|broker| broker.endpoint)
    {
        let is_same =
            |node: &Endpoint| node.host == endpoint.host && u32::from(node.port) == endpoint.port;
        if !nodes.iter().any(is_same)
            && let Ok(port) = u16::try_from(endpoint.port)
        {
            nodes.push(Endpoint {
                host: endpoint.host,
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
            let mut one = |index: &i64| shown.advance(*index, &mut seen);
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
