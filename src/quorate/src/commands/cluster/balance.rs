//! `quorate cluster balance` and `quorate cluster set`.

use quorate_client::Client;
use quorate_proto::v1;
use quorate_types::ByteSize;
use serde_json::{Map, Value, json};

use crate::client::client_failure;
use crate::commands::partition::moves;
use crate::commands::topic::settings::{SettingsChange, settings_table};
use crate::failure::Outcome;
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, Column};

/// The measures of a node's load, in the order in which `BrokerShare::amounts` lists them.
const AMOUNTS: [&str; 4] = [
    "replicas",
    "bytes",
    "written_bytes_per_second",
    "read_bytes_per_second",
];

/// A row of the table: a node's ID, and a cell for each of [`AMOUNTS`].
struct LoadRow {
    node_id: u32,
    cells: [String; 4],
}

/// Formats one of a node's [`AMOUNTS`], with its percentage of the total of all `nodes` unless that total is zero.
fn cell(node: &v1::BrokerShare, nodes: &[v1::BrokerShare], index: usize) -> String {
    let amount_of =
        |share: &v1::BrokerShare| share.amounts.get(index).map_or(0, |amount| *amount as u64);
    let amount = amount_of(node);
    let total: u64 = nodes.iter().map(amount_of).sum();

    let is_replica_count = index == 0;
    let text = if is_replica_count {
        output::with_commas(amount)
    } else {
        ByteSize(amount).to_string()
    };
    if total == 0 {
        return text;
    }
    format!("{text} ({:.0}%)", 100.0 * amount as f64 / total as f64)
}

fn load_table(nodes: &[v1::BrokerShare]) -> String {
    let rows: Vec<LoadRow> = nodes
        .iter()
        .map(|node| LoadRow {
            node_id: node.node_id,
            cells: std::array::from_fn(|index| cell(node, nodes, index)),
        })
        .collect();
    let columns: [Column<LoadRow>; 5] = [
        Column::number("NODE", |row| row.node_id.to_string()),
        Column::number("REPLICAS", |row| row.cells[0].clone()),
        Column::number("SIZE", |row| row.cells[1].clone()),
        Column::number("WRITTEN/S", |row| row.cells[2].clone()),
        Column::number("READ/S", |row| row.cells[3].clone()),
    ];
    output::table(&columns, &rows)
}

pub(crate) async fn run(global: &Global, client: &Client) -> Outcome {
    let response = client
        .describe_balance(&v1::DescribeBalanceRequest {})
        .await;
    let balance = response
        .map_err(|error| client_failure("cannot describe the cluster's balance", &error))?;
    let move_list = moves::list(client, Vec::new()).await?;

    if global.output == OutputFormat::Json {
        let by_name = |values: &[f64]| {
            AMOUNTS
                .iter()
                .zip(values)
                .map(|(name, value)| ((*name).to_owned(), json!(value)))
                .collect::<Map<_, _>>()
        };
        let brokers = balance.brokers.iter().map(|broker| json!({"node_id": broker.node_id, "amounts": by_name(&broker.amounts), "deviations": by_name(&broker.deviations)}));
        return output::json(&json!({
            "brokers": brokers.collect::<Vec<_>>(),
            "pause_reason": balance.pause_reason,
            "reasons": balance.reasons,
            "moves": move_list.moves.iter().map(moves::as_json).collect::<Vec<_>>(),
        }));
    }

    output::line(load_table(&balance.brokers))?;
    output::line(
        "\nPercentages are shares of the cluster's total. Nodes report their load every 30 s, and\n\
         moves in progress are counted as if they had finished.\n",
    )?;
    for reason in balance.pause_reason.iter().chain(&balance.reasons) {
        output::line(reason)?;
    }
    moves::print(&move_list)
}

pub(crate) async fn set(
    global: &Global,
    client: &Client,
    set: Vec<(String, String)>,
    unset: Vec<String>,
    yes: bool,
) -> Outcome {
    let what = if set.is_empty() && unset.is_empty() {
        "cannot show the settings"
    } else {
        "the settings were not changed"
    };

    let change = SettingsChange {
        topic: None,
        set: &set,
        unset: &unset,
    };
    change.confirm(client, what, yes).await?;

    let request = v1::ClusterSettingsRequest {
        set: set.into_iter().collect(),
        unset,
    };
    let response = client.cluster_settings(&request).await;
    let v1::ClusterSettingsResponse {
        settings,
        topic_defaults,
    } = response.map_err(|error| client_failure(what, &error))?;

    if global.output == OutputFormat::Json {
        let values = settings
            .into_iter()
            .map(|setting| (setting.name, Value::from(setting.value)));
        let defaults = topic_defaults
            .into_iter()
            .map(|setting| (setting.name, Value::from(setting.value)));
        return output::json(&values.chain(defaults).collect::<Map<_, _>>());
    }

    let columns: [Column<v1::ClusterSetting>; 4] = [
        Column::words("SETTING", |setting| setting.name.clone()),
        Column::words("VALUE", |setting| setting.value.clone()),
        Column::words("SOURCE", |setting| {
            if setting.is_set { "cluster" } else { "default" }.to_owned()
        }),
        Column::words("MEANING", |setting| setting.help.clone()),
    ];
    output::line(output::table(&columns, &settings))?;
    output::line("")?;
    output::line(settings_table("DEFAULT FOR TOPICS", &topic_defaults))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_are_shares_of_the_total() {
        let node = |replicas: f64, bytes: f64| v1::BrokerShare {
            amounts: vec![replicas, bytes, 0.0, 0.0],
            ..v1::BrokerShare::default()
        };
        let nodes = [node(6.0, 40e6), node(3.0, 0.0)];

        assert_eq!(cell(&nodes[0], &nodes, 0), "6 (67%)");
        assert_eq!(cell(&nodes[1], &nodes, 0), "3 (33%)");
        assert_eq!(cell(&nodes[1], &nodes, 1), "0 B (0%)");
        assert_eq!(cell(&nodes[0], &nodes, 2), "0 B");
    }
}
