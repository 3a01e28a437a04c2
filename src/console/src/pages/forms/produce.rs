//! The form that produces a record. A copy of a record that is submitted unchanged has the same bytes (console M3).
//!
//! Browsers change what a text field contains: they replace NUL, rewrite line breaks, and cannot tell null from empty. A
//! record that would not survive that is edited as JSON instead, in the format of `quorate consume --format json`.

mod encoding;

use maud::{Html, html};
use quorate_gateway::Caller;
use quorate_metadata::Topic;
use quorate_record::{InputRecord, Record, RecordHeader, put_record};
use quorate_types::RecordPart;
use serde_json::Map;

use self::encoding::Encoding;
use super::{Change, find, post, static_page, topic_fields};
use crate::address::PageUrl;
use crate::console::Console;
use crate::decoding::decode_record;
use crate::form::{Form, FormError};
use crate::format::indented;
use crate::layout::{Page, Tab};
use crate::pages::NotFound;
use crate::pages::messages::record;
use crate::pages::topic_frame::{TopicTab, frame};

/// The maximum size of a record that can be edited. Escaping makes its text up to seven times as large (SEC-35).
const MAX_BYTES: usize = 2 << 20;
const MAX_HEADERS: usize = 10_000;

/// A record in the form's text fields.
#[derive(Default)]
struct TextFields<'a> {
    key: &'a str,
    value: &'a str,
    is_tombstone: bool,
    headers: String,
}

impl<'a> TextFields<'a> {
    /// Returns `None` unless submitting the fields would result in exactly this key, value and headers.
    fn of(record: &'a Record) -> Option<Self> {
        let text = |bytes: Option<&'a [u8]>| plain_text(bytes.unwrap_or_default());
        let mut lines = Vec::new();
        for header in record.headers.iter() {
            let value = plain_text(header.value.as_deref()?)?;
            lines.push(format!("{}: {value}", header.key));
        }
        let fields = Self {
            key: text(record.key.as_deref())?,
            value: text(record.value.as_deref())?,
            is_tombstone: record.value.is_none(),
            headers: lines.join("\n"),
        };

        // A name with the replacement character may stand for bytes that are not UTF-8.
        let is_plain = !fields.key.contains('\n')
            && plain_text(fields.headers.as_bytes()).is_some()
            && !fields.headers.contains(char::REPLACEMENT_CHARACTER);
        let copy = fields.parse().ok()?;
        let is_same =
            copy.key.as_deref() == record.key.as_deref() && copy.headers == record.headers.to_vec();
        (is_plain && is_same).then_some(fields)
    }

    fn parse(&self) -> Result<InputRecord, FormError> {
        let lines = self.headers.lines().filter(|line| !line.trim().is_empty());
        let headers = lines.map(|line| {
            let (name, value) = line
                .split_once(':')
                .ok_or(FormError::at("headers", "enter each header as name: value"))?;
            Ok(RecordHeader {
                key: name.trim().to_owned(),
                value: Some(value.trim().to_owned().into()),
            })
        });

        // Browsers submit line breaks as CRLF.
        let value = self.value.replace("\r\n", "\n");
        Ok(InputRecord {
            key: (!self.key.is_empty()).then(|| self.key.to_owned().into()),
            value: (!self.is_tombstone).then(|| value.into()),
            headers: headers.collect::<Result<_, FormError>>()?,
            ..InputRecord::default()
        })
    }

    fn render(&self, form: &Form) -> Html {
        let is_tombstone = self.is_tombstone || form.get("deletes").is_some();
        // HTML drops a line break that directly follows `<textarea>`, which must not be the value's own.
        html! {
            (form.field("key", "Key", &html! { input name="key" value=(form.value("key", self.key)) placeholder="optional"; }))
            (form.field("value", "Value", &html! { textarea name="value" rows="8" { "\n" (form.value("value", self.value)) } }))
            label.check { input type="checkbox" name="deletes" checked[is_tombstone]; " Tombstone (a null value, which deletes the key from a compacted topic)" }
            (form.field("headers", "Headers, one per line", &html! { textarea name="headers" rows="2" placeholder="source: checkout" { (form.value("headers", &self.headers)) } }))
        }
    }
}

/// The bytes as text, if they are UTF-8 without control characters other than line feeds and tabs.
fn plain_text(bytes: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(bytes).ok()?;
    let is_unsafe = |char: char| char.is_control() && !matches!(char, '\n' | '\t');
    (!text.contains(is_unsafe)).then_some(text)
}

/// The key, the value and the headers of a record as JSON.
fn as_json(record: &Record) -> String {
    let mut object = Map::new();
    put_record(&mut object, record);
    object.remove("offset");
    object.remove("timestamp_ms");
    format!("{:#}", serde_json::Value::Object(object))
}

fn json_field(form: &Form, json: &str) -> Html {
    html! {
        p.q {
            "Text fields would change this record's bytes, so it is shown as JSON. Bytes that are not UTF-8 are in "
            code { "key_base64" } " or " code { "value_base64" } "."
        }
        (form.field("record", "Record", &html! { textarea name="record" rows="14" spellcheck="false" { (form.value("record", json)) } }))
    }
}

