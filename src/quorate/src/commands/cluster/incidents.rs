//! `quorate cluster events`: prints incidents. An incident summarizes all events that share a cause.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::Client;
use quorate_proto::v1;
use quorate_types::Timestamp;
use serde_json::json;
use tokio::time::interval;

use crate::client::client_failure;
use crate::failure::Outcome;
use crate::global_args::{Global, OutputFormat};
use crate::output;

/// The polling interval of `--follow`. An incident is printed once it has gained no events between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

fn print(global: &Global, incident: &v1::Incident) -> Outcome {
    if global.output == OutputFormat::Json {
        return output::json_line(&json!({
            "first_index": incident.first_index,
            "last_index": incident.last_index,
            "started_ms": incident.started_ms,
            "summary": incident.summary,
            "details": incident.details,
            "is_failure": incident.is_failure,
            "events": incident.events,
            "node_id": incident.node_id,
            "topic": incident.topic,
            "group": incident.group,
        }));
    }

    let time = Timestamp::from_millis(incident.started_ms).to_rfc3339();
    output::line(format!("{time}  {}. {}", incident.summary, incident.details).trim_end())
}

/// Prints the incidents in the responding node's history and, with `follow`, new ones as they occur. A later poll may
/// be answered by another node, whose history can contain old incidents that were not printed. Those are skipped.
pub(crate) async fn run(global: &Global, client: &Client, follow: bool) -> Outcome {
    /// The value in `event_counts` for an incident that has been printed.
    const PRINTED: u32 = u32::MAX;

    // The number of events that each incident had at the last poll. The key includes the incident's text, because one
    // entry of the metadata log can start several incidents.
    let mut event_counts: BTreeMap<(i64, String), u32> = BTreeMap::new();
    let list = async || {
        let response = client.list_incidents().await;
        let mut incidents =
            response.map_err(|error| client_failure("cannot list events", &error))?;
        // Nodes list the newest first.
        incidents.reverse();
        Ok(incidents)
    };

    let history = list().await?;
    for incident in &history {
        print(global, incident)?;
    }
    if !follow {
        return Ok(());
    }

    let last_index = history.iter().map(|incident| incident.last_index).max();
    event_counts.extend(
        history
            .into_iter()
            .map(|incident| ((incident.first_index, incident.summary), PRINTED)),
    );

    let mut ticker = interval(POLL_INTERVAL);
    loop {
        ticker.tick().await;
        for incident in list()
            .await?
            .iter()
            .filter(|incident| Some(incident.first_index) >= last_index)
        {
            let key = (incident.first_index, incident.summary.clone());
            let previous_count = event_counts.insert(key.clone(), incident.events);
            let has_stopped_growing = previous_count == Some(incident.events);
            if previous_count == Some(PRINTED) || has_stopped_growing {
                event_counts.insert(key, PRINTED);
            }
            if has_stopped_growing {
                print(global, incident)?;
            }
        }
    }
}
