//! `quorate link list` and `quorate link describe`.

use std::time::Duration;

use quorate_client::{Client, Detail};
use quorate_proto::v1;
use quorate_types::{ByteSize, words};
use serde_json::Value;

use crate::client::client_failure;
use crate::commands::link::shared::{
    age, deleted_keys_warning, group_problems, group_state, is_all_promoted, is_copying, lag,
    late_records, merged_lines, mirror_state, offsets, partition_lines, print_paragraphs,
    read_link, recovery_point, section, skipped_topics, time_and_age,
};
use crate::commands::link::{settings, to_json};
use crate::failure::Outcome;
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, Column, counted, or_dash, with_commas};

pub(super) async fn list(global: &Global, client: &Client) -> Outcome {
    let result = client.describe_links(None, Detail::Full).await;
    let response = result.map_err(|error| client_failure("cannot list the links", &error))?;
    if global.output == OutputFormat::Json {
        return output::json(&Value::from_iter(response.links.iter().map(to_json::link)));
    }
    if response.links.is_empty() {
        return output::line("there are no links; create one with `quorate link create`");
    }

    let rows: Vec<_> = response
        .links
        .iter()
        .map(|link| (link, response.time_ms))
        .collect();
    let columns: [Column<(&v1::LinkDescription, i64)>; 6] = [
        Column::name("LINK", |(link, _)| link.name.clone()),
        Column::name("SOURCE", |(link, _)| {
            output::list(
                link.settings
                    .iter()
                    .flat_map(|settings| &settings.bootstrap),
            )
        }),
        Column::words("STATE", |(link, _)| link_state(link).to_owned()),
        Column::number("TOPICS", |(link, _)| link.mirrors.len().to_string()),
        Column::number("LAG", |(link, _)| lag_cell(&link.mirrors, link.lag)),
        Column::words("RECOVERY POINT", |(link, now_ms)| {
            or_dash(
                link.recovery_point_ms
                    .map(|time_ms| format!("{} ago", age(time_ms, *now_ms))),
            )
        }),
    ];
    output::line(output::table(&columns, &rows))
}

fn copied_partitions(
    mirrors: &[v1::MirrorDescription],
) -> impl Iterator<Item = &v1::MirrorPartition> {
    mirrors
        .iter()
        .filter(|mirror| is_copying(mirror))
        .flat_map(|mirror| &mirror.partitions)
}

/// Formats the sum of some mirrors' lags, unless none of their partitions has one.
fn lag_cell(mirrors: &[v1::MirrorDescription], lag: u64) -> String {
    let is_known = copied_partitions(mirrors).any(|partition| partition.lag.is_some());
    or_dash(is_known.then(|| with_commas(lag)))
}

/// Whether a partition that has not failed is still outside the recovery point.
fn is_in_first_copy(link: &v1::LinkDescription) -> bool {
    copied_partitions(&link.mirrors)
        .any(|partition| partition.failure.is_none() && partition.behind_since_ms.is_some())
}

/// The most urgent fact about a link.
fn link_state(link: &v1::LinkDescription) -> &'static str {
    let partitions = || copied_partitions(&link.mirrors);
    if partitions().any(|partition| partition.failure.is_some()) {
        "failed"
    } else if link
        .mirrors
        .iter()
        .any(|mirror| mirror.state() == v1::MirrorState::Closed)
    {
        "reversing"
    } else if is_all_promoted(link) {
        "promoted"
    } else if !link.problems.is_empty() || partitions().any(|partition| partition.problem.is_some())
    {
        "retrying"
    } else if is_in_first_copy(link) || link.recovery_point_ms.is_none() {
        "first-copy"
    } else {
        "copying"
    }
}

/// The progress of the first copy, or `None` if it is complete.
fn first_copy(link: &v1::LinkDescription) -> Option<String> {
    if !is_in_first_copy(link) {
        return None;
    }
    let Some(progress) = link.progress else {
        return Some("starting".to_owned());
    };

    let time_left = match link.time_left_ms.map(Duration::from_millis) {
        Some(time) if time.as_secs() == 0 => "almost done".to_owned(),
        Some(time) => format!("about {} left", words::duration(time)),
        None => "no estimate yet, because the lag has not fallen".to_owned(),
    };
    Some(format!("{}%, {time_left}", (100.0 * progress).floor()))
}

