//! `quorate partition`: dispatches the subcommands, and prints the state of partitions for `describe`.

pub(crate) mod args;
pub(crate) mod moves;
pub(crate) mod reassign;
mod recover;
mod why;

use quorate_client::Detail;
use quorate_proto::v1;
use quorate_types::PartitionId;
use serde_json::{Value, json};

use crate::client::{client, client_failure, notice_outage};
use crate::commands::broker::status::state_name;
use crate::commands::cluster::events;
use crate::commands::partition::args::PartitionCommand;
use crate::commands::partition::why::{description_of, explain};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, Column};

pub(crate) async fn run(global: &Global, command: PartitionCommand) -> Outcome {
    match command {
        PartitionCommand::Describe {
            topic,
            partition,
            why,
        } => describe(global, topic, partition, why).await,
        PartitionCommand::Reassign(args) => reassign::run(global, args).await,
        PartitionCommand::Recover(args) => recover::run(global, args).await,
        PartitionCommand::Moves { topic } => moves::run(global, &client(global)?, topic).await,
    }
}

async fn describe(global: &Global, topic: String, partition: Option<u32>, why: bool) -> Outcome {
    let what = match partition {
        Some(number) => format!("cannot describe partition {topic}-{number}"),
        None => format!("cannot describe the partitions of topic {topic}"),
    };
    if partition.is_some_and(|number| i32::try_from(number).is_err()) {
        return Err(Failure::usage(
            what,
            "the highest possible partition number is 2147483647",
        ));
    }

    let client = client(global)?;
    let response = client
        .describe_partitions(
            &topic,
            partition.map(PartitionId::new),
            if why { Detail::Full } else { Detail::Summary },
        )
        .await
        .map_err(|error| client_failure(what, &error))?;
    if response.controller.is_none() {
        notice_outage(&client).await;
    }

    let states = response.partitions;
    match global.output {
        OutputFormat::Json => {
            let rows: Vec<Value> = states
                .iter()
                .map(|state| as_json(&topic, state, why))
                .collect();
            output::json(&rows)
        }
        OutputFormat::Text if why => output::line(explain(&states)),
        OutputFormat::Text => {
            output::line(partition_table(&states))?;
            match &states[..] {
                [state] if partition.is_some() => {
                    output::line("")?;
                    output::line(replica_table(state))
                }
                _ => Ok(()),
            }
        }
    }
}

pub(crate) fn partition_table(states: &[v1::PartitionState]) -> String {
    let columns: [Column<v1::PartitionState>; 9] = [
        Column::number("PARTITION", |state| {
            description_of(state).partition.to_string()
        }),
        Column::number("LEADER", |state| {
            output::or_dash(description_of(state).leader)
        }),
        Column::number("EPOCH", |state| {
            description_of(state).leader_epoch.to_string()
        }),
        Column::words("REPLICAS", |state| {
            output::list(description_of(state).replicas)
        }),
        Column::words("ISR", |state| output::list(description_of(state).isr)),
        Column::number("MIN ISR", |state| state.effective_min_isr.to_string()),
        Column::words("ELR", |state| output::list(description_of(state).elr)),
        Column::number("LAST LEADER", |state| {
            output::or_dash(state.last_known_leader)
        }),
        Column::number("HIGH WATERMARK", |state| {
            output::or_dash(description_of(state).high_watermark)
        }),
    ];
    output::table(&columns, states)
}

fn replica_table(state: &v1::PartitionState) -> String {
    let columns: [Column<v1::ReplicaState>; 4] = [
        Column::number("NODE", |replica| replica.node_id.to_string()),
        Column::words("STATE", |replica| state_name(replica.state()).to_owned()),
        Column::words("IN SYNC", |replica| {
            if replica.in_sync { "yes" } else { "no" }.to_owned()
        }),
        Column::words("DIRECTORY", |replica| replica.directory_id.clone()),
    ];
    output::table(&columns, &state.replicas)
}

fn as_json(topic: &str, state: &v1::PartitionState, why: bool) -> Value {
    let description = description_of(state);
    let replicas: Vec<Value> = state
        .replicas
        .iter()
        .map(|replica| {
            json!({
                "node_id": replica.node_id,
                "state": state_name(replica.state()),
                "directory_id": replica.directory_id,
                "in_sync": replica.in_sync,
                "since": replica.since.as_ref().map(events::as_json),
            })
        })
        .collect();
    let losses: Vec<Value> = state
        .losses
        .iter()
        .map(|loss| json!({"leader_epoch": loss.leader_epoch, "from": loss.from, "to": loss.to}))
        .collect();

    let mut object = json!({
        "topic": topic,
        "partition": description.partition,
        "leader": description.leader,
        "leader_epoch": description.leader_epoch,
        "partition_epoch": description.partition_epoch,
        "isr": description.isr,
        "elr": description.elr,
        "high_watermark": description.high_watermark,
        "effective_min_isr": state.effective_min_isr,
        "last_known_leader": state.last_known_leader,
        "unclean_epoch": state.unclean_epoch,
        "fsync_established": state.fsync_established,
        "losses": losses,
        "adding": state.adding,
        "removing": state.removing,
        "replicas": replicas,
    });

    if why {
        let events = state.history.iter().map(events::as_json);
        object["history"] = events.collect();
    }
    object
}
