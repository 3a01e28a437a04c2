//! `quorate topic delete`, `quorate topic restore` and `quorate topic list --deleted` (TS-24).

use std::time::Duration;

use quorate_client::ClientError;
use quorate_gateway::NamePattern;
use quorate_proto::v1;
use quorate_types::words::duration;
use quorate_types::{ByteSize, ErrorCode, Timestamp};
use serde_json::{Value, json};

use crate::client::{client, client_failure};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::confirm::{confirm, records_of};
use crate::output::{self, Column};

fn remaining(topic: &v1::DeletedTopic) -> String {
    duration(Duration::from_millis(topic.remaining_ms))
}

fn age(topic: &v1::DeletedTopic) -> String {
    let millis = Timestamp::now()
        .millis()
        .saturating_sub(topic.deleted_at_ms);
    format!(
        "{} ago",
        duration(Duration::from_millis(millis.try_into().unwrap_or(0)))
    )
}

pub(super) async fn delete(global: &Global, name: &str, yes: bool) -> Outcome {
    let client = client(global)?;
    let records = records_of(&client, name).await;
    confirm(&format!("Delete topic {name} with {records}?"), yes)?;

    let response = client.delete_topic(name).await;
    let what = format!("topic {name} was not deleted");
    let restorable = response.map_err(|error| client_failure(what, &error))?;

    if global.output == OutputFormat::Json {
        let mut result = json!({ "name": name, "deleted": true });
        if let Some(topic) = restorable {
            result["restorable_for_ms"] = topic.remaining_ms.into();
        }
        return output::json(&result);
    }
    output::line(match restorable {
        Some(topic) => format!(
            "deleted topic {name}; for {}, `quorate topic restore {name}` can bring back the {} in the object store, \
             but no record that was not uploaded yet",
            remaining(&topic),
            ByteSize(topic.size)
        ),
        None => format!("deleted topic {name}"),
    })
}

pub(super) async fn restore(
    global: &Global,
    name: &str,
    new_name: Option<&str>,
) -> Result<v1::TopicDescription, Failure> {
    let response = client(global)?.restore_topic(name, new_name).await;
    let what = format!("topic {name} was not restored");
    response.map_err(|error| match &error {
        ClientError::Refused(info) if info.code == ErrorCode::UnknownTopicOrPartition => {
            Failure::new(what, &error)
                .hint("`quorate topic list --deleted` shows the topics that can be restored")
        }
        ClientError::Refused(info) if info.code == ErrorCode::TopicAlreadyExists => {
            Failure::new(what, &error).hint("choose a name with --as")
        }
        _ => client_failure(what, &error),
    })
}

pub(super) async fn list(global: &Global, pattern: &NamePattern) -> Outcome {
    let response = client(global)?.list_deleted_topics().await;
    let mut topics =
        response.map_err(|error| client_failure("cannot list deleted topics", &error))?;
    topics.retain(|topic| pattern.is_match(&topic.name));

    if global.output == OutputFormat::Json {
        let row = |topic: &v1::DeletedTopic| {
            json!({
                "name": topic.name,
                "partitions": topic.partitions,
                "size": topic.size,
                "deleted_at_ms": topic.deleted_at_ms,
                "restorable_for_ms": topic.remaining_ms,
            })
        };
        return output::json(&topics.iter().map(row).collect::<Vec<Value>>());
    }

    let columns: [Column<v1::DeletedTopic>; 5] = [
        Column::name("TOPIC", |topic| topic.name.clone()),
        Column::number("PARTITIONS", |topic| topic.partitions.to_string()),
        Column::number("SIZE", |topic| ByteSize(topic.size).to_string()),
        Column::number("DELETED", age),
        Column::number("RESTORABLE FOR", remaining),
    ];
    output::line(output::table(&columns, &topics))
}