/// Parses the record in a submitted form, and encodes it with the schemas that the form names.
pub(crate) async fn submitted_record(
    caller: &Caller,
    form: &PageUrl,
) -> Result<InputRecord, FormError> {
    let mut record = parse_record(form)?;
    encoding::apply(caller, form, &mut record).await?;
    Ok(record)
}

fn parse_record(form: &PageUrl) -> Result<InputRecord, FormError> {
    let field = |name| form.get(name).unwrap_or_default();
    if form.has("record") {
        let result = serde_json::from_str(field("record"));
        return result.map_err(|error| FormError::at("record", error.to_string()));
    }

    let fields = TextFields {
        key: field("key"),
        value: field("value"),
        is_tombstone: form.get("deletes").is_some(),
        headers: field("headers").to_owned(),
    };
    fields.parse()
}

fn fits_form(record: &Record) -> bool {
    record.content_len() <= MAX_BYTES && record.headers.len() <= MAX_HEADERS
}

/// Reads the record to copy, if the page names one. Fails unless it can be copied, because an empty form in its place
/// would produce an empty record.
async fn original(
    console: &Console,
    topic: &Topic,
    form: &Form,
) -> Result<Option<Record>, NotFound> {
    let Some((partition, offset)) = form.get("copy").and_then(record::parse_position) else {
        return Ok(None);
    };

    let problem = match record::read(console, topic, partition, offset).await {
        Ok(Some(record)) if fits_form(&record) => return Ok(Some(record)),
        Ok(Some(_)) => "is too large for this form. Use `quorate consume --format json` and \
             `quorate produce --input-format json` instead"
            .to_owned(),
        Ok(None) => "no longer exists".to_owned(),
        Err(reason) => format!("cannot be read right now: {reason}"),
    };
    Err(NotFound(format!("The record to copy {problem}.")))
}

/// The schemas with which the form starts.
#[derive(Default)]
struct Encodings {
    key: Encoding,
    value: Encoding,
    /// Whether submitting a copy unchanged would write other bytes than the original has.
    changes_bytes: bool,
}

/// Replaces the parts of a record to copy that have a schema with their JSON, unless that is too large for the form.
async fn decode_for_editing(caller: &Caller, record: &mut Record) -> Encodings {
    let decoded = decode_record(caller, record).await;
    let mut encodings = Encodings::default();
    for (part, bytes, encoding) in [
        (RecordPart::Key, &mut record.key, &mut encodings.key),
        (RecordPart::Value, &mut record.value, &mut encodings.value),
    ] {
        let Some(decoded) = decoded
            .part(part)
            .filter(|decoded| decoded.json.len() <= MAX_BYTES)
        else {
            continue;
        };
        let json = decoded.json.clone();
        let copy = Encoding::of(decoded).encode(caller, part, json.clone().into(), part.name());
        encodings.changes_bytes |= copy.await.ok() != *bytes;

        *encoding = Encoding::of(decoded);
        *bytes = Some(json.into());
    }

    // In the form for JSON records, line breaks would be escaped.
    if let Some(value) = decoded.part(RecordPart::Value)
        && value.json.len() <= MAX_BYTES / 16
        && TextFields::of(record).is_some()
    {
        record.value = Some(indented(&value.json).into());
    }
    encodings
}

/// Renders the form, which may be prefilled from an existing record.
pub(super) async fn page(console: &Console, name: &str, form: &Form) -> Result<Page, NotFound> {
    let topic = find(console, name)?;
    let caller = console.caller();
    let mut original = original(console, &topic, form).await?;
    let encodings = match &mut original {
        Some(_) if form.get("raw").is_some() => Encodings::default(),
        Some(record) => decode_for_editing(caller, record).await,
        None => Encodings {
            key: Encoding::default_for(caller, &topic, RecordPart::Key),
            value: Encoding::default_for(caller, &topic, RecordPart::Value),
            changes_bytes: false,
        },
    };

    let text_fields = match &original {
        Some(record) => TextFields::of(record),
        None if form.values().has("record") => None,
        None => Some(TextFields::default()),
    };
    let (record_fields, mut command) = match text_fields {
        Some(fields) => (
            fields.render(form),
            format!("echo VALUE | quorate produce {name}"),
        ),
        None => (
            json_field(form, &original.as_ref().map(as_json).unwrap_or_default()),
            format!("quorate produce {name} --input-format json"),
        ),
    };
    if encodings.value.is_set() {
        command += " --value-schema";
    }

    let fields = html! {
        (topic_fields(&topic))
        @if encodings.changes_bytes {
            p.warn {
                "Encoding this JSON does not reproduce the record's bytes. For example, the record may have fields that its schema lacks, \
                 or name its schema in a header. " a href=(form.values().with("raw", Some("true"))) { u { "Copy the raw bytes instead" } }
            }
        }
        (record_fields)
        (encoding::fields(caller, form, &encodings.key, &encodings.value))
        (form.field("partition", "Partition", &html! { input name="partition" type="number" min="0" max=(topic.partitions - 1) value=(form.value("partition", "")) placeholder="chosen automatically"; }))
    };
    let change = Change {
        action: "produce",
        button: "Produce",
        is_dangerous: false,
        command: &command,
    };

    let body = html! {
        (frame(console, &topic, TopicTab::None))
        (post(form, &change, &fields))
    };
    Ok(static_page(format!("{name}: produce"), Tab::Topics, body))
}
