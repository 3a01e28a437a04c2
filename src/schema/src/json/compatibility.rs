//! Decides whether one schema, the *reader*, accepts every record of another, the *writer* (SR-9).
//!
//! Only [`covers`] decides. The rest of this module looks for the change that explains a refusal.

use std::collections::{BTreeSet, HashSet};
use std::{ptr, slice};

use jsonschema::Draft;
use jsonschema::canonical::{self, Containment};
use serde_json::Value;

use super::flat::FlatSchema;
use super::rules::{BOUNDS, entries, strings};
use super::values::{self, quote};
use crate::MAX_INCOMPATIBILITIES;
use crate::error::Direction;
use crate::error::Incompatibility;

/// The maximum number of changed subschemas to examine. It bounds the time and the stack that an explanation takes.
const MAX_EXAMINED: usize = 100;

static ANYTHING: Value = Value::Bool(true);

pub(super) fn incompatibilities(
    new: &FlatSchema,
    old: &FlatSchema,
    direction: Direction,
) -> Vec<Incompatibility> {
    let (reader, writer) = match direction {
        Direction::Backward => (new, old),
        Direction::Forward => (old, new),
    };
    let mut comparison = JsonComparison {
        reader,
        writer,
        direction,
        examined: HashSet::new(),
        incompatibilities: Vec::new(),
    };

    comparison.compare(reader.root(), writer.root(), "#");
    comparison.incompatibilities.truncate(MAX_INCOMPATIBILITIES);
    comparison.incompatibilities
}

/// `None` if the library can prove neither answer.
fn covers(reader: &Value, writer: &Value) -> Option<bool> {
    let canonicalize = |schema| {
        canonical::options()
            .offline()
            .with_draft(Draft::Draft202012)
            .canonicalize(schema)
            .ok()
    };
    match canonicalize(reader)?.covers(&canonicalize(writer)?).ok()? {
        Containment::Yes => Some(true),
        Containment::No => Some(false),
        Containment::Unknown(_) => None,
    }
}

/// What makes the reader reject a record of the writer.
enum Problem<'a> {
    /// Only the reader declares the property, and the writer's object is open.
    Undeclared,
    /// Only the writer declares the property, and the reader's object is closed.
    Forbidden,
    Required,
    Closed,
    Type {
        reader: String,
        writer: String,
    },
    /// The reader's enum lacks this value.
    EnumValue(&'a Value),
    /// The reader has a stricter value for the keyword, or the writer has none.
    Keyword {
        keyword: &'a str,
        reader: &'a Value,
        writer: Option<&'a Value>,
    },
    Other,
    Unproved,
}

struct JsonComparison<'a> {
    reader: &'a FlatSchema,
    writer: &'a FlatSchema,
    direction: Direction,
    examined: HashSet<(*const Value, *const Value)>,
    incompatibilities: Vec<Incompatibility>,
}

