//! `quorate group`: lists, describes and deletes consumer groups and queues. The `reset` module resets offsets, the
//! `settings` module changes and shows settings, and the `queue` module shows the state of a queue's records.

pub(crate) mod args;
mod queue;
mod reset;
mod settings;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join;
use quorate_client::Client;
use quorate_proto::v1;
use quorate_types::format_duration;
use serde_json::{Value, json};

use crate::client::{client, client_failure, notice_outage};
use crate::commands::group::args::GroupCommand;
use crate::commands::latest::Latest;
use crate::commands::topic::hex;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::confirm::confirm;
use crate::output::{self, Column, or_dash};

pub(crate) async fn run(global: &Global, command: GroupCommand) -> Outcome {
    match command {
        GroupCommand::List => list(global, ListedGroups::All).await,
        GroupCommand::Describe { group } => {
            let client = client(global)?;
            let response = client.describe_group(&group).await;
            let what = format!("cannot describe group {group}");
            let description = response.map_err(|error| client_failure(what, &error))?;
            notice_outage(&client).await;
            match global.output {
                OutputFormat::Json => output::json(&description_json(&description)),
                OutputFormat::Text => print_description(&description),
            }
        }
        GroupCommand::Alter(args) => settings::alter(global, args).await,
        GroupCommand::Settings { group: Some(group) } => settings::show(global, &group).await,
        GroupCommand::Settings { group: None } => settings::list(global).await,
        GroupCommand::ResetOffsets(args) => reset::run(global, args).await,
        GroupCommand::Delete { groups, yes } => {
            let names = groups.join(", ");
            confirm(
                &format!("Delete these groups and their committed offsets: {names}?"),
                yes,
            )?;
            delete(global, &client(global)?, groups).await
        }
    }
}

/// A row of `quorate group list`.
struct GroupRow {
    group: v1::GroupSummary,
    lag: String,
    /// The age of the oldest unread record.
    behind: String,
}

/// The groups that a list shows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListedGroups {
    All,
    Queues,
}

pub(crate) async fn list(global: &Global, listed: ListedGroups) -> Outcome {
    let client = client(global)?;
    let (response, latest) = join(client.list_groups(), Latest::read(&client)).await;
    let mut groups = response.map_err(|error| client_failure("cannot list groups", &error))?;
    groups.retain(|group| listed == ListedGroups::All || group.is_queue);

    match global.output {
        OutputFormat::Json => {
            let row = |group: &v1::GroupSummary| {
                let mut row = summary_json(group);
                row["lag"] = json!(latest.group_lag(&group.group));
                row["behind_seconds"] = json!(latest.group_behind(&group.group));
                row
            };
            let rows: Vec<Value> = groups.iter().map(row).collect();
            output::json(&rows)
        }
        OutputFormat::Text => {
            notice_outage(&client).await;
            let rows = groups.into_iter().map(|group| {
                let lag = latest.group_lag(&group.group);
                let behind = latest.group_behind(&group.group);
                let age = if lag > Some(0) {
                    behind.map(Duration::from_secs)
                } else {
                    None
                };
                GroupRow {
                    group,
                    lag: or_dash(lag),
                    behind: or_dash(age.map(format_duration)),
                }
            });
            let columns: [Column<GroupRow>; 7] = [
                Column::name("GROUP", |row| row.group.group.clone()),
                Column::words("TYPE", |row| type_name(&row.group).to_owned()),
                Column::words("STATE", |row| state_name(row.group.state()).to_owned()),
                Column::number("MEMBERS", |row| row.group.members.to_string()),
                Column::number("LAG", |row| row.lag.clone()),
                Column::number("BEHIND", |row| row.behind.clone()),
                Column::number("COORDINATOR", |row| or_dash(row.group.coordinator)),
            ];
            output::line(output::table(&columns, &rows.collect::<Vec<_>>()))
        }
    }
}

/// Deletes the groups one by one. Reports each group that cannot be deleted, and fails at the end if there was any.
async fn delete(global: &Global, client: &Client, groups: Vec<String>) -> Outcome {
    let mut deletions = Vec::new();
    let mut outcome = Ok(());
    for group in groups {
        match client.delete_group(&group).await {
            Ok(()) => {
                if global.output == OutputFormat::Text {
                    output::line(format!("deleted group {group}"))?;
                }
                deletions.push(json!({ "group": group, "deleted": true }));
            }
            Err(error) => {
                let failure = client_failure(format!("group {group} was not deleted"), &error);
                output::notice(failure);
                outcome = Err(Failure::Reported);
            }
        }
    }

    if global.output == OutputFormat::Json {
        output::json(&deletions)?;
    }
    outcome
}

