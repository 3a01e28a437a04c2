//! `quorate partition moves`, and the progress that `--wait` shows.

use std::time::Duration;

use quorate_client::Client;
use quorate_proto::v1;
use quorate_types::{ByteSize, Timestamp, words};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::client::client_failure;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, Column, counted, with_commas};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The minimum time between two progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The time after which `--wait` gives up if the cluster does not respond.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn list(
    client: &Client,
    topics: Vec<String>,
) -> Result<v1::ListMovesResponse, Failure> {
    let response = client.list_moves(&v1::ListMovesRequest { topics }).await;
    response.map_err(|error| client_failure("cannot list the moves", &error))
}

pub(crate) fn as_json(partition_move: &v1::PartitionMove) -> Value {
    json!({
        "topic": partition_move.topic,
        "partition": partition_move.partition,
        "original": partition_move.original,
        "target": partition_move.target,
        "reason": partition_move.reason,
        "since_ms": partition_move.since_ms,
        "bytes": partition_move.bytes,
        "copied_bytes": partition_move.copied_bytes,
        "wait_reason": partition_move.wait_reason,
    })
}

pub(crate) async fn run(global: &Global, client: &Client, topic: Option<String>) -> Outcome {
    if let Some(name) = &topic {
        let response = client.describe_topic(name).await;
        response.map_err(|error| client_failure("cannot list the moves", &error))?;
    }

    let move_list = list(client, topic.into_iter().collect()).await?;
    match global.output {
        OutputFormat::Json => {
            output::json(&move_list.moves.iter().map(as_json).collect::<Vec<_>>())?
        }
        OutputFormat::Text => print(&move_list)?,
    }
    if move_list.count as usize > move_list.moves.len() {
        output::notice(format!(
            "only the first moves are shown; there are {} in total",
            with_commas(move_list.count.into())
        ));
    }
    Ok(())
}

pub(crate) fn print(move_list: &v1::ListMovesResponse) -> Outcome {
    if move_list.moves.is_empty() {
        return output::line("no replica moves are in progress");
    }

    let columns: [Column<v1::PartitionMove>; 6] = [
        Column::name("PARTITION", |entry| {
            format!("{}-{}", entry.topic, entry.partition)
        }),
        Column::words("MOVE", |entry| {
            format!(
                "{} → {}",
                output::list(&entry.original),
                output::list(&entry.target)
            )
        }),
        Column::number("COPIED", |entry| {
            format!(
                "{} of {}",
                ByteSize(entry.copied_bytes),
                ByteSize(entry.bytes)
            )
        }),
        Column::number("TIME", |entry| {
            let millis = Timestamp::now().millis().saturating_sub(entry.since_ms);
            words::duration(Duration::from_millis(millis.try_into().unwrap_or(0)))
        }),
        Column::words("REASON", |entry| entry.reason.clone()),
        Column::words("BLOCKED BECAUSE", |entry| {
            output::or_dash(entry.wait_reason.as_ref())
        }),
    ];
    output::line(output::table(&columns, &move_list.moves))
}

/// Summarizes the progress of all moves in one line.
pub(crate) fn progress(move_list: &v1::ListMovesResponse) -> String {
    if move_list.count == 0 {
        return "the next moves are being planned".to_owned();
    }

    let count = counted(
        move_list.count.into(),
        "partition is moving",
        "partitions are moving",
    );
    let copied = ByteSize(move_list.copied_bytes);
    let total = ByteSize(move_list.bytes);
    let blocker = move_list
        .moves
        .first()
        .and_then(|entry| entry.wait_reason.as_ref());
    let pause_note = blocker.map(|reason| format!("; copying is paused because {reason}"));
    format!(
        "{count}: {copied} of {total} copied{}",
        pause_note.unwrap_or_default()
    )
}

/// Polls the moves of these topics, and prints the line that `progress_line` returns for them, until it returns `None`.
pub(crate) async fn wait(
    client: &Client,
    topics: Vec<String>,
    mut progress_line: impl FnMut(&v1::ListMovesResponse) -> Option<String>,
) -> Outcome {
    let mut last_response_at = Instant::now();
    let mut last_notice: Option<(Instant, String)> = None;
    loop {
        sleep(POLL_INTERVAL).await;
        let move_list = match list(client, topics.clone()).await {
            Ok(move_list) => move_list,
            Err(_) if last_response_at.elapsed() < UNREACHABLE_TIMEOUT => continue,
            Err(failure) => {
                return Err(failure.hint(
                    "the moves continue in the background; follow them with `quorate partition \
                     moves`",
                ));
            }
        };
        last_response_at = Instant::now();

        let Some(line) = progress_line(&move_list) else {
            return Ok(());
        };
        if last_notice.as_ref().is_none_or(|(time, last_line)| {
            time.elapsed() >= PROGRESS_INTERVAL && *last_line != line
        }) {
            output::notice(&line);
            last_notice = Some((last_response_at, line));
        }
    }
}
