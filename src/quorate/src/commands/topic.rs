//! `quorate topic`: creates, lists, describes, alters, deletes and restores topics.

pub(crate) mod args;
mod deleted;
pub(crate) mod settings;

use std::time::Duration;

use futures::future::join;
use quorate_config::TopicSettings;
use quorate_gateway::NamePattern;
use quorate_proto::v1;
use quorate_types::words::duration;
use quorate_types::{ByteSize, ErrorCode, Offset, PartitionId, Timestamp};
use serde_json::{Value, json};

use crate::client::{client, client_failure, notice_outage};
use crate::commands::latest::Latest;
use crate::commands::reading::refuse_duplicates;
use crate::commands::topic::args::{AlterArgs, CreateArgs, DeleteRecordsArgs, TopicCommand};
use crate::commands::topic::settings::{SettingsChange, settings_table, source};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::confirm::{confirm, records_of};
use crate::output::{self, Column};
use crate::parse::{PATTERN_HINT, topic_pattern};

pub(crate) fn hex(id: &[u8]) -> String {
    id.iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(crate) async fn run(global: &Global, command: TopicCommand) -> Outcome {
    match command {
        TopicCommand::Create(args) => create(global, args).await,
        TopicCommand::List { pattern, deleted } => {
            let pattern = topic_pattern(pattern.as_deref().unwrap_or(".*"))?;
            if deleted {
                deleted::list(global, &pattern).await
            } else {
                list(global, &pattern).await
            }
        }
        TopicCommand::Describe { name, all, .. } => {
            let client = client(global)?;
            let response = client.describe_topic(&name).await;
            let what = format!("cannot describe topic {name}");
            let topic = response.map_err(|error| client_failure(what, &error))?;
            if topic
                .partitions
                .iter()
                .any(|partition| partition.leader.is_none())
            {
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
            let response = client(global)?.add_partitions(&name, partitions).await;
            let what = format!("no partitions were added to topic {name}");
            let topic = response.map_err(|error| client_failure(what, &error))?;
            match global.output {
                OutputFormat::Json => output::json(&as_json(&topic)),
                OutputFormat::Text => {
                    let count = topic.partitions.len();
                    output::line(format!("topic {name} has {count} partitions"))
                }
            }
        }
        TopicCommand::DeleteRecords(args) => delete_records(global, args).await,
        TopicCommand::Delete { name, yes, .. } => deleted::delete(global, &name, yes).await,
        TopicCommand::Restore { name, new_name, .. } => {
            let topic = deleted::restore(global, &name, new_name.as_deref()).await?;
            match global.output {
                OutputFormat::Json => output::json(&as_json(&topic)),
                OutputFormat::Text => {
                    let count = topic.partitions.len() as u64;
                    let partitions = output::counted(count, "partition", "partitions");
                    output::line(format!("restored topic {}: {partitions}", topic.name))
                }
            }
        }
    }
}

/// Creates the topics one by one, and stops at the first that fails.
async fn create(global: &Global, args: CreateArgs) -> Outcome {
    refuse_duplicates("no topic was created", "topic", &args.names)?;
    if let [name, number] = &args.names[..]
        && name.parse::<u32>().is_err()
        && number.parse::<u32>().is_ok()
    {
        let why = format!("{number} would be the name of a second topic");
        let hint = format!(
            "for {number} partitions, run `quorate topic create {name} --partitions {number}`"
        );
        return Err(Failure::usage("no topic was created", why).hint(hint));
    }
    let client = client(global)?;
    let replicas = args.replication_factor.unwrap_or(0);

    let mut objects = Vec::new();
    for (index, name) in args.names.iter().enumerate() {
        let config = args.config.iter().cloned().collect();
        match client
            .create_topic(name, args.partitions, replicas, config)
            .await
        {
            Ok(topic) => {
                for warning in no_effect_warnings(&topic, &args.config) {
                    output::notice(warning);
                }
                match global.output {
                    OutputFormat::Json => objects.push(as_json(&topic)),
                    OutputFormat::Text => print_creation(&topic)?,
                }
            }
            Err(error)
                if args.if_not_exists && error.code() == Some(ErrorCode::TopicAlreadyExists) =>
            {
                if global.output == OutputFormat::Text {
                    output::line(format!("topic {name} already exists"))?;
                    continue;
                }
                let response = client.describe_topic(name).await;
                let what = format!("cannot describe topic {name}");
                objects.push(as_json(
                    &response.map_err(|error| client_failure(what, &error))?,
                ));
            }
            Err(error) => {
                let what = match &args.names[index + 1..] {
                    [] => format!("topic {name} was not created"),
                    _ => format!("topic {name} and those after it were not created"),
                };
                return Err(client_failure(what, &error));
            }
        }
    }

    match (global.output, &objects[..]) {
        (OutputFormat::Text, _) => Ok(()),
        (OutputFormat::Json, [object]) => output::json(object),
        (OutputFormat::Json, _) => output::json(&objects),
    }
}

fn print_creation(topic: &v1::TopicDescription) -> Outcome {
    let name = &topic.name;
    let count = topic.partitions.len() as u64;
    let replicas = topic
        .partitions
        .first()
        .map_or(0, |partition| partition.replicas.len());
    output::line(format!(
        "created topic {name}: {}, {}{}",
        output::counted(count, "partition", "partitions"),
        output::counted(replicas as u64, "replica", "replicas"),
        if count == 1 { "" } else { " each" },
    ))
}

async fn skip_unreadable_records(
    global: &Global,
    args: &DeleteRecordsArgs,
    offset: u64,
) -> Outcome {
    let name = &args.name;
    let [number] = args.partition[..] else {
        let why = "--unreadable needs exactly one --partition";
        return Err(Failure::usage("no records were skipped", why));
    };
    let client = client(global)?;
    let question =
        format!("Give up the unreadable records at offset {offset} of {name}-{number} for good?");
    confirm(&question, args.yes)?;

    let skip = client.skip_unreadable_records(name, PartitionId::new(number), Offset::new(offset));
    let what = format!("no records of {name}-{number} were skipped");
    let skipped = skip.await.map_err(|error| client_failure(what, &error))?;
    match global.output {
        OutputFormat::Json => output::json(
            &json!({ "partition": number, "skipped_from": skipped.start, "skipped_to": skipped.end }),
        ),
        OutputFormat::Text => output::line(format!(
            "consumers of {name}-{number} now skip offsets {} to {}",
            skipped.start,
            skipped.end - 1
        )),
    }
}

async fn delete_records(global: &Global, args: DeleteRecordsArgs) -> Outcome {
    if let Some(offset) = args.unreadable {
        return skip_unreadable_records(global, &args, offset).await;
    }

    let client = client(global)?;
    let name = &args.name;
    let records = match args.before {
        Some(before) => format!("the records before offset {before}"),
        None if args.partition.is_empty() => records_of(&client, name).await,
        None => "all records in the selected partitions".to_owned(),
    };
    confirm(&format!("Delete {records} from topic {name}?"), args.yes)?;

    let mut numbers = args.partition;
    if numbers.is_empty() {
        let what = format!("cannot describe topic {name}");
        let response = client.describe_topic(name).await;
        let topic = response.map_err(|error| client_failure(what, &error))?;
        numbers = (0..).take(topic.partitions.len()).collect();
    }

    let mut starts = Vec::with_capacity(numbers.len());
    for number in numbers {
        let before = args.before.map(Offset::new);
        let response = client.delete_records(name, PartitionId::new(number), before);
        let what = format!("no records of {name}-{number} were deleted");
        let start = response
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

/// A row of `quorate topic list`.
struct TopicRow {
    topic: v1::TopicSummary,
    size: String,
    records_per_second: String,
    lag: String,
}

async fn list(global: &Global, pattern: &NamePattern) -> Outcome {
    let client = client(global)?;
    let (response, latest) = join(client.list_topics(), Latest::read(&client)).await;
    let mut topics = response.map_err(|error| client_failure("cannot list topics", &error))?;
    let total = topics.len();
    topics.retain(|topic| pattern.is_match(&topic.name));
    if topics.is_empty() && total > 0 {
        output::notice(format!("no topic matches; {PATTERN_HINT}"));
    }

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
    let rows = topics.into_iter().map(|topic| TopicRow {
        size: output::or_dash(latest.size(&topic.name).map(ByteSize)),
        records_per_second: output::or_dash(latest.writes(&topic.name)),
        lag: output::or_dash(latest.topic_lag(&topic.name)),
        topic,
    });
    let columns: [Column<TopicRow>; 6] = [
        Column::name("TOPIC", |row| row.topic.name.clone()),
        Column::number("PARTITIONS", |row| row.topic.partitions.to_string()),
        Column::number("REPLICAS", |row| row.topic.replication_factor.to_string()),
        Column::number("SIZE", |row| row.size.clone()),
        Column::number("RECORDS/S", |row| row.records_per_second.clone()),
        Column::number("LAG", |row| row.lag.clone()),
    ];
    output::line(output::table(&columns, &rows.collect::<Vec<_>>()))
}

async fn alter(global: &Global, args: AlterArgs) -> Outcome {
    let name = args.name;
    let what = format!("topic {name} was not altered");
    if let Some(factor) = args.replication_factor {
        // The change itself explains why a topic cannot be described.
        if factor > 1
            && let Ok(topic) = client(global)?.describe_topic(&name).await
            && topic
                .config
                .get("min.insync.replicas")
                .is_some_and(|value| value == "1")
        {
            output::notice(format!(
                "warning: topic {name} has min.insync.replicas=1, so one replica can still acknowledge a write alone; \
                 when the new replicas are in sync, run `quorate topic alter {name} --unset min.insync.replicas`"
            ));
        }
        return crate::commands::partition::reassign::set_factor(
            global,
            name,
            factor,
            args.options,
        )
        .await;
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

    let client = client(global)?;
    let change = SettingsChange {
        topic: Some(&name),
        set: &args.config,
        unset: &args.unset,
    };
    change.confirm(&client, &what, args.yes).await?;

    let topic = client
        .alter_topic(&name, args.config.iter().cloned().collect(), args.unset)
        .await
        .map_err(|error| client_failure(what, &error))?;
    for warning in no_effect_warnings(&topic, &args.config) {
        output::notice(warning);
    }

    match global.output {
        OutputFormat::Json => output::json(&as_json(&topic)),
        OutputFormat::Text => {
            output::line(format!("altered topic {name}"))?;
            print_settings(&topic, is_customized)
        }
    }
}

/// Returns a warning for each of the `requested` settings that has no effect on the topic.
fn no_effect_warnings(topic: &v1::TopicDescription, requested: &[(String, String)]) -> Vec<String> {
    let inherited = topic
        .settings
        .iter()
        .filter(|setting| is_customized(setting));
    let config = inherited
        .map(|setting| (setting.name.clone(), setting.value.clone()))
        .chain(topic.config.clone())
        .collect();
    // A newer cluster may have settings that this version does not know.
    let Ok(settings) = TopicSettings::parse(&config) else {
        return Vec::new();
    };

    requested
        .iter()
        // Without the DescribeConfigs permission, the settings are hidden and nothing can be concluded.
        .filter(|(name, _)| topic.config.contains_key(name))
        .filter_map(|(name, _)| {
            let reason = settings.why_no_effect(name)?;
            Some(format!(
                "warning: {name} is stored but has no effect: {reason}"
            ))
        })
        .collect()
}

/// Whether a setting is set on the topic or for the cluster.
fn is_customized(setting: &v1::TopicSetting) -> bool {
    setting.source() != v1::SettingSource::Default
}

fn print_settings(
    topic: &v1::TopicDescription,
    is_shown: impl Fn(&v1::TopicSetting) -> bool,
) -> Outcome {
    // A caller without the DescribeConfigs permission receives at most one setting.
    if topic.settings.len() <= 1 {
        return output::line(
            "the settings are hidden, because viewing them requires the --describe-configs \
             permission on the topic",
        );
    }

    let settings = topic.settings.iter().filter(|setting| is_shown(setting));
    let settings: Vec<v1::TopicSetting> = settings.cloned().collect();
    if settings.is_empty() {
        return output::line(
            "all settings have their default values; use `quorate topic describe --all` to show \
             them",
        );
    }

    output::line(settings_table("SETTING", &settings))
}

/// Formats the time between two timestamps in milliseconds, such as `2 h 5 min`.
fn between(from: i64, to: i64) -> String {
    let millis = u64::try_from(to.saturating_sub(from)).unwrap_or_default();
    duration(Duration::from_millis(millis))
}

/// Formats the partitions of a topic as a table that is at most 100 characters wide.
fn partition_table(partitions: &[v1::PartitionDescription]) -> String {
    let columns: [Column<v1::PartitionDescription>; 9] = [
        Column::number("PARTITION", |partition| partition.partition.to_string()),
        Column::number("LEADER", |partition| output::or_dash(partition.leader)),
        Column::number("EPOCH", |partition| partition.leader_epoch.to_string()),
        Column::words("REPLICAS", |partition| output::list(&partition.replicas)),
        Column::words("ISR", |partition| output::list(&partition.isr)),
        Column::number("HIGH WATERMARK", |partition| {
            output::or_dash(partition.high_watermark)
        }),
        Column::number("SIZE", |partition| {
            output::or_dash(partition.log.map(|log| ByteSize(log.size)))
        }),
        Column::words("OLDEST", |partition| {
            let oldest = partition.log.and_then(|log| log.oldest_ms);
            output::or_dash(oldest.map(|time| between(time, Timestamp::now().millis())))
        }),
        Column::words("EXPIRES IN", |partition| {
            let next = partition.log.and_then(|log| log.next_expiry_ms);
            output::or_dash(next.map(|time| between(Timestamp::now().millis(), time)))
        }),
    ];
    output::table(&columns, partitions)
}

/// Formats how much of each partition is in the object store. `None` if no leader has described a remote log.
fn remote_table(partitions: &[v1::PartitionDescription]) -> Option<String> {
    type RemoteRow = (i32, v1::PartitionLog, v1::RemoteLogDescription);
    let rows = partitions.iter().filter_map(|partition| {
        let log = partition.log?;
        Some((partition.partition, log, log.remote?))
    });
    let rows: Vec<RemoteRow> = rows.collect();
    if rows.is_empty() {
        return None;
    }

    let columns: [Column<RemoteRow>; 7] = [
        Column::number("PARTITION", |(number, ..)| number.to_string()),
        Column::number("LOCAL", |(_, log, _)| ByteSize(log.size).to_string()),
        Column::number("REMOTE", |(.., remote)| ByteSize(remote.size).to_string()),
        Column::number("LOCAL START", |(.., remote)| {
            remote.local_start_offset.to_string()
        }),
        Column::number("REMOTE END", |(.., remote)| remote.end_offset.to_string()),
        Column::number("TO UPLOAD", |(.., remote)| {
            ByteSize(remote.pending_bytes).to_string()
        }),
        Column::words("UPLOAD LAG", |(.., remote)| {
            let lag = Duration::from_millis(remote.upload_lag_ms);
            output::or_dash((!lag.is_zero()).then(|| duration(lag)))
        }),
    ];
    Some(output::table(&columns, &rows))
}

fn print_description(topic: &v1::TopicDescription, all: bool) -> Outcome {
    output::line(format!("topic {}, id {}", topic.name, hex(&topic.topic_id)))?;
    if let Some(link) = &topic.mirror_of_link {
        output::line(format!("read-only mirror of link {link}"))?;
    }
    output::line(partition_table(&topic.partitions))?;
    output::line("")?;
    if let Some(table) = remote_table(&topic.partitions) {
        output::line(format!("{table}\n"))?;
    }
    print_settings(topic, |setting| all || is_customized(setting))
}

fn as_json(topic: &v1::TopicDescription) -> Value {
    let partitions: Vec<Value> = topic
        .partitions
        .iter()
        .map(|partition| {
            json!({
                "partition": partition.partition,
                "leader": partition.leader,
                "leader_epoch": partition.leader_epoch,
                "partition_epoch": partition.partition_epoch,
                "replicas": partition.replicas,
                "isr": partition.isr,
                "elr": partition.elr,
                "high_watermark": partition.high_watermark,
                "log": partition.log.map(|log| json!({
                    "log_start": log.log_start_offset,
                    "size": log.size,
                    "oldest_ms": log.oldest_ms,
                    "next_expiry_ms": log.next_expiry_ms,
                    "remote": log.remote.map(|remote| json!({
                        "size": remote.size,
                        "end": remote.end_offset,
                        "local_start": remote.local_start_offset,
                        "pending_bytes": remote.pending_bytes,
                        "upload_lag_ms": remote.upload_lag_ms,
                    })),
                })),
            })
        })
        .collect();
    json!({
        "name": topic.name,
        "topic_id": hex(&topic.topic_id),
        "partitions": partitions,
        "mirror_of_link": topic.mirror_of_link,
        "config": topic.config,
        "settings": topic.settings.iter().map(|setting| {
            json!({
                "name": setting.name,
                "value": setting.value,
                "is_set": setting.is_set,
                "source": source(setting),
                "has_no_effect": setting.has_no_effect,
            })
        }).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requested_and_visible_settings_without_effect_get_a_warning() {
        let config = [
            ("local.retention.ms", "1000"),
            ("preallocate", "true"),
            ("retention.ms", "5000"),
            ("delete.retention.ms", "0"),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
        let requested = &config[..3];
        let topic = v1::TopicDescription {
            config: config.iter().cloned().collect(),
            ..v1::TopicDescription::default()
        };
        assert_eq!(
            no_effect_warnings(&topic, requested),
            [
                "warning: local.retention.ms is stored but has no effect: remote.storage.enable is false",
                "warning: preallocate is stored but has no effect: segments grow as they are written",
            ]
        );

        let hidden = v1::TopicDescription::default();
        assert!(no_effect_warnings(&hidden, requested).is_empty());
    }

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
