//! `quorate cluster`: dispatches the subcommands, and implements those for brokers, the metadata quorum and log
//! levels.

pub(crate) mod args;
mod backup;
mod balance;
pub(crate) mod events;
mod incidents;
mod protection;
mod status;
mod upgrade;
mod upload;
mod voters;

use quorate_client::{Client, ClientError, Detail};
use quorate_config::SettingDefinition;
use quorate_proto::v1;
use quorate_types::NodeId;
use serde_json::{Value, json};

use crate::client::{client, client_failure};
use crate::commands::broker::status::{
    address, kafka_addresses, mark_name, state_and_mark, state_name,
};
use crate::commands::cluster::args::ClusterCommand;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::logging::DEFAULT_LEVELS;
use crate::output::{self, Column};

pub(crate) async fn run(global: &Global, command: ClusterCommand) -> Outcome {
    let client = client(global)?;
    match command {
        ClusterCommand::Status { protection } => {
            let cluster = describe(&client).await?;
            let protection = if protection {
                Some(protection::describe(&client).await?)
            } else {
                None
            };
            status::run(global, &cluster, protection.as_ref())
        }
        ClusterCommand::Brokers => print_brokers(global, &describe(&client).await?),
        ClusterCommand::Quorum => print_quorum(global, &describe(&client).await?),
        ClusterCommand::Voters { nodes } => voters::run(global, &client, &nodes).await,
        ClusterCommand::Balance => balance::run(global, &client).await,
        ClusterCommand::Set {
            settings,
            unset,
            yes,
        } => balance::set(global, &client, settings, unset, yes).await,
        ClusterCommand::Backup { file } => backup::run(global, &client, &file).await,
        ClusterCommand::Upload { timeout } => upload::run(global, &client, timeout).await,
        ClusterCommand::Events { all: true, follow } => events::run(global, follow).await,
        ClusterCommand::Events { follow, .. } => incidents::run(global, &client, follow).await,
        ClusterCommand::Upgrade { action } => upgrade::run(global, &client, action).await,
        ClusterCommand::LogLevel { node, level } => log_level(global, &client, node, level).await,
    }
}

pub(crate) async fn describe(client: &Client) -> Result<v1::DescribeClusterResponse, Failure> {
    let response = client.describe_state(Detail::Full).await;
    response.map_err(|error| client_failure("cannot describe the cluster", &error))
}

async fn log_level(
    global: &Global,
    client: &Client,
    node: Option<NodeId>,
    level: Option<String>,
) -> Outcome {
    const UNCHANGED: &str = "the log levels were not changed";
    if let Some(levels) = level.as_deref().filter(|text| *text != DEFAULT_LEVELS) {
        let key = SettingDefinition::find("log-level").expect("it is a setting");
        key.check(levels).map_err(|reason| {
            Failure::usage(UNCHANGED, format!("{levels:?}: {reason}")).hint(
                "use one level for all modules (info), levels per module \
                 (info,quorate_broker=debug), or `default` to restore the levels that the node \
                 started with",
            )
        })?;
    }

    let is_change = level.is_some();
    let response = client.log_level(node, level).await.map_err(|error| {
        let what = match &error {
            _ if !is_change => "cannot show the log levels",
            ClientError::Refused(info) if !info.code.is_retriable() => UNCHANGED,
            _ => "the log levels may not have been changed",
        };
        client_failure(what, &error)
    })?;

    if is_change && node.is_none() {
        output::notice(format!(
            "only node {} was changed; use --node to change another node",
            response.node_id
        ));
    }
    match global.output {
        OutputFormat::Json => output::json(&json!({
            "node_id": response.node_id,
            "level": response.level,
        })),
        OutputFormat::Text => {
            output::line(format!("node {}: {}", response.node_id, response.level))
        }
    }
}

