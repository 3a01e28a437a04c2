//! Displays one record in full, as JSON, text or a hex dump.

use std::collections::BTreeSet;
use std::fmt::Write;

use maud::{Html, html};
use quorate_metadata::Topic;
use quorate_record::Record;
use quorate_types::words::with_commas;
use quorate_types::{Offset, PartitionId, RecordPart};

use crate::address::{PageUrl, segment};
use crate::console::Console;
use crate::decoding::decode_record;
use crate::format::{indented, size, time, with_code};
use crate::pages::registry::schema_link;
use crate::records::{ReadError, pick, read_batch};
use crate::search::preview;

/// The maximum number of bytes of a value that are shown.
const MAX_SHOWN: usize = 64 << 10;
/// The maximum number of raw bytes that are shown of a decoded key.
const MAX_SHOWN_KEY: usize = 128;
/// The maximum number of headers that are shown.
const MAX_SHOWN_HEADERS: usize = 200;

/// Parses a record's partition and offset as they appear in a URL, such as `3-1817661184`.
pub(crate) fn parse_position(text: &str) -> Option<(PartitionId, Offset)> {
    let (partition, offset) = text.split_once('-')?;
    Some((
        PartitionId::new(partition.parse().ok()?),
        Offset::new(offset.parse().ok()?),
    ))
}

/// Reads one record, if it still exists.
///
/// # Errors
/// Those of [`read_batch`].
pub(crate) async fn read(
    console: &Console,
    topic: &Topic,
    number: PartitionId,
    offset: Offset,
) -> Result<Option<Record>, ReadError> {
    let caller = console.caller();
    let Ok(partition) = caller.topics().find_cached_partition(topic.clone(), number) else {
        return Ok(None);
    };
    let Some(batch) = read_batch(caller, &partition, offset).await? else {
        return Ok(None);
    };

    let records = pick(caller, batch, BTreeSet::from([offset])).await;
    Ok(records.and_then(|mut records| records.pop()))
}

/// Formats bytes like `hexdump -C`.
fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for (index, line) in bytes.chunks(16).enumerate() {
        // Writing to a string cannot fail.
        let _ = write!(text, "{:06x} ", index * 16);
        for byte in line {
            let _ = write!(text, " {byte:02x}");
        }

        text.extend(std::iter::repeat_n("   ", 16 - line.len()));
        text.push_str("  ");
        text.extend(line.iter().map(|byte| match byte {
            0x20..0x7f => char::from(*byte),
            _ => '.',
        }));
        text.push('\n');
    }
    text
}

/// Returns the names and contents of the views that apply to a value. The first one is the default.
fn views(value: &[u8]) -> Vec<(&'static str, String)> {
    let prefix = &value[..value.len().min(MAX_SHOWN)];
    let mut views = Vec::new();
    if let Ok(text) = std::str::from_utf8(value) {
        let is_json = value.len() <= MAX_SHOWN
            && text.starts_with(['{', '['])
            && quorate_types::parse_json(value).is_ok();
        if is_json {
            views.push(("JSON", indented(text)));
        }
        views.push(("Text", preview(value, MAX_SHOWN)));
    }

    let mut dump = hex(prefix);
    if prefix.len() < value.len() {
        dump.push('…');
    }
    // A browser hides or drops control characters, such as those that frame an Avro record.
    let is_binary = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
    let position = if prefix.iter().any(is_binary) {
        0
    } else {
        views.len()
    };
    views.insert(position, ("Hex", dump));
    views
}

