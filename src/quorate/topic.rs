//! `quorate topic`: creates, lists, describes, alters and deletes topics.

use std::time::Duration;

use futures::future::join;
use quorate_proto::v1;
use quorate_types::words::duration;
use quorate_types::{ByteSize, Offset, PartitionId, Timestamp};
use serde_json::{Value, json};

use crate::client::{client, client_failure, notice_outage};
use crate::confirm::{confirm, records_of};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::latest::Latest;
use crate::output::{self, Column};
use crate::topic_args::{AlterArgs, CreateArgs, DeleteRecordsArgs, TopicCommand};

pub(crate) fn hex(id: &[u8]) -> String {
    id.iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(crate) async fn run(global: &Global, command: TopicCommand) -> Outcome {
    match command {
        TopicCommand::Create(args) => create(global, args).await,
        TopicCommand::List => list(global).await,
        TopicCommand::Describe { name, all, .. } => {
            let client = client(global)?;
            let answer = client.describe_topic(&name).await;
            let what = format!("cannot describe topic {name}");
            let topic = answer.map_err(|error| client_failure(what, &error))?;
            if topic.partitions.iter().any(|part| part.leader.is_none()) {
                notice_outage(&client).await;
            }
            match global.output {
                OutputFormat::Json => output::json(&as_json(&topic)),
                OutputFormat::Text => print_description(&topic, all),
            }
        }
        TopicCommand::Alter(args) => alter(global, args).await,
        TopicCommand::AddPartitions {
            name, partitions, ..
        } => {
            let added = client(global)?.add_partitions(&name, partitions).await;
            let what = format!("no partitions were added to topic {name}");
            let topic = added.map_err(|error| client_failure(what, &error))?;
            match global.output {
                OutputFormat::Json => output::json(&as_json(&topic)),
                OutputFormat::Text => {
                    let count = topic.partitions.len();
                    output::line(format!("topic {name} has {count} partitions"))
                }
            }
        }
        TopicCommand::DeleteRecords(args) => delete_records(global, args).await,
        TopicCommand::Delete { name, yes, .. } => {
            let client = client(global)?;
            let records = records_of(&client, &name).await;
            confirm(&format!("Delete topic {name} with {records}?"), yes)?;
            let deleted = client.delete_topic(&name).await;
            let what = format!("topic {name} was not deleted");
            deleted.map_err(|error| client_failure(what, &error))?;
            match global.output {
                OutputFormat::Json => output::json(&json!({ "name": name, "deleted": true })),
                OutputFormat::Text => output::line(format!("deleted topic {name}")),
            }
        }
    }
}

async fn create(global: &Global, args: CreateArgs) -> Outcome {
    let name = args.name;
    let replicas = args.replication_factor.unwrap_or(0);
    let config = args.config.into_iter().collect();
    let created = client(global)?
        .create_topic(&name, args.partitions, replicas, config)
        .await
        .map_err(|error| client_failure(format!("topic {name} was not created"), &error))?;
    if global.output == OutputFormat::Json {
        return output::json(&as_json(&created));
    }
    let count = created.partitions.len() as u64;
    let replicas = created.partitions.first().map_or(0, |p| p.replicas.len());
    output::line(format!(
        "created topic {name}: {}, {}{}",
        output::counted(count, "partition", "partitions"),
        output::counted(replicas as u64, "replica", "replicas"),
        if count == 1 { "" } else { " each" },
    ))
}

async fn delete_records(global: &Global, args: DeleteRecordsArgs) -> Outcome {
    let client = client(global)?;
    let name = &args.name;
    let which = match args.before {
        Some(before) => format!("the records before offset {before}"),
        None if args.partition.is_empty() => records_of(&client, name).await,
        None => "all records in the selected partitions".to_owned(),
    };
    confirm(&format!("Delete {which} from topic {name}?"), args.yes)?;
    let mut numbers = args.partition;
    if numbers.is_empty() {
        let what = format!("cannot describe topic {name}");
        let answer = client.describe_topic(name).await;
        let topic = answer.map_err(|error| client_failure(what, &error))?;
        numbers = (0..).take(topic.partitions.len()).collect();
    }
    let mut starts = Vec::with_capacity(numbers.len());
    for number in numbers {
        let before = args.before.map(Offset::new);
        let deleted = client.delete_records(name, PartitionId::new(number), before);
        let what = format!("no records of {name}-{number} were deleted");
        let start = deleted
            .await
            .map_err(|error| client_failure(what, &error))?;
        starts.push((number, start));
    }
    if global.output == OutputFormat::Json {
        let row = |(number, start): &(u32, i64)| json!({ "partition": number, "log_start": start });
        return output::json(&starts.iter().map(row).collect::<Vec<Value>>());
    }
    let columns: [Column<(u32, i64)>; 2] = [
        Column::number("PARTITION", |(number, _)| number.to_string()),
        Column::number("LOG START", |(_, start)| start.to_string()),
    ];
    output::line(output::table(&columns, &starts))
}

async fn list(global: &Global) -> Outcome {
    let client = client(global)?;
    let (answer, latest) = join(client.list_topics(), Latest::read(&client)).await;
    let topics = answer.map_err(|error| client_failure("cannot list topics", &error))?;
    if global.output == OutputFormat::Json {
        let row = |topic: &v1::TopicSummary| {
            json!({
                "name": topic.name,
                "topic_id": hex(&topic.topic_id),
                "partitions": topic.partitions,
                "replication_factor": topic.replication_factor,
                "size": latest.size(&topic.name),
                "records_per_second": latest.writes(&topic.name),
                "lag": latest.topic_lag(&topic.name),
            })
        };
        return output::json(&topics.iter().map(row).collect::<Vec<Value>>());
    }
    notice_outage(&client).await;
    let rows = topics.into_iter().map(|topic| {
        let name = &topic.name;
        let figures = [
            output::or_dash(latest.size(name).map(ByteSize)),
            output::or_dash(latest.writes(name)),
            output::or_dash(latest.topic_lag(name)),
        ];
        (topic, figures)
    });
    let columns: [Column<(v1::TopicSummary, [String; 3])>; 6] = [
        Column::name("TOPIC", |row| row.0.name.clone()),
        Column::number("PARTITIONS", |row| row.0.partitions.to_string()),
        Column::number("REPLICAS", |row| row.0.replication_factor.to_string()),
        Column::number("SIZE", |row| row.1[0].clone()),
        Column::number("RECORDS/S", |row| row.1[1].clone()),
        Column::number("LAG", |row| row.1[2].clone()),
    ];
    output::line(output::table(&columns, &rows.collect::<Vec<_>>()))
}

async fn alter(global: &Global, args: AlterArgs) -> Outcome {
    let name = args.name;
    let what = format!("topic {name} was not altered");
    if let Some(factor) = args.replication_factor {
        return crate::reassign::set_factor(global, name, factor, args.options).await;
    }
    if args.options.wait || args.options.dry_run {
        return Err(Failure::usage(
            what,
            "--wait and --dry-run require --replication-factor",
        ));
    }
    if args.config.is_empty() && args.unset.is_empty() {
        let failure = Failure::usage(what, "no change was specified");
        return Err(failure.hint("add --config KEY=VALUE, --unset KEY or --replication-factor N"));
    }
    let altered = client(global)?
        .alter_topic(&name, args.config.into_iter().collect(), args.unset)
        .await
        .map_err(|error| client_failure(what, &error))?;
    match global.output {
        OutputFormat::Json => output::json(&as_json(&altered)),
        OutputFormat::Text => {
            output::line(format!("altered topic {name}"))?;
            print_settings(&altered, false)
        }
    }
}

/// Prints the settings that were changed, or all in force.
fn print_settings(topic: &v1::TopicDescription, all: bool) -> Outcome {
    // A caller without the right gets one setting at most.
    if topic.settings.len() <= 1 {
        return output::line(
            "the settings are hidden, because viewing them requires the --describe-configs \
             permission on the topic",
        );
    }
    let chosen = topic
        .settings
        .iter()
        .filter(|setting| all || setting.is_set);
    let shown: Vec<v1::TopicSetting> = chosen.cloned().collect();
    if shown.is_empty() {
        return output::line(
            "all settings have their default values; use `quorate topic describe --all` to show \
             them",
        );
    }
    let source = |setting: &v1::TopicSetting| {
        if setting.has_no_effect {
            "topic (has no effect)".to_owned()
        } else if setting.is_set {
            "topic".to_owned()
        } else {
            "default".to_owned()
        }
    };
    let columns: [Column<v1::TopicSetting>; 3] = [
        Column::words("SETTING", |setting| setting.name.clone()),
        Column::words("VALUE", |setting| setting.value.clone()),
        Column::words("SOURCE", source),
    ];
    output::line(output::table(&columns, &shown))
}

/// The time between two times in milliseconds, in two units: `2 h 5 min`.
fn between(from: i64, to: i64) -> String {
    let millis = u64::try_from(to.saturating_sub(from)).unwrap_or_default();
    duration(Duration::from_millis(millis))
}

/// The partitions of a topic, in at most 100 columns.
fn partition_table(partitions: &[v1::PartitionDescription]) -> String {
    let columns: [Column<v1::PartitionDescription>; 9] = [
        Column::number("PARTITION", |p| p.partition.to_string()),
        Column::number("LEADER", |p| output::or_dash(p.leader)),
        Column::number("EPOCH", |p| p.leader_epoch.to_string()),
        Column::words("REPLICAS", |p| output::list(&p.replicas)),
        Column::words("ISR", |p| output::list(&p.isr)),
        Column::number("HIGH WATERMARK", |p| output::or_dash(p.high_watermark)),
        Column::number("SIZE", |p| {
            output::or_dash(p.log.map(|log| ByteSize(log.size)))
        }),
        Column::words("OLDEST", |p| {
            let oldest = p.log.and_then(|log| log.oldest_ms);
            output::or_dash(oldest.map(|at| between(at, Timestamp::now().millis())))
        }),
        Column::words("EXPIRES IN", |p| {
            let next = p.log.and_then(|log| log.next_expiry_ms);
            output::or_dash(next.map(|at| between(Timestamp::now().millis(), at)))
        }),
    ];
    output::table(&columns, partitions)
}

fn print_description(topic: &v1::TopicDescription, all: bool) -> Outcome {
    output::line(format!("topic {}, id {}", topic.name, hex(&topic.topic_id)))?;
    output::line(partition_table(&topic.partitions))?;
    output::line("")?;
    print_settings(topic, all)
}

fn as_json(topic: &v1::TopicDescription) -> Value {
    let partitions: Vec<Value> = topic
        .partitions
        .iter()
        .map(|p| {
            json!({
                "partition": p.partition,
                "leader": p.leader,
                "leader_epoch": p.leader_epoch,
                "partition_epoch": p.partition_epoch,
                "replicas": p.replicas,
                "isr": p.isr,
                "elr": p.elr,
                "high_watermark": p.high_watermark,
                "log": p.log.map(|log| json!({
                    "log_start": log.log_start_offset,
                    "size": log.size,
                    "oldest_ms": log.oldest_ms,
                    "next_expiry_ms": log.next_expiry_ms,
                })),
            })
        })
        .collect();
    json!({
        "name": topic.name,
        "topic_id": hex(&topic.topic_id),
        "partitions": partitions,
        "config": topic.config,
        "settings": topic.settings.iter().map(|setting| {
            json!({
                "name": setting.name,
                "value": setting.value,
                "is_set": setting.is_set,
                "has_no_effect": setting.has_no_effect,
            })
        }).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_of_three_large_partitions_fits_100_columns() {
        let day = 86_400_000;
        let now = Timestamp::now().millis();
        let partition = v1::PartitionDescription {
            partition: 9_999,
            leader: Some(101),
            leader_epoch: 12_345,
            replicas: vec![101, 102, 103],
            isr: vec![101, 102, 103],
            high_watermark: Some(999_999_999_999),
            log: Some(v1::PartitionLog {
                size: 999_900_000_000,
                oldest_ms: Some(now - 364 * day - day / 2),
                next_expiry_ms: Some(now + 364 * day + day / 2),
                ..v1::PartitionLog::default()
            }),
            ..v1::PartitionDescription::default()
        };
        let shown = partition_table(&[partition]);
        assert!(shown.contains("1.00 TB  364 d 12 h"), "{shown}");
        assert!(shown.lines().all(|line| line.len() <= 100), "{shown}");
    }
}
