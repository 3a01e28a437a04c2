//! The output formats of `quorate consume`.

use std::io::{self, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_client::ConsumerRecords;
use quorate_record::Record;
use quorate_record::record_as_json;
use quorate_types::{InvalidValue, Offset, RecordPart};

use crate::commands::consume::decoder::{Decoded, Decoder};
use crate::failure::Failure;

/// The format in which records are printed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Format {
    /// The parts of a template, followed by a newline.
    Template {
        parts: Vec<TemplatePart>,
        /// Printed for a key or value that is null.
        null: String,
    },
    /// One object per line.
    Json,
    /// The bytes of the values and nothing else.
    Raw,
}

/// A part of a template.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TemplatePart {
    Text(String),
    Field(Field),
}

/// A field of a template.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Field {
    Topic,
    Partition,
    Offset,
    Timestamp,
    TimestampMs,
    Key,
    Value,
    /// The stored bytes, even if they name a schema.
    Hex(RecordPart),
    Base64(RecordPart),
    Headers,
    DeliveryCount,
}

/// A record, and where it came from.
pub(super) struct PrintedRecord<'a> {
    pub(super) topic: &'a str,
    pub(super) partition: u32,
    pub(super) record: &'a Record,
    pub(super) decoded: &'a Decoded,
    /// Only the records of a queue have one.
    pub(super) delivery_count: Option<u32>,
}

impl Format {
    /// Parses `json`, `raw` or a template. A template prints the text `null` in place of a null key or value.
    pub(crate) fn parse(text: &str, null: &str) -> Result<Self, InvalidValue> {
        match text {
            "json" => return Ok(Self::Json),
            "raw" => return Ok(Self::Raw),
            _ => {}
        }

        let mut parts = Vec::new();
        let mut literal = String::new();
        let mut chars = text.chars().peekable();
        while let Some(next) = chars.next() {
            match next {
                '\\' => literal.push(match chars.next() {
                    Some('t') => '\t',
                    Some('n') => '\n',
                    Some('\\') => '\\',
                    other => {
                        return Err(format!(
                            "\\{} is not a valid escape sequence; use \\t, \\n or \\\\",
                            other.unwrap_or(' ')
                        )
                        .into());
                    }
                }),
                '{' | '}' if chars.peek() == Some(&next) => {
                    chars.next();
                    literal.push(next);
                }
                '}' => return Err("unmatched }; write }} for a literal }".into()),
                '{' => {
                    let mut name = String::new();
                    loop {
                        match chars.next() {
                            Some('}') => break,
                            Some(character) => name.push(character),
                            None => {
                                return Err(format!(
                                    "{{{name} is not closed; write {{{{ for a literal {{"
                                )
                                .into());
                            }
                        }
                    }
                    if !literal.is_empty() {
                        parts.push(TemplatePart::Text(std::mem::take(&mut literal)));
                    }
                    parts.push(TemplatePart::Field(field(&name)?));
                }
                other => literal.push(other),
            }
        }

        if !literal.is_empty() {
            parts.push(TemplatePart::Text(literal));
        }
        Ok(Self::Template {
            parts,
            null: null.to_owned(),
        })
    }

    pub(crate) fn has_delivery_count(&self) -> bool {
        let field = TemplatePart::Field(Field::DeliveryCount);
        matches!(self, Self::Template { parts, .. } if parts.contains(&field))
    }

    /// Returns a warning if the template has no fields, and so prints the same text for each record. If it uses the `%`
    /// fields of kcat or rpk, the warning includes a translation.
    pub(crate) fn warning(&self, template: &str) -> Option<String> {
        let Self::Template { parts, .. } = self else {
            return None;
        };
        if parts
            .iter()
            .any(|part| matches!(part, TemplatePart::Field(_)))
        {
            return None;
        }

        let mut translation = String::new();
        let mut explanations = Vec::new();
        let mut chars = template.chars().peekable();
        while let Some(next) = chars.next() {
            let field = if next == '%' {
                chars.peek().and_then(|letter| kcat_field(*letter))
            } else {
                None
            };
            match field {
                Some(name) => {
                    let letter = chars.next().unwrap_or_default();
                    explanations.push(format!("%{letter} is {name}"));
                    translation.push_str(name);
                }
                None => translation.push(next),
            }
        }

        // Every record is followed by a newline anyway.
        let fields = translation.strip_suffix("\\n").unwrap_or(&translation);
        let hint = if explanations.is_empty() {
            "write fields in braces, such as {offset} {value}".to_owned()
        } else {
            format!("{}; use --format '{fields}'", explanations.join(", "))
        };
        let escaped = template.escape_debug();
        Some(format!(
            "--format \"{escaped}\" prints the same text for every record, because it contains \
             no fields; {hint}"
        ))
    }

