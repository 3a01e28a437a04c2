//! Downloads the results of a search as newline-delimited JSON.

use std::collections::BTreeSet;
use std::io;
use std::iter::Peekable;
use std::time::{Duration, Instant};
use std::vec::IntoIter;

use axum::body::Body;
use axum::extract::Extension;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use futures::stream;
use quorate_auth::Operation;
use quorate_gateway::{Caller, TopicKey};
use quorate_metadata::Topic;
use quorate_record::{Record, record_as_json};
use quorate_types::{Offset, PartitionId};

use super::query::parse_query;
use crate::address::PageUrl;
use crate::console::Console;
use crate::format::error_sentence;
use crate::quotas::within_quota;
use crate::records::{pick, read_batch};

/// The maximum number of record headers that are downloaded from one batch. As JSON, each takes about 700 bytes (SEC-35).
const MAX_HEADERS: usize = 50_000;
/// Once the lines of one batch have reached this size or taken this long, its remaining records get only their raw bytes.
const MAX_DECODED_BYTES: usize = 16 << 20;
const MAX_DECODING_TIME: Duration = Duration::from_secs(2);

/// The positions of the records that remain to be read, sorted by partition and offset.
type Positions = Peekable<IntoIter<(PartitionId, Offset)>>;

fn refuse(status: StatusCode, message: &str) -> Response {
    (status, format!("{message}\n")).into_response()
}

/// Formats records, with the JSON of keys and values that have a schema in addition to their bytes.
async fn format_lines(
    caller: &Caller,
    topic: &Topic,
    partition: PartitionId,
    records: Vec<Record>,
) -> Option<String> {
    let name = topic.name.clone();
    let mut decoder = caller.registry().decoder();
    let job = caller.gateway().record_work().run(move || {
        let start = Instant::now();
        let mut lines = String::new();
        for record in &records {
            lines += &record_as_json(name.as_str(), partition.get(), record).to_string();
            if lines.len() < MAX_DECODED_BYTES && start.elapsed() < MAX_DECODING_TIME {
                lines.insert_str(lines.len() - 1, &decoder.json_fields(record));
            }
            lines.push('\n');
        }
        lines
    });
    job.await.ok()
}

/// Reads and formats the next records that share a batch. Returns `None` when no records remain.
async fn next_lines(
    console: &Console,
    topic: &Topic,
    positions: &mut Positions,
) -> Option<io::Result<String>> {
    let (number, first) = positions.next()?;
    let caller = console.caller();

    let read_records = async {
        let partition = caller
            .topics()
            .find_cached_partition(topic.clone(), number)
            .ok()?;
        let batch = read_batch(caller, &partition, first).await.ok()??;

        let end = batch.end_offset();
        let mut offsets = BTreeSet::from([first]);
        while let Some((_, offset)) =
            positions.next_if(|(partition, offset)| *partition == number && *offset < end)
        {
            offsets.insert(offset);
        }

        let count = offsets.len();
        pick(caller, batch, offsets).await.filter(|records| {
            let headers: usize = records.iter().map(|record| record.headers.len()).sum();
            records.len() == count && headers <= MAX_HEADERS
        })
    };

    let lines = async { format_lines(caller, topic, number, read_records.await?).await };
    let lines = match within_quota(caller, lines).await {
        Ok(lines) => lines,
        Err(error) => return Some(Err(io::Error::other(error.message))),
    };

    let unreadable =
        || io::Error::other(format!("{}-{number} cannot be read at {first}", topic.name));
    Some(lines.ok_or_else(unreadable))
}

/// Handles `GET /topics/NAME/download`, which takes the same query parameters as the records page.
///
/// The response contains the search's results in full, in the format of `quorate consume --format json`, sorted by
/// partition and offset. The download fails if one of them can no longer be read.
pub(crate) async fn download(Extension(console): Extension<Console>, uri: Uri) -> Response {
    let url = PageUrl::of(&uri);
    let segments = url.segments();
    let name = segments.get(1).map(String::as_str).unwrap_or_default();
    let topic = match console
        .caller()
        .topics()
        .for_operation(Operation::Read)
        .find_cached(TopicKey::Name(name))
    {
        Ok(topic) => topic,
        Err(error) => {
            return refuse(
                StatusCode::NOT_FOUND,
                &error_sentence(error.code, &error.message),
            );
        }
    };

    let searches = console.searches();
    let Some(mut positions) = searches.positions(console.caller(), &parse_query(&topic, &url))
    else {
        return refuse(
            StatusCode::NOT_FOUND,
            "The search results have expired. Reload the page to search again.",
        );
    };
    let Some(permit) = searches.admit_download(console.caller()) else {
        let message = "Too many downloads are in progress. Try again later.";
        return refuse(StatusCode::SERVICE_UNAVAILABLE, message);
    };

    positions.sort_unstable();
    let headers = [
        (CONTENT_TYPE, "application/x-ndjson".to_owned()),
        (
            CONTENT_DISPOSITION,
            format!("attachment; filename=\"{}.ndjson\"", topic.name),
        ),
    ];

    let state = (positions.into_iter().peekable(), console, topic, permit);
    let lines = stream::unfold(
        state,
        |(mut positions, console, topic, permit)| async move {
            let lines = next_lines(&console, &topic, &mut positions).await?;
            Some((lines, (positions, console, topic, permit)))
        },
    );
    (headers, Body::from_stream(lines)).into_response()
}