/// Renders the record that the URL selects, if any.
pub(super) async fn selected(console: &Console, topic: &Topic, url: &PageUrl) -> Option<Html> {
    let text = url.get("record")?;
    let (partition, offset) = parse_position(text)?;
    let close = html! { a.btn href=(url.with("record", None)) aria-label="Close" { "×" } };
    let result = read(console, topic, partition, offset).await;
    let Ok(Some(record)) = result else {
        return Some(html! {
            aside.one aria-label="The selected record" {
                h2 { "Partition " (partition) ", offset " (with_commas(offset.get())) span.r { (close) } }
                @if let Err(reason) = &result { p.bad { "The record cannot be read right now: " (reason) "." } }
                @else { p.q { "The record no longer exists." } }
            }
        });
    };

    let value = record.value.as_deref();
    let decoded = decode_record(console.caller(), &record).await;
    let mut views = value.map(views).unwrap_or_default();
    if let Some(value) = decoded.part(RecordPart::Value) {
        // With its schema in a header, the value itself can be JSON.
        views.retain(|(name, _)| *name != "JSON");
        views.insert(
            0,
            ("JSON", indented(&preview(value.json.as_bytes(), MAX_SHOWN))),
        );
    }
    let selected_view = views
        .iter()
        .find(|(name, _)| url.get("as") == Some(name))
        .or(views.first());
    let bytes = record.key.as_deref().map_or(0, <[u8]>::len) + value.map_or(0, <[u8]>::len);
    let copy_link = format!(
        "/topics/{}/produce?copy={text}",
        segment(topic.name.as_str())
    );

    Some(html! {
        aside.one aria-label="The selected record" {
            h2 { "Partition " (partition) ", offset " (with_commas(offset.get())) span.r { (close) } }
            dl {
                dt { "Time" } dd { (time(record.timestamp)) }
                @match (record.key.as_deref(), decoded.part(RecordPart::Key)) {
                    (Some(raw), Some(key)) => {
                        dt { "Key" } dd.m { (preview(key.json.as_bytes(), 500)) }
                        dt { "Key bytes" } dd.m { @for byte in raw.iter().take(MAX_SHOWN_KEY) { (format!("{byte:02x} ")) } @if raw.len() > MAX_SHOWN_KEY { "…" } }
                        dt { "Key schema" } dd { (schema_link(console, topic, key)) }
                    }
                    (Some(key), None) => { dt { "Key" } dd.m { (preview(key, 500)) } }
                    (None, _) => { dt { "Key" } dd.m { span.q { "none" } } }
                }
                @if let Some(value) = decoded.part(RecordPart::Value) { dt { "Value schema" } dd { (schema_link(console, topic, value)) } }
                @if !record.headers.is_empty() {
                    dt { "Headers" } dd.m {
                        @for header in record.headers.iter().take(MAX_SHOWN_HEADERS) {
                            (preview(header.key.as_bytes(), 200)) ": " (header.value.as_deref().map(|value| preview(value, 200)).unwrap_or_default()) br;
                        }
                        @if record.headers.len() > MAX_SHOWN_HEADERS {
                            span.q { "and " (with_commas((record.headers.len() - MAX_SHOWN_HEADERS) as u64)) " more" }
                        }
                    }
                }
                dt { "Size" } dd { (size(bytes as u64)) }
            }
            @if let Some(reason) = decoded.problem() { p.warn { "The record cannot be decoded: " (with_code(&preview(reason.to_string().as_bytes(), 500))) "." } }
            @match selected_view {
                None => p.q { "The record is a tombstone: its value is null." },
                Some((name, text)) => {
                    nav.tabs aria-label="Shown as" { @for (other, _) in &views {
                        a href=(url.with("as", Some(other))) aria-current=[(other == name).then_some("true")] { (other) }
                    } }
                    // HTML drops a line break that directly follows `<pre>`.
                    pre { "\n" (text) }
                }
            }
            a.btn href=(copy_link) { "Edit and produce again" }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_shown_with_their_letters() {
        assert_eq!(
            hex(b"ab\x00"),
            format!("000000  61 62 00{}  ab.\n", "   ".repeat(13))
        );
    }

    #[test]
    fn the_views_follow_from_the_value() {
        let names = |value: &[u8]| {
            views(value)
                .iter()
                .map(|(name, _)| *name)
                .collect::<Vec<_>>()
        };
        assert_eq!(names(b"{\"a\":1}"), ["JSON", "Text", "Hex"]);
        assert_eq!(names(b"{oops"), ["Text", "Hex"]);
        assert_eq!(names(&[0xff]), ["Hex"]);
        assert_eq!(names(b"\0\0\0\0\x01"), ["Hex", "Text"]);
        assert_eq!(
            parse_position("3-17"),
            Some((PartitionId::new(3), Offset::new(17)))
        );
    }
}