    /// Prints at most `remaining` matching records with offsets below `until`, and subtracts them from `remaining`.
    /// Returns the number of records printed.
    pub(super) async fn write_all(
        &self,
        out: &mut impl Write,
        decoder: &mut Decoder,
        consumed: &ConsumerRecords,
        until: Option<Offset>,
        remaining: &mut u64,
    ) -> Result<usize, Failure> {
        let mut count = 0;
        for record in &consumed.records {
            if *remaining == 0 || until.is_some_and(|end| record.offset >= end) {
                break;
            }
            let decoded = decoder
                .select(&consumed.topic, consumed.partition, record)
                .await?;
            let Some(decoded) = decoded else { continue };

            let printed = PrintedRecord {
                topic: &consumed.topic,
                partition: consumed.partition.get(),
                record,
                decoded: &decoded,
                delivery_count: None,
            };
            self.write(out, &printed).map_err(Failure::stdout)?;
            *remaining -= 1;
            count += 1;
        }
        Ok(count)
    }

    pub(super) fn write(
        &self,
        out: &mut impl Write,
        printed: &PrintedRecord<'_>,
    ) -> io::Result<()> {
        let record = printed.record;
        match self {
            Self::Raw => out.write_all(record.value.as_deref().unwrap_or_default()),
            Self::Json => write_json(out, printed),
            Self::Template { parts, null } => {
                for part in parts {
                    match part {
                        TemplatePart::Text(text) => out.write_all(text.as_bytes())?,
                        TemplatePart::Field(field) => {
                            write_field(out, *field, null, printed)?;
                        }
                    }
                }
                out.write_all(b"\n")
            }
        }
    }
}