pub(super) async fn run(global: &Global, client: &Client, name: &str, partitions: bool) -> Outcome {
    let (link, now_ms) = read_link(client, name, &format!("cannot describe link {name}")).await?;
    if global.output == OutputFormat::Json {
        return output::json(&to_json::link(&link));
    }

    let mut rows = Vec::new();
    if link.mirrors.iter().any(is_copying) {
        rows.push(("recovery point", recovery_point(&link, now_ms)));
        rows.push(("lag", lag(&link.mirrors)));
        rows.push(("rate", format!("{}/s", ByteSize(link.bytes_per_second))));
    }
    rows.extend(first_copy(&link).map(|text| ("first copy", text)));

    let mirrors = if link.mirrors.is_empty() {
        "The link has no mirrors yet.".to_owned()
    } else if partitions {
        partition_table(&link)
    } else {
        mirror_table(&link)
    };
    let mut paragraphs = vec![
        Some(format!(
            "link {name}: {}\n{}",
            link_state(&link),
            settings::summary(&link, rows)
        )),
        Some(mirrors),
        group_table(&link.groups),
    ];
    paragraphs.extend(remarks(&link, now_ms));
    paragraphs.push(next_step(&link));
    print_paragraphs(paragraphs)
}

fn mirror_table(link: &v1::LinkDescription) -> String {
    let columns: [Column<v1::MirrorDescription>; 4] = [
        Column::name("TOPIC", |mirror| mirror.name.clone()),
        Column::words("STATE", |mirror| {
            if is_copying(mirror) && mirror.failed_partitions > 0 {
                return "failed".to_owned();
            }
            mirror_state(mirror).to_owned()
        }),
        Column::number("PARTITIONS", |mirror| mirror.partition_count.to_string()),
        Column::number("LAG", |mirror| {
            lag_cell(std::slice::from_ref(mirror), mirror.lag)
        }),
    ];
    output::table(&columns, &link.mirrors)
}

fn partition_table(link: &v1::LinkDescription) -> String {
    let rows = link.mirrors.iter().flat_map(|mirror| {
        mirror
            .partitions
            .iter()
            .map(move |partition| (mirror, partition))
    });
    let columns: [Column<(&v1::MirrorDescription, &v1::MirrorPartition)>; 8] = [
        Column::name("TOPIC", |(mirror, _)| mirror.name.clone()),
        Column::number("PARTITION", |(_, partition)| {
            partition.partition.to_string()
        }),
        Column::words("STATE", |(mirror, partition)| {
            if is_copying(mirror) && partition.failure.is_some() {
                return "failed".to_owned();
            }
            mirror_state(mirror).to_owned()
        }),
        Column::number("LEADER", |(_, partition)| or_dash(partition.leader)),
        Column::number("END", |(_, partition)| or_dash(partition.high_watermark)),
        Column::number("SOURCE END", |(_, partition)| {
            or_dash(partition.source.map(|range| range.end))
        }),
        Column::number("LAG", |(_, partition)| {
            or_dash(partition.lag.map(with_commas))
        }),
        Column::number("HANDOVER", |(_, partition)| {
            or_dash(partition.handover.map(|handover| handover.end))
        }),
    ];
    output::table(&columns, &rows.collect::<Vec<_>>())
}

fn group_table(groups: &[v1::LinkGroup]) -> Option<String> {
    let columns: [Column<v1::LinkGroup>; 2] = [
        Column::name("GROUP", |group| group.group.clone()),
        Column::words("STATE", |group| group_state(group).to_owned()),
    ];
    (!groups.is_empty()).then(|| output::table(&columns, groups))
}