pub(crate) fn state_name(state: v1::GroupState) -> &'static str {
    match state {
        v1::GroupState::Empty => "empty",
        v1::GroupState::Stable => "stable",
        v1::GroupState::Reconciling => "reconciling",
    }
}

pub(crate) fn type_name(group: &v1::GroupSummary) -> &'static str {
    if group.is_queue { "queue" } else { "consumer" }
}

fn summary_json(group: &v1::GroupSummary) -> Value {
    json!({
        "group": group.group,
        "state": state_name(group.state()),
        "members": group.members,
        "coordinator": group.coordinator,
        "group_epoch": group.group_epoch,
        "is_classic": group.is_classic,
        "is_queue": group.is_queue,
    })
}

fn print_description(description: &v1::DescribeGroupResponse) -> Outcome {
    let group = description.group.clone().unwrap_or_default();
    output::line(format!(
        "group {}: {}, epoch {}, coordinator {}",
        group.group,
        state_name(group.state()),
        group.group_epoch,
        or_dash(group.coordinator),
    ))?;
    if group.is_queue {
        output::line("this group is a queue: each record goes to one of its workers")?;
    } else if group.is_classic {
        output::line("partitions are assigned by one of the members (classic group)")?;
    } else if group.members > 0 {
        output::line("partitions are assigned by the coordinator")?;
    }
    output::line("")?;
    if !description.offsets.is_empty() {
        output::line(lag_by_topic(&description.offsets))?;
    }
    output::line(partitions_text(description))?;
    output::line("")?;
    output::line(members_text(description))?;

    // `quorate group settings` also shows the defaults.
    let mut overrides = description.settings.clone();
    overrides.retain(|setting| setting.is_set);
    if !overrides.is_empty() {
        output::line("")?;
        output::line(settings::table(&overrides))?;
    }
    Ok(())
}

fn is_queue(description: &v1::DescribeGroupResponse) -> bool {
    description
        .group
        .as_ref()
        .is_some_and(|group| group.is_queue)
}

/// Formats the members of a consumer group, or the workers of a queue.
pub(crate) fn members_text(description: &v1::DescribeGroupResponse) -> String {
    if is_queue(description) {
        worker_table(&description.members)
    } else {
        member_table(&description.members)
    }
}

/// Formats the offsets of a consumer group, or the state of a queue's records.
pub(crate) fn partitions_text(description: &v1::DescribeGroupResponse) -> String {
    if is_queue(description) {
        queue::status_table(&description.offsets)
    } else {
        offset_table(&description.offsets)
    }
}

fn worker_table(workers: &[v1::MemberDescription]) -> String {
    if workers.is_empty() {
        return "no workers".to_owned();
    }

    let columns: [Column<v1::MemberDescription>; 5] = [
        Column::name("WORKER", |worker| {
            short_member_id(&worker.member_id).to_owned()
        }),
        Column::words("PROTOCOL", |worker| worker.protocol.clone()),
        Column::name("CLIENT", |worker| worker.client_id.clone()),
        Column::words("HOST", |worker| worker.client_host.clone()),
        Column::words("TOPICS", |worker| output::list(&worker.topics)),
    ];
    output::table(&columns, workers)
}

fn member_table(members: &[v1::MemberDescription]) -> String {
    if members.is_empty() {
        return "no members".to_owned();
    }

    let mut columns: Vec<Column<v1::MemberDescription>> = vec![
        Column::name("MEMBER", |member| {
            short_member_id(&member.member_id).to_owned()
        }),
        Column::words("PROTOCOL", |member| member.protocol.clone()),
        Column::name("INSTANCE", instance_text),
        Column::name("CLIENT", |member| member.client_id.clone()),
        Column::words("HOST", |member| member.client_host.clone()),
        Column::number("EPOCH", |member| member.member_epoch.to_string()),
        Column::words("PARTITIONS", |member| partition_list(&member.partitions)),
        Column::words("REVOKING", |member| partition_list(&member.revoking)),
    ];
    if members.iter().any(|member| member.pattern.is_some()) {
        columns.push(Column::name("PATTERN", |member| {
            or_dash(member.pattern.as_deref().map(escape_control_characters))
        }));
    }
    output::table(&columns, members)
}

