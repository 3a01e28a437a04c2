//! What a search has found, as a file.

use std::collections::BTreeSet;
use std::io;
use std::iter::Peekable;
use std::vec::IntoIter;

use axum::body::Body;
use axum::extract::Extension;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use futures::stream;
use quorate_auth::Operation;
use quorate_gateway::TopicKey;
use quorate_metadata::Topic;
use quorate_record::record_as_json;
use quorate_types::{Offset, PartitionId};

use super::wanted::wanted;
use crate::address::PageAddress;
use crate::console::Console;
use crate::format::error_sentence;
use crate::quotas::within_quota;
use crate::records::{pick, read_batch};

/// The most headers in the downloaded records of one batch. As JSON, each takes about 700 bytes of memory (SEC-35).
const MAX_HEADERS: usize = 50_000;

/// Places of records that are left to read, by partition and offset.
type Places = Peekable<IntoIter<(PartitionId, Offset)>>;

fn refuse(status: StatusCode, why: &str) -> Response {
    (status, format!("{why}\n")).into_response()
}

/// Reads the next records: all that are in the same batch. `None` at the end.
async fn next_lines(
    console: &Console,
    topic: &Topic,
    places: &mut Places,
) -> Option<io::Result<String>> {
    let (number, first) = places.next()?;
    let caller = console.caller();
    let read = async {
        let partition = caller
            .topics()
            .known_partition(topic.clone(), number)
            .ok()?;
        let batch = read_batch(caller, &partition, first).await?;
        let end = batch.end_offset();
        let mut offsets = BTreeSet::from([first]);
        while let Some((_, offset)) = places.next_if(|at| at.0 == number && at.1 < end) {
            offsets.insert(offset);
        }
        let count = offsets.len();
        pick(caller, batch, offsets).await.filter(|records| {
            let headers: usize = records.iter().map(|record| record.headers.len()).sum();
            records.len() == count && headers <= MAX_HEADERS
        })
    };
    let formatted = async {
        read.await.map(|records| {
            let name = topic.name.as_str();
            let each = records.iter();
            let lines =
                each.map(|record| format!("{}\n", record_as_json(name, number.get(), record)));
            lines.collect::<String>()
        })
    };
    let lines = match within_quota(caller, formatted).await {
        Ok(lines) => lines,
        Err(error) => return Some(Err(io::Error::other(error.message))),
    };

    let gone = || io::Error::other(format!("{}-{number} cannot be read at {first}", topic.name));
    Some(lines.ok_or_else(gone))
}

/// `GET /topics/NAME/download`, with the query of the page: the records that its search has found, whole, as
/// `quorate consume --format json` prints them, by partition and offset. The download fails if one of them cannot be read
/// any more.
pub(crate) async fn download(Extension(console): Extension<Console>, uri: Uri) -> Response {
    let address = PageAddress::of(&uri);
    let segments = address.segments();
    let name = segments.get(1).map(String::as_str).unwrap_or_default();
    let topic = match console
        .caller()
        .topics()
        .to(Operation::Read)
        .known(TopicKey::Name(name))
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
    let Some(mut places) = searches.places(console.caller(), &wanted(&topic, &address)) else {
        return refuse(
            StatusCode::NOT_FOUND,
            "The search results have expired. Reload the page to search again.",
        );
    };
    let Some(permit) = searches.admit_download(console.caller()) else {
        let why = "Too many downloads are in progress. Try again later.";
        return refuse(StatusCode::SERVICE_UNAVAILABLE, why);
    };
    places.sort_unstable();
    let headers = [
        (CONTENT_TYPE, "application/x-ndjson".to_owned()),
        (
            CONTENT_DISPOSITION,
            format!("attachment; filename=\"{}.ndjson\"", topic.name),
        ),
    ];
    let left = (places.into_iter().peekable(), console, topic, permit);
    let lines = stream::unfold(left, |(mut places, console, topic, permit)| async move {
        let lines = next_lines(&console, &topic, &mut places).await?;
        Some((lines, (places, console, topic, permit)))
    });
    (headers, Body::from_stream(lines)).into_response()
}
