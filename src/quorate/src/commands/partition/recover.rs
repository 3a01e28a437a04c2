//! `quorate partition recover`: elects the best running replica of an offline partition (OPS-34).

use quorate_proto::v1;
use serde_json::{Value, json};

use crate::client::{client, client_failure};
use crate::commands::partition::args::RecoverPartitionArgs;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, Column};

/// Returns the topic and the partition number that the arguments name.
fn partition_of(args: &RecoverPartitionArgs) -> Option<(&str, i32)> {
    if let Some(number) = args.partition {
        return Some((&args.name, number));
    }
    let (topic, number) = args.name.rsplit_once('-')?;
    Some((topic, number.parse().ok()?))
}

pub(crate) async fn run(global: &Global, args: RecoverPartitionArgs) -> Outcome {
    let Some((topic, partition)) = partition_of(&args) else {
        let what = format!("cannot recover {}", args.name);
        let failure = Failure::usage(what, "the number of the partition is missing");
        return Err(failure.hint(format!("name a partition, such as {}-0", args.name)));
    };

    let name = format!("{topic}-{partition}");
    let request = v1::RecoverPartitionRequest {
        topic: topic.to_owned(),
        partition,
        accept_loss: args.accept_loss,
    };
    let result = client(global)?.recover_partition(&request).await;
    let response =
        result.map_err(|error| client_failure(format!("cannot recover {name}"), &error))?;

    if global.output == OutputFormat::Json {
        let replica = |replica: &v1::ReplicaEnd| {
            json!({
                "node_id": replica.node_id,
                "log_end_offset": replica.log_end_offset,
                "last_epoch": replica.last_epoch,
            })
        };
        return output::json(&json!({
            "topic": topic,
            "partition": partition,
            "replicas": response.replicas.iter().map(replica).collect::<Vec<Value>>(),
            "leader": response.leader,
            "elected": args.accept_loss,
        }));
    }

    let columns: [Column<v1::ReplicaEnd>; 3] = [
        Column::number("NODE", |replica| replica.node_id.to_string()),
        Column::number("LAST EPOCH", |replica| output::or_dash(replica.last_epoch)),
        Column::number("LOG END", |replica| match replica.log_end_offset {
            Some(offset) => offset.to_string(),
            None => "unavailable".to_owned(),
        }),
    ];
    output::line(output::table(&columns, &response.replicas))?;
    output::line(match response.leader {
        Some(node) if args.accept_loss => format!("node {node} now leads {name}"),
        Some(node) => format!(
            "Nothing was changed. With --accept-loss, node {node} becomes the leader of {name}, and the records \
             that only the unavailable replicas have are lost."
        ),
        None => format!("No replica of {name} is available, so none can be elected."),
    })
}