impl JsonComparison<'_> {
    /// Reports at least one problem, unless the subschemas are compatible or need not be examined. The roots always are.
    fn compare(&mut self, reader: &Value, writer: &Value, path: &str) {
        self.compare_or(reader, writer, path, None);
    }

    /// Reports `problem` instead of looking for the cause, if there is one.
    fn compare_or(
        &mut self,
        reader: &Value,
        writer: &Value,
        path: &str,
        problem: Option<Problem<'_>>,
    ) {
        let count = self.incompatibilities.len();
        if count >= MAX_INCOMPATIBILITIES || self.examined.len() >= MAX_EXAMINED {
            return;
        }

        let reader = self.reader.dereference(reader);
        let writer = self.writer.dereference(writer);
        let reader_document = self.reader.extract(reader);
        let writer_document = self.writer.extract(writer);
        if reader_document == writer_document
            || !self
                .examined
                .insert((ptr::from_ref(reader), ptr::from_ref(writer)))
        {
            return;
        }
        let fallback = match covers(&reader_document, &writer_document) {
            Some(true) => return,
            Some(false) => Problem::Other,
            None => Problem::Unproved,
        };

        if problem.is_none() {
            self.explain(reader, writer, path);
        }
        if self.incompatibilities.len() == count {
            self.report(path, problem.unwrap_or(fallback));
        }
    }

    fn explain(&mut self, reader: &Value, writer: &Value, path: &str) {
        if let Some(problem) = type_problem(reader, writer).or_else(|| enum_problem(reader, writer))
        {
            return self.report(path, problem);
        }
        // The writer's restrictions could be in its subschemas, so a missing keyword would prove nothing.
        if ["$ref", "allOf", "anyOf", "oneOf", "enum", "const"]
            .iter()
            .any(|keyword| writer.get(keyword).is_some())
        {
            return;
        }

        for problem in keyword_problems(reader, writer) {
            self.report(path, problem);
        }
        self.explain_properties(reader, writer, path);
        if let Some(items) = reader.get("items") {
            let path = format!("{path}/items");
            self.compare(items, writer.get("items").unwrap_or(&ANYTHING), &path);
        }
    }

    fn explain_properties(&mut self, reader: &Value, writer: &Value, path: &str) {
        let path_of = |name: &str| format!("{path}/properties/{}", values::pointer_segment(name));

        let always_written: HashSet<&str> = strings(&writer["required"]).collect();
        for name in strings(&reader["required"]) {
            if !always_written.contains(name) {
                self.report(&path_of(name), Problem::Required);
            }
        }

        let reader_rest = reader.get("additionalProperties").unwrap_or(&ANYTHING);
        let writer_rest = writer.get("additionalProperties").unwrap_or(&ANYTHING);
        let has_patterns = |schema: &Value| schema.get("patternProperties").is_some();
        let properties = entries(&reader["properties"]).chain(entries(&writer["properties"]));
        for name in properties.map(|(name, _)| name).collect::<BTreeSet<_>>() {
            let path = path_of(name);
            match (
                reader["properties"].get(name),
                writer["properties"].get(name),
            ) {
                (Some(reader), Some(writer)) => self.compare(reader, writer, &path),
                (Some(reader), None) if !has_patterns(writer) && *writer_rest != false => {
                    self.compare_or(reader, writer_rest, &path, Some(Problem::Undeclared));
                }
                (None, Some(writer)) if !has_patterns(reader) && *reader_rest != true => {
                    let problem = (*reader_rest == false).then_some(Problem::Forbidden);
                    self.compare_or(reader_rest, writer, &path, problem);
                }
                _ => {}
            }
        }

        if *reader_rest != true {
            let path = format!("{path}/additionalProperties");
            let problem = (*reader_rest == false).then_some(Problem::Closed);
            self.compare_or(reader_rest, writer_rest, &path, problem);
        }
    }

    fn report(&mut self, path: &str, problem: Problem<'_>) {
        let (reason, remedy) = match self.direction {
            Direction::Backward => problem.when_new_reads(),
            Direction::Forward => problem.when_old_reads(),
        };
        self.incompatibilities.push(Incompatibility {
            path: path.to_owned(),
            reason,
            remedy,
        });
    }
}

fn type_problem<'a>(reader: &Value, writer: &Value) -> Option<Problem<'a>> {
    let reader: Vec<&str> = strings(reader.get("type")?).collect();
    let writer: Vec<&str> = strings(writer.get("type")?).collect();
    let is_read =
        |name: &&str| reader.contains(name) || *name == "integer" && reader.contains(&"number");
    if writer.iter().all(is_read) {
        return None;
    }
    Some(Problem::Type {
        reader: reader.join(" or "),
        writer: writer.join(" or "),
    })
}

fn enum_problem<'a>(reader: &Value, writer: &'a Value) -> Option<Problem<'a>> {
    fn allowed(schema: &Value) -> Option<&[Value]> {
        match schema.get("const") {
            Some(value) => Some(slice::from_ref(value)),
            None => schema["enum"].as_array().map(Vec::as_slice),
        }
    }

    let keys: HashSet<_> = allowed(reader)?.iter().map(values::equality_key).collect();
    let is_missing = |value: &&Value| !keys.contains(&values::equality_key(value));
    allowed(writer)?
        .iter()
        .find(is_missing)
        .map(Problem::EnumValue)
}

fn keyword_problems<'a>(reader: &'a Value, writer: &'a Value) -> Vec<Problem<'a>> {
    let mut keywords = vec!["type", "enum", "const"];
    keywords.retain(|keyword| writer.get(keyword).is_none());
    for keyword in ["pattern", "multipleOf", "uniqueItems"] {
        if reader[keyword] != writer[keyword] && reader[keyword] != false {
            keywords.push(keyword);
        }
    }
    for bound in &BOUNDS {
        let is_as_strict = match (&reader[bound.keyword], &writer[bound.keyword]) {
            (Value::Number(reader), Value::Number(writer)) => {
                let ordering = values::compare(writer, reader);
                ordering.is_eq() || (bound.allows)(ordering)
            }
            _ => false,
        };
        if !is_as_strict {
            keywords.push(bound.keyword);
        }
    }

    let problem = |keyword| {
        Some(Problem::Keyword {
            keyword,
            reader: reader.get(keyword)?,
            writer: writer.get(keyword),
        })
    };
    keywords.into_iter().filter_map(problem).collect()
}