/// The paragraphs about whatever needs attention.
fn remarks(link: &v1::LinkDescription, now_ms: i64) -> Vec<Option<String>> {
    let copying = || link.mirrors.iter().filter(|mirror| is_copying(mirror));
    let failures = merged_lines(copying(), |partition| partition.failure.clone());
    let mut errors = link.problems.clone();
    errors.extend(merged_lines(copying(), |partition| {
        partition.problem.clone()
    }));
    let missed = partition_lines(&link.mirrors, |partition| partition.missed.map(offsets));

    // Without a recovery point, every partition would be listed.
    let left_out = merged_lines(copying(), |partition| {
        let since = link.recovery_point_ms.and(partition.behind_since_ms)?;
        Some(format!("since {}", time_and_age(since, now_ms)))
    });
    let mirrors = link.mirrors.iter();
    let forced = mirrors.filter(|mirror| mirror.state() == v1::MirrorState::Forced);
    let forced = merged_lines(forced, |partition| {
        Some(time_and_age(partition.behind_since_ms?, now_ms))
    });
    let pending = link
        .mirrors
        .iter()
        .filter(|mirror| mirror.pending_handovers > 0);
    let pending = pending.map(|mirror| {
        format!(
            "{}: {}",
            mirror.name,
            counted(mirror.pending_handovers.into(), "partition", "partitions")
        )
    });

    let failure_remedy = format!(
        "\n  try: `quorate link retry {}` if the cause is fixed, or delete a mirror to have it copied again",
        link.name
    );
    vec![
        section("Failed partitions", failures).map(|text| text + &failure_remedy),
        section(
            "Written to the source after the promotion, and not copied",
            late_records(link),
        ),
        section("Deleted by the source before they were copied", missed),
        section("Errors that the link retries", errors),
        section("Left out of the recovery point", left_out),
        section("Recovery points at the forced promotion", forced),
        section(
            "Topics that cannot follow the source",
            skipped_topics(&link.skipped_topics),
        ),
        section(
            "Groups that are not ready to move",
            group_problems(&link.groups),
        ),
        section(
            "Handovers that wait for in-sync replicas or open transactions",
            pending.collect(),
        ),
        deleted_keys_warning(&link.mirrors),
        section("Limits of this source", link.limitations.clone()),
    ]
}

fn next_step(link: &v1::LinkDescription) -> Option<String> {
    let name = &link.name;
    if link
        .mirrors
        .iter()
        .any(|mirror| mirror.state() == v1::MirrorState::Closed)
    {
        Some("The closed topics accept no writes. To finish the reversal, repeat `quorate link reverse` against the other cluster.".to_owned())
    } else if !link.promotion_blockers.is_empty() {
        section(
            "A planned promotion is blocked by",
            link.promotion_blockers.clone(),
        )
    } else if link.mirrors.iter().any(is_copying) {
        Some(format!(
            "Nothing blocks `quorate link promote {name}`, once the source's producers have stopped."
        ))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link_with(partition: v1::MirrorPartition) -> v1::LinkDescription {
        let mirror = v1::MirrorDescription {
            state: v1::MirrorState::Copying.into(),
            partitions: vec![partition],
            ..Default::default()
        };
        v1::LinkDescription {
            mirrors: vec![mirror],
            recovery_point_ms: Some(0),
            ..Default::default()
        }
    }

    #[test]
    fn the_first_copy_shows_its_progress_until_a_round_covers_it() {
        let mut link = link_with(v1::MirrorPartition {
            behind_since_ms: Some(0),
            ..Default::default()
        });
        assert_eq!(link_state(&link), "first-copy");
        assert_eq!(first_copy(&link).unwrap(), "starting");

        link.progress = Some(0.999);
        link.time_left_ms = Some(238_000);
        assert_eq!(first_copy(&link).unwrap(), "99%, about 3 min 58 s left");

        link.mirrors[0].partitions[0].behind_since_ms = None;
        assert_eq!(link_state(&link), "copying");
        assert_eq!(first_copy(&link), None);
    }

    #[test]
    fn a_failed_partition_is_not_taken_for_a_first_copy() {
        let link = link_with(v1::MirrorPartition {
            behind_since_ms: Some(0),
            failure: Some("recreated".to_owned()),
            ..Default::default()
        });
        assert_eq!(link_state(&link), "failed");
        assert_eq!(first_copy(&link), None);
    }
}
