//! `quorate partition describe`: the state of a topic's partitions, as tables or JSON.

use quorate_proto::v1;
use quorate_types::PartitionId;
use serde_json::{Value, json};

use crate::broker_status::state_name;
use crate::client::{client, client_failure, notice_outage};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, Column};
use crate::partition_args::PartitionCommand;
use crate::partition_why::{common, explain};
use crate::{cluster_events, moves, reassign};

pub(crate) async fn run(global: &Global, command: PartitionCommand) -> Outcome {
    match command {
        PartitionCommand::Describe {
            topic,
            partition,
            why,
        } => describe(global, topic, partition, why).await,
        PartitionCommand::Reassign(args) => reassign::run(global, args).await,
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
    let answer = client
        .describe_partitions(&topic, partition.map(PartitionId::new), why)
        .await
        .map_err(|error| client_failure(what, &error))?;
    if answer.controller.is_none() {
        notice_outage(&client).await;
    }
    let states = answer.partitions;
    match global.output {
        OutputFormat::Json => {
            let rows: Vec<Value> = states
                .iter()
                .map(|state| as_json(&topic, state, why))
                .collect();
            output::json(&rows)
        }
        OutputFormat::Text if why => {
            for (number, state) in states.iter().enumerate() {
                if number > 0 {
                    output::line("")?;
                }
                output::line(explain(state))?;
            }
            Ok(())
        }
        OutputFormat::Text => {
            output::line(partition_table(&states))?;
            match &states[..] {
                [only] if partition.is_some() => {
                    output::line("")?;
                    output::line(replica_table(only))
                }
                _ => Ok(()),
            }
        }
    }
}

pub(crate) fn partition_table(states: &[v1::PartitionState]) -> String {
    let columns: [Column<v1::PartitionState>; 9] = [
        Column::number("PARTITION", |s| common(s).partition.to_string()),
        Column::number("LEADER", |s| output::or_dash(common(s).leader)),
        Column::number("EPOCH", |s| common(s).leader_epoch.to_string()),
        Column::words("REPLICAS", |s| output::list(common(s).replicas)),
        Column::words("ISR", |s| output::list(common(s).isr)),
        Column::number("MIN ISR", |s| s.effective_min_isr.to_string()),
        Column::words("ELR", |s| output::list(common(s).elr)),
        Column::number("LAST LEADER", |s| output::or_dash(s.last_known_leader)),
        Column::number("HIGH WATERMARK", |s| {
            output::or_dash(common(s).high_watermark)
        }),
    ];
    output::table(&columns, states)
}

fn replica_table(state: &v1::PartitionState) -> String {
    let columns: [Column<v1::ReplicaState>; 4] = [
        Column::number("NODE", |r| r.node_id.to_string()),
        Column::words("STATE", |r| state_name(r.state()).to_owned()),
        Column::words("IN SYNC", |r| {
            if r.in_sync { "yes" } else { "no" }.to_owned()
        }),
        Column::words("DIRECTORY", |r| r.directory_id.clone()),
    ];
    output::table(&columns, &state.replicas)
}

fn as_json(topic: &str, state: &v1::PartitionState, why: bool) -> Value {
    let shared = common(state);
    let replicas: Vec<Value> = state
        .replicas
        .iter()
        .map(|replica| {
            json!({
                "node_id": replica.node_id,
                "state": state_name(replica.state()),
                "directory_id": replica.directory_id,
                "in_sync": replica.in_sync,
                "since": replica.since.as_ref().map(cluster_events::as_json),
            })
        })
        .collect();
    let losses: Vec<Value> = state
        .losses
        .iter()
        .map(|loss| json!({"leader_epoch": loss.leader_epoch, "from": loss.from, "to": loss.to}))
        .collect();
    let mut described = json!({
        "topic": topic,
        "partition": shared.partition,
        "leader": shared.leader,
        "leader_epoch": shared.leader_epoch,
        "partition_epoch": shared.partition_epoch,
        "isr": shared.isr,
        "elr": shared.elr,
        "high_watermark": shared.high_watermark,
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
        let events = state.history.iter().map(cluster_events::as_json);
        described["history"] = events.collect();
    }
    described
}