fn show(value: &Value) -> String {
    quote(&value.to_string())
}

impl Problem<'_> {
    /// The reason and the remedy if the new schema is the reader.
    fn when_new_reads(&self) -> (String, String) {
        let (reason, remedy) = match self {
            Self::Undeclared => (
                "the new schema adds this property, but the old schema allows additional properties, so its records may already have it with any value",
                "remove the property or let it accept any value (only an object with \"additionalProperties\": false can gain properties safely)",
            ),
            Self::Forbidden => (
                "the new schema removes this property of the old schema, and does not allow additional properties",
                "keep the property as an optional one",
            ),
            Self::Required => (
                "the new schema requires this property, but the old schema does not",
                "remove it from \"required\"",
            ),
            Self::Closed => (
                "the new schema forbids additional properties, but the old schema allows them",
                "allow additional properties",
            ),
            Self::Type { reader, writer } => {
                return (
                    format!(
                        "the type is {reader} in the new schema, but {writer} in the old schema"
                    ),
                    format!("keep accepting the type {writer}"),
                );
            }
            Self::EnumValue(value) => {
                let value = show(value);
                return (
                    format!(
                        "the new schema does not allow the value {value}, but the old schema does"
                    ),
                    format!("keep {value} among the allowed values"),
                );
            }
            Self::Keyword {
                keyword,
                reader,
                writer,
            } => {
                let reason = format!(
                    "\"{keyword}\" is {} in the new schema, but {} in the old schema",
                    show(reader),
                    writer.map_or("not set".to_owned(), show)
                );
                return match writer {
                    Some(writer) => (
                        reason,
                        format!("set \"{keyword}\" back to {}", show(writer)),
                    ),
                    None => (reason, format!("remove \"{keyword}\"")),
                };
            }
            Self::Other => (
                "the new schema rejects values that the old schema allows",
                "make this part accept everything that it accepted before",
            ),
            Self::Unproved => (
                "it could not be proved that the new schema accepts every value that the old schema allows",
                "leave this part unchanged, or change it in a simpler way",
            ),
        };
        (reason.to_owned(), remedy.to_owned())
    }

    /// The reason and the remedy if the old schema is the reader.
    fn when_old_reads(&self) -> (String, String) {
        let (reason, remedy) = match self {
            Self::Undeclared => (
                "the new schema removes this property and allows additional properties, so its records may have it with a value that the old schema rejects",
                "keep the property, or set \"additionalProperties\" to false",
            ),
            Self::Forbidden => (
                "the new schema adds this property, but the old schema does not allow additional properties",
                "remove the property",
            ),
            Self::Required => (
                "the old schema requires this property, but the new schema does not",
                "keep it in \"required\"",
            ),
            Self::Closed => (
                "the new schema allows additional properties, but the old schema forbids them",
                "set \"additionalProperties\" to false",
            ),
            Self::Type { reader, writer } => {
                return (
                    format!(
                        "the type is {writer} in the new schema, but {reader} in the old schema"
                    ),
                    format!("allow only the type {reader}"),
                );
            }
            Self::EnumValue(value) => {
                let value = show(value);
                return (
                    format!("the new schema allows the value {value}, but the old schema does not"),
                    format!("remove {value} from the allowed values"),
                );
            }
            Self::Keyword {
                keyword,
                reader,
                writer,
            } => {
                let reader = show(reader);
                let writer = writer.map_or("not set".to_owned(), show);
                return (
                    format!(
                        "\"{keyword}\" is {writer} in the new schema, but {reader} in the old schema"
                    ),
                    format!("set \"{keyword}\" back to {reader}"),
                );
            }
            Self::Other => (
                "the new schema allows values that the old schema rejects",
                "make this part allow only what it allowed before",
            ),
            Self::Unproved => (
                "it could not be proved that the old schema accepts every value that the new schema allows",
                "leave this part unchanged, or change it in a simpler way",
            ),
        };
        (reason.to_owned(), remedy.to_owned())
    }
}
