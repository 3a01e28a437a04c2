//! `quorate cluster balance` and `quorate cluster set`.

use quorate_client::Client;
use quorate_proto::v1;
use quorate_types::ByteSize;
use serde_json::{Map, Value, json};

use crate::client::client_failure;
use crate::failure::Outcome;
use crate::global_args::{Global, OutputFormat};
use crate::moves;
use crate::output::{self, Column};

const AMOUNTS: [&str; 4] = [
    "replicas",
    "bytes",
    "written_bytes_per_second",
    "read_bytes_per_second",
];

/// One amount of a broker, with its distance from the mean.
fn cell(share: &v1::BrokerShare, at: usize) -> String {
    let amount = share.amounts.get(at).map_or(0, |it| *it as u64);
    let text = if at == 0 {
        output::grouped(amount)
    } else {
        ByteSize(amount).to_string()
    };
    match share.deviations.get(at) {
        Some(deviation) => format!("{text} ({:+} %)", (deviation * 100.0).round() as i64),
        None => text,
    }
}

pub(crate) async fn run(global: &Global, client: &Client) -> Outcome {
    let described = client
        .describe_balance(&v1::DescribeBalanceRequest {})
        .await;
    let balance = described
        .map_err(|error| client_failure("cannot describe the cluster's balance", &error))?;
    let listed = moves::list(client, Vec::new()).await?;
    if global.output == OutputFormat::Json {
        let named = |values: &[f64]| {
            AMOUNTS
                .iter()
                .zip(values)
                .map(|(name, it)| ((*name).to_owned(), json!(it)))
                .collect::<Map<_, _>>()
        };
        let brokers = balance.brokers.iter().map(|it| json!({"node_id": it.node_id, "amounts": named(&it.amounts), "deviations": named(&it.deviations)}));
        return output::json(&json!({
            "brokers": brokers.collect::<Vec<_>>(),
            "pause": balance.pause,
            "reasons": balance.reasons,
            "moves": listed.moves.iter().map(moves::as_json).collect::<Vec<_>>(),
        }));
    }
    let columns: [Column<v1::BrokerShare>; 5] = [
        Column::number("NODE", |it| it.node_id.to_string()),
        Column::number("REPLICAS", |it| cell(it, 0)),
        Column::number("SIZE", |it| cell(it, 1)),
        Column::number("WRITTEN/S", |it| cell(it, 2)),
        Column::number("READ/S", |it| cell(it, 3)),
    ];
    output::line(output::table(&columns, &balance.brokers))?;
    output::line(
        "\nOnce all moves have ended, by reports of the last 30 s. Percentages are distances from the mean.",
    )?;
    output::line("In a small cluster they are parts of 10 replicas, 1 GB and 1 MB/s.\n")?;
    for reason in balance.pause.iter().chain(&balance.reasons) {
        output::line(reason)?;
    }
    moves::print(&listed)
}

pub(crate) async fn set(
    global: &Global,
    client: &Client,
    set: Vec<(String, String)>,
    unset: Vec<String>,
) -> Outcome {
    let what = if set.is_empty() && unset.is_empty() {
        "cannot show the settings"
    } else {
        "the settings were not changed"
    };
    let request = v1::ClusterSettingsRequest {
        set: set.into_iter().collect(),
        unset,
    };
    let answer = client.cluster_settings(&request).await;
    let settings = answer
        .map_err(|error| client_failure(what, &error))?
        .settings;
    if global.output == OutputFormat::Json {
        let values = settings
            .into_iter()
            .map(|it| (it.name, Value::from(it.value)));
        return output::json(&values.collect::<Map<_, _>>());
    }
    let columns: [Column<v1::ClusterSetting>; 4] = [
        Column::words("SETTING", |it| it.name.clone()),
        Column::words("VALUE", |it| it.value.clone()),
        Column::words("SOURCE", |it| {
            if it.is_set { "cluster" } else { "default" }.to_owned()
        }),
        Column::words("MEANING", |it| it.help.clone()),
    ];
    output::line(output::table(&columns, &settings))
}