pub(crate) fn print_brokers(global: &Global, cluster: &v1::DescribeClusterResponse) -> Outcome {
    if global.output == OutputFormat::Json {
        let rows: Vec<Value> = cluster
            .brokers
            .iter()
            .map(|broker| {
                json!({
                    "node_id": broker.node_id,
                    "state": state_name(broker.state()),
                    "mark": mark_name(broker.mark()),
                    "endpoint": address(broker.endpoint.as_ref()),
                    "internal_endpoint": address(broker.internal_endpoint.as_ref()),
                    "kafka_endpoints": kafka_addresses(broker),
                    "rack": broker.rack,
                    "broker_epoch": broker.broker_epoch,
                    "leaders": broker.leaders,
                    "replicas": broker.replicas,
                    "out_of_sync": broker.out_of_sync,
                    "min_feature_level": broker.min_feature_level,
                    "max_feature_level": broker.max_feature_level,
                })
            })
            .collect();
        return output::json(&rows);
    }

    let columns: [Column<v1::BrokerDescription>; 9] = [
        Column::number("NODE", |broker| broker.node_id.to_string()),
        Column::words("STATE", state_and_mark),
        Column::words("CLIENT ADDRESS", |broker| address(broker.endpoint.as_ref())),
        Column::words("KAFKA ADDRESS", |broker| {
            output::list(kafka_addresses(broker).into_values())
        }),
        Column::words("INTERNAL ADDRESS", |broker| {
            address(broker.internal_endpoint.as_ref())
        }),
        Column::words("RACK", |broker| output::or_dash(broker.rack.as_ref())),
        Column::number("LEADERS", |broker| broker.leaders.to_string()),
        Column::number("REPLICAS", |broker| broker.replicas.to_string()),
        Column::number("OUT OF SYNC", |broker| broker.out_of_sync.to_string()),
    ];
    output::line(output::table(&columns, &cluster.brokers))
}

/// A member of the metadata quorum, as a row of its table.
struct QuorumRow {
    role: &'static str,
    member: v1::QuorumMember,
    is_leader: bool,
}

fn print_quorum(global: &Global, cluster: &v1::DescribeClusterResponse) -> Outcome {
    let quorum = cluster.quorum.clone().unwrap_or_default();
    let row = |role: &'static str, member: &v1::QuorumMember| QuorumRow {
        role,
        member: member.clone(),
        is_leader: quorum.leader == Some(member.node_id),
    };
    let voters = quorum.voters.iter().map(|voter| row("voter", voter));
    let observers = quorum
        .observers
        .iter()
        .map(|observer| row("observer", observer));
    let rows: Vec<QuorumRow> = voters.chain(observers).collect();

    if global.output == OutputFormat::Json {
        let members: Vec<Value> = rows
            .iter()
            .map(
                |QuorumRow {
                     role,
                     member,
                     is_leader,
                 }| {
                    json!({
                        "node_id": member.node_id,
                        "role": role,
                        "leader": is_leader,
                        "directory_id": member.directory_id,
                        "address": member.address,
                        "matched_index": member.matched_index,
                    })
                },
            )
            .collect();
        return output::json(&json!({
            "term": quorum.term,
            "leader": quorum.leader,
            "members": members,
            "last_log_index": quorum.last_log_index,
            "snapshot_index": quorum.snapshot_index,
            "purged_index": quorum.purged_index,
            "outage": quorum.outage,
        }));
    }

    let node = cluster.node_id;
    let leadership = match quorum.leader {
        Some(leader) => format!("leader {leader}, as seen by node {node}"),
        // The other nodes may still have a quorum, if this one is cut off or its certificate is rejected.
        None if cluster.outage.is_some() => format!("node {node} cannot see a quorum"),
        None => format!("no leader, as seen by node {node}"),
    };
    output::line(format!(
        "term {}, {leadership}\n\
         metadata log: last entry {}, snapshot up to {}, purged up to {}",
        quorum.term, quorum.last_log_index, quorum.snapshot_index, quorum.purged_index
    ))?;
    if let Some(outage) = &quorum.outage {
        output::line(outage)?;
    }

    let columns: [Column<QuorumRow>; 4] = [
        Column::number("NODE", |row| row.member.node_id.to_string()),
        Column::words("ROLE", |row| {
            if row.is_leader { "leader" } else { row.role }.to_owned()
        }),
        Column::words("ADDRESS", |row| row.member.address.clone()),
        Column::number("MATCHED", |row| output::or_dash(row.member.matched_index)),
    ];
    output::line(output::table(&columns, &rows))
}
