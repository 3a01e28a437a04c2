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
use crate::output::{self, Column, counted, grouped};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How long `--wait` goes on without an answer.
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) async fn list(
    client: &Client,
    topics: Vec<String>,
) -> Result<v1::ListMovesResponse, Failure> {
    let listed = client.list_moves(&v1::ListMovesRequest { topics }).await;
    listed.map_err(|error| client_failure("cannot list the moves", &error))
}

pub(crate) fn as_json(moving: &v1::PartitionMove) -> Value {
    json!({
        "topic": moving.topic,
        "partition": moving.partition,
        "before": moving.before,
        "target": moving.target,
        "reason": moving.reason,
        "since_ms": moving.since_ms,
        "bytes": moving.bytes,
        "copied_bytes": moving.copied_bytes,
        "waits": moving.waits,
    })
}

pub(crate) async fn run(global: &Global, client: &Client, topic: Option<String>) -> Outcome {
    if let Some(name) = &topic {
        let described = client.describe_topic(name).await;
        described.map_err(|error| client_failure("cannot list the moves", &error))?;
    }
    let listed = list(client, topic.into_iter().collect()).await?;
    match global.output {
        OutputFormat::Json => output::json(&listed.moves.iter().map(as_json).collect::<Vec<_>>())?,
        OutputFormat::Text => print(&listed)?,
    }
    if listed.count as usize > listed.moves.len() {
        output::notice(format!(
            "only the first moves are shown; there are {} in total",
            grouped(listed.count.into())
        ));
    }
    Ok(())
}

pub(crate) fn print(listed: &v1::ListMovesResponse) -> Outcome {
    if listed.moves.is_empty() {
        return output::line("no replica moves are in progress");
    }
    let columns: [Column<v1::PartitionMove>; 6] = [
        Column::name("PARTITION", |it| format!("{}-{}", it.topic, it.partition)),
        Column::words("MOVE", |it| {
            format!(
                "{} → {}",
                output::list(&it.before),
                output::list(&it.target)
            )
        }),
        Column::number("COPIED", |it| {
            format!("{} of {}", ByteSize(it.copied_bytes), ByteSize(it.bytes))
        }),
        Column::number("TIME", |it| {
            let millis = Timestamp::now().millis().saturating_sub(it.since_ms);
            words::duration(Duration::from_millis(millis.try_into().unwrap_or(0)))
        }),
        Column::words("REASON", |it| it.reason.clone()),
        Column::words("BLOCKED BECAUSE", |it| output::or_dash(it.waits.as_ref())),
    ];
    output::line(output::table(&columns, &listed.moves))
}

/// The sum of the moves as one line.
pub(crate) fn progress(listed: &v1::ListMovesResponse) -> String {
    if listed.count == 0 {
        return "the next moves are being planned".to_owned();
    }
    let count = counted(
        listed.count.into(),
        "partition is moving",
        "partitions are moving",
    );
    let (copied, all) = (ByteSize(listed.copied_bytes), ByteSize(listed.bytes));
    let first = listed.moves.first().and_then(|it| it.waits.as_ref());
    let waits = first.map(|why| format!("; copying is paused because {why}"));
    format!(
        "{count}: {copied} of {all} copied{}",
        waits.unwrap_or_default()
    )
}

/// Asks for the moves of these topics, and shows the line that `look` makes of them, until that is `None`.
pub(crate) async fn wait(
    client: &Client,
    topics: Vec<String>,
    mut look: impl FnMut(&v1::ListMovesResponse) -> Option<String>,
) -> Outcome {
    let (mut answered_at, mut shown) = (Instant::now(), None::<(Instant, String)>);
    loop {
        sleep(POLL_INTERVAL).await;
        let listed = match list(client, topics.clone()).await {
            Ok(listed) => listed,
            Err(_) if answered_at.elapsed() < PATIENCE => continue,
            Err(failure) => {
                return Err(failure.hint(
                    "the moves continue in the background; follow them with `quorate partition \
                     moves`",
                ));
            }
        };
        answered_at = Instant::now();
        let Some(line) = look(&listed) else {
            return Ok(());
        };
        if shown
            .as_ref()
            .is_none_or(|(at, last)| at.elapsed() >= PROGRESS_INTERVAL && *last != line)
        {
            output::notice(&line);
            shown = Some((answered_at, line));
        }
    }
}
