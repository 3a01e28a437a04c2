//! Builds the tables of `quorate top`, and the details of a row.

use std::cmp::Ordering;
use std::time::Duration;

use quorate_client::{Client, Detail};
use quorate_proto::v1;
use quorate_types::{ByteSize, Timestamp, format_duration};

use super::snapshot::{Snapshot, View};
use crate::commands::broker::status::{address, state_and_mark};
use crate::commands::group::{members_text, partitions_text, state_name as group_state, type_name};
use crate::commands::latest::Latest;
use crate::commands::partition::partition_table;
use crate::output::or_dash;

/// A row with the name under which it can be opened.
pub(super) struct Row {
    pub(super) name: String,
    pub(super) cells: Vec<String>,
}

/// A list with its headings.
pub(super) struct Table {
    pub(super) headings: &'static [&'static str],
    pub(super) rows: Vec<Row>,
}

fn row(name: &str, cells: Vec<String>) -> Row {
    Row {
        name: name.to_owned(),
        cells,
    }
}

fn node(broker: &v1::BrokerDescription) -> Row {
    let in_sync = broker.replicas.saturating_sub(broker.out_of_sync);
    let disk = broker.storage.as_ref().map(|disk| {
        let [free, size] = [disk.free, disk.size].map(ByteSize);
        format!("{free} of {size} free")
    });
    let cells = vec![
        broker.node_id.to_string(),
        state_and_mark(broker),
        broker.leaders.to_string(),
        in_sync.to_string(),
        broker.replicas.to_string(),
        disk.unwrap_or_default(),
    ];
    row(&broker.node_id.to_string(), cells)
}

fn topic(topic: &v1::TopicSummary, latest: &Latest) -> Row {
    let name = &topic.name;
    let cells = vec![
        name.clone(),
        topic.partitions.to_string(),
        topic.replication_factor.to_string(),
        or_dash(latest.writes(name)),
        or_dash(latest.topic_lag(name)),
    ];
    row(name, cells)
}

fn group(group: &v1::GroupSummary, latest: &Latest) -> Row {
    let name = &group.group;
    let behind = match latest.group_behind(name) {
        None | Some(0) => String::new(),
        Some(seconds) => format_duration(Duration::from_secs(seconds)),
    };
    let cells = vec![
        name.clone(),
        type_name(group).to_owned(),
        group_state(group.state()).to_owned(),
        group.members.to_string(),
        or_dash(latest.group_lag(name)),
        behind,
    ];
    row(name, cells)
}

fn incident(incident: &v1::Incident) -> Row {
    let time = Timestamp::from_millis(incident.started_ms).to_rfc3339();
    let cells = vec![time, incident.summary.clone(), incident.details.clone()];
    row(&incident.first_index.to_string(), cells)
}

fn rows(snapshot: &Snapshot, view: View) -> Vec<Row> {
    let latest = &snapshot.latest;
    match view {
        View::Nodes => snapshot.cluster.brokers.iter().map(node).collect(),
        View::Topics => snapshot
            .topics
            .iter()
            .map(|summary| topic(summary, latest))
            .collect(),
        View::Groups => snapshot
            .groups
            .iter()
            .map(|summary| group(summary, latest))
            .collect(),
        View::Events => snapshot.incidents.iter().map(incident).collect(),
    }
}

/// Orders numbers in descending order, and other text alphabetically.
fn compare(a: &str, b: &str) -> Ordering {
    match (a.parse::<u64>(), b.parse::<u64>()) {
        (Ok(first), Ok(second)) => second.cmp(&first),
        _ => a.cmp(b),
    }
}

/// Returns the rows of a view that contain `filter`, sorted by a column. Events are never sorted.
pub(super) fn table(snapshot: &Snapshot, view: View, sorted_by: usize, filter: &str) -> Table {
    let headings: &[&str] = match view {
        View::Nodes => &["NODE", "STATE", "LEADERS", "IN SYNC", "REPLICAS", "DISK"],
        View::Topics => &["TOPIC", "PARTITIONS", "REPLICAS", "RECORDS/S", "LAG"],
        View::Groups => &["GROUP", "TYPE", "STATE", "MEMBERS", "LAG", "BEHIND"],
        View::Events => &["TIME", "EVENT", "DETAILS"],
    };

    let filter = filter.to_lowercase();
    let mut rows = rows(snapshot, view);
    rows.retain(|row| {
        row.cells
            .iter()
            .any(|cell| cell.to_lowercase().contains(&filter))
    });

    match (view, sorted_by) {
        (View::Events, _) | (View::Nodes, 0) => {}
        _ => rows.sort_by(|a, b| compare(&a.cells[sorted_by], &b.cells[sorted_by])),
    }
    Table { headings, rows }
}

/// Returns the details of a row as text.
pub(super) async fn details(
    client: &Client,
    snapshot: &Snapshot,
    view: View,
    name: &str,
) -> String {
    match view {
        View::Nodes => {
            let mut brokers = snapshot.cluster.brokers.iter();
            let broker = brokers.find(|broker| broker.node_id.to_string() == name);
            broker.map_or_else(String::new, |broker| {
                let [clients, nodes] = [&broker.endpoint, &broker.internal_endpoint]
                    .map(|endpoint| address(endpoint.as_ref()));
                let rack = broker.rack.as_deref().unwrap_or("none");
                format!(
                    "node {name}\n\n\
                     client address    {clients}\n\
                     internal address  {nodes}\n\
                     rack              {rack}"
                )
            })
        }
        View::Topics => match client
            .describe_partitions(name, None, Detail::Summary)
            .await
        {
            Ok(description) => format!(
                "topic {name}\n\n{}",
                partition_table(&description.partitions)
            ),
            Err(error) => error.to_string(),
        },
        View::Groups => match client.describe_group(name).await {
            Ok(description) => format!(
                "group {name}\n\n{}\n\n{}",
                members_text(&description),
                partitions_text(&description)
            ),
            Err(error) => error.to_string(),
        },
        View::Events => {
            let mut incidents = snapshot.incidents.iter();
            let incident = incidents.find(|incident| incident.first_index.to_string() == name);
            incident.map_or_else(String::new, |incident| {
                format!(
                    "{}\n\n{}\n\n{} events",
                    incident.summary, incident.details, incident.events
                )
            })
        }
    }
}