/// Prints a record's bytes, from which `quorate produce` makes an exact copy, followed by what was decoded.
fn write_json(out: &mut impl Write, printed: &PrintedRecord<'_>) -> io::Result<()> {
    let mut object = record_as_json(printed.topic, printed.partition, printed.record);
    if let Some(count) = printed.delivery_count {
        object["delivery_count"] = count.into();
    }

    // Append the decoded text as it is, because parsing it would reorder its fields and round its numbers.
    let mut text = serde_json::to_vec(&object)?;
    text.pop();
    out.write_all(&text)?;
    for part in [RecordPart::Key, RecordPart::Value] {
        let Some(decoded) = printed.decoded.part(part) else {
            continue;
        };
        let name = part.name();
        write!(out, r#","{name}_json":{}"#, decoded.json)?;
        write!(out, r#","{name}_schema_id":{}"#, decoded.id)?;
        if let Some(message) = &decoded.message {
            write!(out, r#","{name}_message":"#)?;
            serde_json::to_writer(&mut *out, message)?;
        }
    }
    out.write_all(b"}\n")
}

/// Returns the template field that corresponds to `%letter` in kcat or rpk.
fn kcat_field(letter: char) -> Option<&'static str> {
    Some(match letter {
        't' => "{topic}",
        'p' => "{partition}",
        'o' => "{offset}",
        'k' => "{key}",
        's' | 'v' => "{value}",
        'h' => "{headers}",
        'T' | 'd' => "{timestamp_ms}",
        _ => return None,
    })
}

fn field(name: &str) -> Result<Field, InvalidValue> {
    Ok(match name {
        "topic" => Field::Topic,
        "partition" => Field::Partition,
        "offset" => Field::Offset,
        "timestamp" => Field::Timestamp,
        "timestamp_ms" => Field::TimestampMs,
        "key" => Field::Key,
        "value" => Field::Value,
        "key:hex" => Field::Hex(RecordPart::Key),
        "value:hex" => Field::Hex(RecordPart::Value),
        "key:base64" => Field::Base64(RecordPart::Key),
        "value:base64" => Field::Base64(RecordPart::Value),
        "headers" => Field::Headers,
        "delivery_count" => Field::DeliveryCount,
        _ => {
            return Err(format!(
                "{{{name}}} is not a field; see `quorate consume --help` for the list of fields"
            )
            .into());
        }
    })
}

fn write_field(
    out: &mut impl Write,
    field: Field,
    null: &str,
    printed: &PrintedRecord<'_>,
) -> io::Result<()> {
    let record = printed.record;
    let text = |part| {
        printed
            .decoded
            .readable(record, part)
            .unwrap_or(null.as_bytes())
    };
    match field {
        Field::Topic => out.write_all(printed.topic.as_bytes()),
        Field::Partition => write!(out, "{}", printed.partition),
        Field::DeliveryCount => write!(out, "{}", printed.delivery_count.unwrap_or(1)),
        Field::Offset => write!(out, "{}", record.offset),
        Field::Timestamp => out.write_all(record.timestamp.to_rfc3339().as_bytes()),
        Field::TimestampMs => write!(out, "{}", record.timestamp.millis()),
        Field::Key => out.write_all(text(RecordPart::Key)),
        Field::Value => out.write_all(text(RecordPart::Value)),
        Field::Hex(part) => match record.part(part) {
            Some(bytes) => bytes.iter().try_for_each(|byte| write!(out, "{byte:02x}")),
            None => out.write_all(null.as_bytes()),
        },
        Field::Base64(part) => match record.part(part) {
            Some(bytes) => out.write_all(STANDARD.encode(bytes).as_bytes()),
            None => out.write_all(null.as_bytes()),
        },
        Field::Headers => {
            for (index, header) in record.headers.iter().enumerate() {
                if index > 0 {
                    out.write_all(b",")?;
                }
                write!(out, "{}=", header.key)?;
                out.write_all(header.value.as_deref().unwrap_or_default())?;
            }
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::Timestamp;
    use serde_json::Value;

    use super::*;

    fn shown(format: &str, value: &'static [u8]) -> String {
        shown_with(format, "", Some(value))
    }

    fn shown_with(format: &str, null: &str, value: Option<&'static [u8]>) -> String {
        let record = Record {
            offset: Offset::new(7),
            timestamp: Timestamp::from_millis(0),
            key: Some("k".into()),
            value: value.map(Into::into),
            headers: quorate_record::Headers::default(),
        };
        let printed = PrintedRecord {
            topic: "t",
            partition: 2,
            record: &record,
            decoded: &Decoded::default(),
            delivery_count: None,
        };
        let mut out = Vec::new();
        Format::parse(format, null)
            .unwrap()
            .write(&mut out, &printed)
            .unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn a_template_shows_fields_and_text() {
        assert_eq!(
            shown("{topic}-{partition}/{offset}\\t{key}={value} {{x}}", b"v"),
            "t-2/7\tk=v {x}\n"
        );
        assert_eq!(shown("raw", b"v"), "v");
        assert_eq!(
            shown("{key:hex} {value:hex} {value:base64}", b"\x00\xff"),
            "6b 00ff AP8=\n"
        );
        assert_eq!(shown_with("{value:hex}", "NULL", None), "NULL\n");
        assert_eq!(shown_with("{value}", "NULL", None), "NULL\n");
        assert_eq!(shown_with("{value}", "NULL", Some(b"")), "\n");
        assert!(Format::parse("{nothing}", "").is_err());
        assert!(Format::parse("\\x", "").is_err());
        for (wrong, says) in [("{value", "not closed"), ("{value}}", "unmatched }")] {
            let why = Format::parse(wrong, "").unwrap_err().to_string();
            assert!(why.contains(says), "{wrong}: {why}");
        }
    }

    #[test]
    fn a_template_without_a_field_gets_a_warning_that_shows_how_to_write_one() {
        let warning = |text: &str| Format::parse(text, "").unwrap().warning(text);
        for fine in ["{value}", "%o {value}", "json", "raw"] {
            assert_eq!(warning(fine), None);
        }
        let of_kcat = warning("%o %v\\n").unwrap();
        let ours = "%o is {offset}, %v is {value}; use --format '{offset} {value}'";
        assert!(of_kcat.ends_with(ours), "{of_kcat}");
        let plain = warning("value 100%").unwrap();
        assert!(plain.ends_with("such as {offset} {value}"), "{plain}");
    }

    #[test]
    fn json_has_bytes_that_are_not_text_as_base64() {
        let text: Value = serde_json::from_str(&shown("json", b"v")).unwrap();
        assert_eq!(text["value"], "v");
        let binary: Value = serde_json::from_str(&shown("json", b"\xff")).unwrap();
        assert_eq!(binary["value_base64"], "/w==");
        assert!(binary.get("value").is_none());
    }
}
