//! `quorate cluster voters`: shows or changes the nodes that vote in the metadata quorum (OPS-21, OPS-23).

use std::collections::BTreeMap;

use quorate_client::{Client, ClientError};
use quorate_proto::v1;
use quorate_types::NodeId;
use serde_json::json;

use crate::client::client_failure;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output;

/// Makes `nodes` the voters, unless the list is empty, and prints the voters.
pub(crate) async fn run(global: &Global, client: &Client, nodes: &[NodeId]) -> Outcome {
    let quorum = if nodes.is_empty() {
        describe(client).await?
    } else {
        client.set_voters(nodes).await.map_err(|error| {
            let what = match &error {
                ClientError::Refused(info) if !info.code.is_retriable() => {
                    "the voters were not changed"
                }
                _ => "the voters may not have been changed",
            };
            client_failure(what, &error)
        })?
    };
    print(global, &quorum)
}

async fn describe(client: &Client) -> Result<v1::QuorumDescription, Failure> {
    const WHAT: &str = "cannot show the voters";
    let response = client.describe_nodes().await;
    let cluster = response.map_err(|error| client_failure(WHAT, &error))?;

    match cluster.quorum {
        None => Err(Failure::new(
            WHAT,
            "this needs the Describe permission on the cluster",
        )),
        Some(quorum) if quorum.voters.is_empty() => Err(Failure::new(
            WHAT,
            format!("node {} has not joined a cluster yet", cluster.node_id),
        )),
        Some(quorum) => Ok(quorum),
    }
}

fn print(global: &Global, quorum: &v1::QuorumDescription) -> Outcome {
    // A node whose disk is being replaced is a member twice.
    let voters: BTreeMap<u32, &str> = quorum
        .voters
        .iter()
        .map(|voter| (voter.node_id, voter.address.as_str()))
        .collect();
    let entries: Vec<String> = voters
        .iter()
        .map(|(node, address)| format!("{node}@{address}"))
        .collect();
    let controllers = entries.join(",");
    let tolerated_failures = voters.len().saturating_sub(1) / 2;

    if global.output == OutputFormat::Json {
        return output::json(&json!({
            "voters": voters.keys().collect::<Vec<_>>(),
            "tolerated_failures": tolerated_failures,
            "controllers": controllers,
            "controller_list_warning": quorum.controller_list_warning,
            "rack_warning": quorum.rack_warning,
        }));
    }

    let ids: Vec<String> = voters.keys().map(ToString::to_string).collect();
    output::line(format!(
        "voters {}, of which {tolerated_failures} may fail\n\
         start nodes with --controllers {controllers}",
        ids.join(",")
    ))?;
    if let Some(warning) = &quorum.controller_list_warning {
        output::notice(warning);
    }
    if let Some(warning) = &quorum.rack_warning {
        output::notice(format!("warning: {warning}"));
    }
    Ok(())
}