/// Formats a member's instance ID, and marks a static member that has stopped.
fn instance_text(member: &v1::MemberDescription) -> String {
    let instance = or_dash(member.instance_id.as_ref());
    if member.is_away {
        format!("{instance} (away)")
    } else {
        instance
    }
}

/// Keeps a client's text from controlling the terminal. Backslashes, which are common in patterns, are left alone.
fn escape_control_characters(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if character.is_control() {
            escaped.extend(character.escape_debug());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Abbreviates a UUID member ID to its first part, which is enough to tell members apart. JSON output has the full ID.
fn short_member_id(member: &str) -> &str {
    let is_uuid = member.len() == 36 && member.matches('-').count() == 4;
    if is_uuid { &member[..8] } else { member }
}

/// Formats the total lag of each topic.
fn lag_by_topic(offsets: &[v1::GroupOffset]) -> String {
    let mut topics: BTreeMap<&str, Option<i64>> = BTreeMap::new();
    for offset in offsets {
        // A partition without a committed offset has no lag, provided that its leader has responded.
        let is_uncommitted = offset.committed.is_none() && offset.high_watermark.is_some();
        let lag = if is_uncommitted { Some(0) } else { offset.lag };
        let sum = topics.entry(&offset.topic).or_insert(Some(0));
        *sum = sum.zip(lag).map(|(sum, lag)| sum + lag);
    }

    let texts = topics
        .iter()
        .map(|(topic, lag)| format!("{topic} {}", or_dash(*lag)));
    format!("lag: {}", texts.collect::<Vec<_>>().join(", "))
}

/// Formats an assignment as `orders 0,1,2; returns 0`.
fn partition_list(topics: &[v1::TopicPartitions]) -> String {
    let non_empty = topics.iter().filter(|topic| !topic.partitions.is_empty());
    let texts =
        non_empty.map(|topic| format!("{} {}", topic.topic, output::list(&topic.partitions)));
    let texts: Vec<String> = texts.collect();
    if texts.is_empty() {
        "-".to_owned()
    } else {
        texts.join("; ")
    }
}

fn offset_table(offsets: &[v1::GroupOffset]) -> String {
    if offsets.is_empty() {
        return "no committed offsets".to_owned();
    }
    let mut columns: Vec<Column<v1::GroupOffset>> = vec![
        Column::name("TOPIC", |offset| offset.topic.clone()),
        Column::number("PARTITION", |offset| offset.partition.to_string()),
        Column::number("COMMITTED", |offset| or_dash(offset.committed)),
        Column::number("END", |offset| or_dash(offset.high_watermark)),
        Column::number("LAG", |offset| or_dash(offset.lag)),
        Column::name("MEMBER", |offset| {
            or_dash(offset.member_id.as_deref().map(short_member_id))
        }),
    ];
    columns.extend(expired_column(offsets));
    output::table(&columns, offsets)
}

/// The column for the records that have expired unread, if there are any.
fn expired_column(offsets: &[v1::GroupOffset]) -> Option<Column<v1::GroupOffset>> {
    let has_expired = offsets.iter().any(|offset| offset.expired > 0);
    has_expired.then(|| {
        Column::number("EXPIRED", |offset: &v1::GroupOffset| {
            offset.expired.to_string()
        })
    })
}

/// Converts a description to JSON with the protocol's field names. Each partition of a member is a separate object.
fn description_json(description: &v1::DescribeGroupResponse) -> Value {
    let partitions = |topics: &[v1::TopicPartitions]| -> Vec<Value> {
        let objects = topics.iter().flat_map(|topic| {
            let numbers = topic.partitions.iter();
            numbers.map(|partition| {
                json!({
                    "topic": topic.topic,
                    "topic_id": hex(&topic.topic_id),
                    "partition": partition,
                })
            })
        });
        objects.collect()
    };

    let group = description.group.clone().unwrap_or_default();
    let members = description.members.iter().map(|member| {
        let assignor = match member.assignor() {
            _ if group.is_classic || group.is_queue => None,
            v1::Assignor::Uniform => Some("uniform"),
            v1::Assignor::Range => Some("range"),
        };
        json!({
            "member_id": member.member_id,
            "protocol": member.protocol,
            "member_epoch": member.member_epoch,
            "instance_id": member.instance_id,
            "is_away": member.is_away,
            "client_id": member.client_id,
            "client_host": member.client_host,
            "topics": member.topics,
            "pattern": member.pattern,
            "assignor": assignor,
            "session_timeout_ms": member.session_timeout_ms,
            "rebalance_timeout_ms": member.rebalance_timeout_ms,
            "partitions": partitions(&member.partitions),
            "revoking": partitions(&member.revoking),
        })
    });

    let offsets = description.offsets.iter().map(|offset| {
        json!({
            "topic": offset.topic,
            "topic_id": hex(&offset.topic_id),
            "partition": offset.partition,
            "committed": offset.committed,
            "high_watermark": offset.high_watermark,
            "lag": offset.lag,
            "expired": offset.expired,
            "member_id": offset.member_id,
            "metadata": offset.metadata,
            "queue": offset.queue.as_ref().map(queue::status_json),
        })
    });

    let mut object = summary_json(&group);
    object["members"] = members.collect();
    object["offsets"] = offsets.collect();
    object["settings"] = settings::to_json(&description.settings);
    object
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> v1::DescribeGroupResponse {
        let topic = |topic: &str, partitions: &[i32]| v1::TopicPartitions {
            topic: topic.into(),
            topic_id: vec![0xab; 16].into(),
            partitions: partitions.to_vec(),
        };
        v1::DescribeGroupResponse {
            group: Some(v1::GroupSummary {
                group: "billing".into(),
                state: v1::GroupState::Reconciling.into(),
                members: 1,
                coordinator: Some(2),
                group_epoch: 7,
                is_classic: false,
                is_queue: false,
            }),
            members: vec![v1::MemberDescription {
                member_id: "m".into(),
                protocol: "grpc".into(),
                client_id: "c".into(),
                client_host: "h".into(),
                member_epoch: 6,
                partitions: vec![topic("orders", &[0, 2]), topic("returns", &[1])],
                ..v1::MemberDescription::default()
            }],
            offsets: vec![v1::GroupOffset {
                topic: "orders".into(),
                partition: 2,
                committed: Some(5),
                high_watermark: Some(9),
                lag: Some(4),
                ..v1::GroupOffset::default()
            }],
            has_more: false,
            settings: Vec::new(),
        }
    }

    #[test]
    fn a_pattern_cannot_control_the_terminal() {
        let mut members = sample().members;
        members[0].pattern = Some("a\\.b\u{1b}[2J\n".into());

        let table = member_table(&members);
        assert!(table.ends_with(r"  a\.b\u{1b}[2J\n"), "{table}");
    }

    #[test]
    fn a_group_is_described_with_members_and_offsets() {
        let sample = sample();
        assert_eq!(
            member_table(&sample.members),
            "MEMBER  PROTOCOL  INSTANCE  CLIENT  HOST  EPOCH  PARTITIONS             REVOKING\n\
             m       grpc      -         c       h         6  orders 0,2; returns 1  -"
        );
        assert_eq!(
            offset_table(&sample.offsets),
            "TOPIC   PARTITION  COMMITTED  END  LAG  MEMBER\n\
             orders          2          5    9    4  -"
        );
        assert_eq!(lag_by_topic(&sample.offsets), "lag: orders 4");
        let unknown = v1::GroupOffset {
            topic: "orders".into(),
            committed: Some(5),
            high_watermark: Some(9),
            ..v1::GroupOffset::default()
        };
        let offsets = [sample.offsets[0].clone(), unknown];
        assert_eq!(lag_by_topic(&offsets), "lag: orders -");
        let shown = description_json(&sample);
        assert_eq!(
            (&shown["group"], &shown["state"]),
            (&json!("billing"), &json!("reconciling"))
        );
        let partitions = &shown["members"][0]["partitions"];
        let each = partitions.as_array().unwrap().iter();
        let numbers: Vec<_> = each.map(|at| (&at["topic"], &at["partition"])).collect();
        let (orders, returns) = (json!("orders"), json!("returns"));
        let (zero, one, two) = (json!(0), json!(1), json!(2));
        assert_eq!(
            numbers,
            [(&orders, &zero), (&orders, &two), (&returns, &one)]
        );
        assert_eq!(shown["offsets"][0]["lag"], 4);
        assert_eq!(shown["offsets"][0]["member_id"], Value::Null);
    }
}
