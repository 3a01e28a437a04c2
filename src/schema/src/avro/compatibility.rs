//! Whether one schema, the *reader*, can read the records of another, the *writer* (SR-7). The verdicts are those of
//! Java's `SchemaCompatibility`.

use std::collections::HashMap;

use super::failure::{abbreviate, list};
use super::types::{AvroSchema, Body, Definition, Enum, Kind, Primitive, RecordField, Type};
use crate::MAX_INCOMPATIBILITIES;
use crate::error::Direction;
use crate::error::Incompatibility;

/// Their paths are relative to the types that were compared.
type Problems = Vec<Incompatibility>;

pub(super) fn compare(new: &AvroSchema, old: &AvroSchema, direction: Direction) -> Problems {
    let (reader, writer) = match direction {
        Direction::Backward => (new, old),
        Direction::Forward => (old, new),
    };
    let mut comparison = AvroComparison {
        reader,
        writer,
        direction,
        results: HashMap::new(),
    };

    let problems = comparison.compare_types(&reader.root, &writer.root);
    within(&abbreviate(new.simple_name(&new.root)), problems)
}

struct AvroComparison<'a> {
    reader: &'a AvroSchema,
    writer: &'a AvroSchema,
    direction: Direction,
    /// The result for each pair of named types. A pair has no problems while it is being compared, which ends recursion.
    results: HashMap<(usize, usize), Problems>,
}

impl AvroComparison<'_> {
    fn compare_types(&mut self, reader: &Type, writer: &Type) -> Problems {
        match (&reader.kind, &writer.kind) {
            (_, Kind::Union(branches)) => {
                let mut problems = Problems::new();
                for branch in branches {
                    let branch_problems = self.compare_branch(reader, branch);
                    append(&mut problems, branch_problems);
                }
                problems
            }
            (Kind::Union(_), _) => self.compare_branch(reader, writer),
            _ if !self.corresponds(reader, writer) => self.mismatch(reader, writer),
            (Kind::Array(reader), Kind::Array(writer)) => {
                within("[]", self.compare_types(reader, writer))
            }
            (Kind::Map(reader), Kind::Map(writer)) => {
                within("{}", self.compare_types(reader, writer))
            }
            (Kind::Named(reader), Kind::Named(writer)) => self.compare_named(*reader, *writer),
            _ => Problems::new(),
        }
    }

    /// Compares two types of which at least one is, or belongs to, a union. `writer` is not a union itself.
    fn compare_branch(&mut self, reader: &Type, writer: &Type) -> Problems {
        let branches = match &reader.kind {
            Kind::Union(branches) => branches,
            _ => std::slice::from_ref(reader),
        };

        let mut first_problems = None;
        for branch in branches {
            if self.corresponds(branch, writer) {
                let problems = self.compare_types(branch, writer);
                if problems.is_empty() {
                    return problems;
                }
                first_problems.get_or_insert(problems);
            }
        }

        first_problems.unwrap_or_else(|| {
            let name = describe(self.writer, writer);
            let remedy = match self.direction {
                Direction::Backward => format!("use a union that includes {name}"),
                Direction::Forward => format!("do not use {name} here"),
            };
            let (reading, writing) = self.roles();
            problem(
                format!("{writing} allows {name}, but {reading} does not"),
                remedy,
            )
        })
    }

    /// Whether the types match, without regard to what they contain.
    fn corresponds(&self, reader: &Type, writer: &Type) -> bool {
        match (&reader.kind, &writer.kind) {
            (Kind::Primitive(reader), Kind::Primitive(writer)) => can_read(*reader, *writer),
            (Kind::Array(_), Kind::Array(_)) | (Kind::Map(_), Kind::Map(_)) => true,
            (Kind::Named(reader), Kind::Named(writer)) => {
                let reader = &self.reader.definitions[*reader];
                let writer = &self.writer.definitions[*writer];
                reader.body.keyword() == writer.body.keyword()
                    && (reader.name.simple() == writer.name.simple()
                        || reader.aliases.contains(&writer.name))
            }
            _ => false,
        }
    }

    fn mismatch(&mut self, reader: &Type, writer: &Type) -> Problems {
        if let (Kind::Named(reader_index), Kind::Named(writer_index)) = (&reader.kind, &writer.kind)
        {
            let reader = &self.reader.definitions[*reader_index];
            let writer = &self.writer.definitions[*writer_index];
            if reader.body.keyword() == writer.body.keyword() {
                let mut problems = self.renamed(reader, writer);
                append(
                    &mut problems,
                    self.compare_named(*reader_index, *writer_index),
                );
                return problems;
            }
        }

        let (new, old) =
            self.new_and_old(describe(self.reader, reader), describe(self.writer, writer));
        problem(
            format!("the type is {new} in the new schema, but {old} in the old schema"),
            format!("change the type back to {old}"),
        )
    }

    fn renamed(&self, reader: &Definition, writer: &Definition) -> Problems {
        let keyword = reader.body.keyword();
        let (new, old) = self.new_and_old(
            abbreviate(reader.name.full()),
            abbreviate(writer.name.full()),
        );

        // An alias without a namespace takes that of its type, so it cannot name a type that has none.
        let can_be_alias =
            !writer.name.namespace().is_empty() || reader.name.namespace().is_empty();
        let remedy = if self.direction == Direction::Backward && can_be_alias {
            format!("keep the name, or add \"{old}\" to the aliases of {new}")
        } else {
            format!("keep the name {old}")
        };
        problem(
            format!("the {keyword} is named {new} in the new schema, but {old} in the old schema"),
            remedy,
        )
    }

    fn compare_named(&mut self, reader: usize, writer: usize) -> Problems {
        let pair = (reader, writer);
        if let Some(problems) = self.results.get(&pair) {
            return problems.clone();
        }
        self.results.insert(pair, Problems::new());

        let reader = &self.reader.definitions[reader].body;
        let writer = &self.writer.definitions[writer].body;
        let problems = match (reader, writer) {
            (Body::Record { fields: reader, .. }, Body::Record { fields: writer, .. }) => {
                self.compare_fields(reader, writer)
            }
            (Body::Enum(reader), Body::Enum(writer)) => self.compare_symbols(reader, writer),
            (Body::Fixed { size: reader, .. }, Body::Fixed { size: writer, .. })
                if reader != writer =>
            {
                let (new, old) = self.new_and_old(reader, writer);
                problem(
                    format!("the size is {new} in the new schema, but {old} in the old schema"),
                    format!("change the size back to {old}"),
                )
            }
            _ => Problems::new(),
        };

        self.results.insert(pair, problems.clone());
        problems
    }

    fn compare_fields(&mut self, reader: &[RecordField], writer: &[RecordField]) -> Problems {
        let writer: HashMap<_, _> = writer.iter().map(|field| (&field.name, field)).collect();

        let mut problems = Problems::new();
        for field in reader {
            let aliases = field.aliases.iter().filter(|alias| **alias != field.name);
            let sources: Vec<_> = std::iter::once(&field.name)
                .chain(aliases)
                .filter_map(|name| writer.get(name).copied())
                .collect();

            let field_problems = match sources[..] {
                [] if field.default.is_some() => continue,
                [] => self.missing_field(),
                [source] => self.compare_types(&field.avro_type, &source.avro_type),
                _ => self.ambiguous_field(&sources),
            };
            let step = format!(".{}", abbreviate(&field.name));
            append(&mut problems, within(&step, field_problems));
        }
        problems
    }

    fn missing_field(&self) -> Problems {
        match self.direction {
            Direction::Backward => problem(
                "the new schema adds this field without a default",
                "give the field a default, or add its old name to its aliases if it was renamed",
            ),
            Direction::Forward => problem(
                "the new schema lacks this field, which has no default in the old schema",
                "keep the field",
            ),
        }
    }

    fn ambiguous_field(&self, sources: &[&RecordField]) -> Problems {
        let names = list(sources.iter().map(|field| field.name.as_str()));
        let (reading, writing) = self.roles();
        problem(
            format!(
                "with its aliases, this field of {reading} matches several fields of {writing}: {names}"
            ),
            match self.direction {
                Direction::Backward => "remove aliases until it matches only one",
                Direction::Forward => "keep only one of these fields",
            },
        )
    }

    fn compare_symbols(&self, reader: &Enum, writer: &Enum) -> Problems {
        let symbols = writer.symbols.iter().map(String::as_str);
        let missing = list(symbols.filter(|symbol| !reader.positions.contains_key(*symbol)));
        if missing.is_empty() || reader.default.is_some() {
            return Problems::new();
        }

        match self.direction {
            Direction::Backward => problem(
                format!("the enum in the new schema lacks symbols of the old schema: {missing}"),
                "keep these symbols, or give the enum a default",
            ),
            Direction::Forward => problem(
                format!(
                    "the new schema adds symbols to an enum that has no default in the old schema: {missing}"
                ),
                "remove these symbols",
            ),
        }
    }

    fn new_and_old<T>(&self, reader: T, writer: T) -> (T, T) {
        match self.direction {
            Direction::Backward => (reader, writer),
            Direction::Forward => (writer, reader),
        }
    }

    /// The names of the reader and the writer in messages.
    fn roles(&self) -> (&'static str, &'static str) {
        match self.direction {
            Direction::Backward => ("the new schema", "the old schema"),
            Direction::Forward => ("the old schema", "the new schema"),
        }
    }
}

fn can_read(reader: Primitive, writer: Primitive) -> bool {
    use Primitive::{Bytes, Double, Float, Int, Long, String};
    reader == writer
        || matches!(
            (reader, writer),
            (Long, Int)
                | (Float, Int | Long)
                | (Double, Int | Long | Float)
                | (Bytes, String)
                | (String, Bytes)
        )
}

fn describe(schema: &AvroSchema, avro_type: &Type) -> String {
    let name = abbreviate(schema.type_name(avro_type));
    match avro_type.kind {
        Kind::Named(index) => format!("{} {name}", schema.definitions[index].body.keyword()),
        _ => name,
    }
}

fn problem(reason: impl Into<String>, remedy: impl Into<String>) -> Problems {
    vec![Incompatibility {
        path: String::new(),
        reason: reason.into(),
        remedy: remedy.into(),
    }]
}

fn within(prefix: &str, mut problems: Problems) -> Problems {
    for problem in &mut problems {
        problem.path.insert_str(0, prefix);
    }
    problems
}

fn append(problems: &mut Problems, more: Problems) {
    problems.extend(more);
    problems.truncate(MAX_INCOMPATIBILITIES);
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use super::*;

    fn messages(new: &str, old: &str, direction: Direction) -> Vec<String> {
        let new = AvroSchema::parse(new, &[]).unwrap();
        let old = AvroSchema::parse(old, &[]).unwrap();
        compare(&new, &old, direction)
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    fn order(item_fields: &str) -> String {
        let item = format!(r#"{{"type":"record","name":"Item","fields":[{item_fields}]}}"#);
        let items =
            format!(r#"{{"name":"items","type":["null",{{"type":"array","items":{item}}}]}}"#);
        format!(r#"{{"type":"record","name":"shop.Order","fields":[{items}]}}"#)
    }

    #[test]
    fn a_problem_has_a_path_and_a_remedy_for_its_direction() {
        let old = order(r#"{"name":"price","type":"int"},{"name":"code","type":"string"}"#);
        let new = order(r#"{"name":"price","type":"long"},{"name":"sku","type":"string"}"#);

        assert_eq!(
            messages(&new, &old, Direction::Backward),
            [
                "Order.items[].sku: the new schema adds this field without a default; \
              give the field a default, or add its old name to its aliases if it was renamed"
            ]
        );
        assert_eq!(
            messages(&new, &old, Direction::Forward),
            [
                "Order.items[].price: the type is long in the new schema, but int in the old schema; \
                 change the type back to int",
                "Order.items[].code: the new schema lacks this field, which has no default in the old schema; \
                 keep the field",
            ]
        );
    }

    #[test]
    fn a_branch_can_be_added_only_for_the_reader() {
        let nullable = r#"["null","int"]"#;
        assert!(messages(nullable, r#""int""#, Direction::Backward).is_empty());
        assert_eq!(
            messages(nullable, r#""int""#, Direction::Forward),
            [
                "union: the new schema allows null, but the old schema does not; do not use null here"
            ]
        );
    }

    #[test]
    fn aliases_and_defaults_help_only_the_reader() {
        let old = r#"{"type":"enum","name":"a.Color","symbols":["RED","BLUE"]}"#;
        let new = r#"{"type":"enum","name":"b.Hue","aliases":["a.Color"],"symbols":["RED","PINK"],"default":"RED"}"#;
        assert!(messages(new, old, Direction::Backward).is_empty());
        assert_eq!(messages(new, old, Direction::Forward).len(), 2);
    }

    #[test]
    fn recursive_types_are_compared_once() {
        let old = order(r#"{"name":"parent","type":"Order"},{"name":"n","type":"int"}"#);
        let new = order(r#"{"name":"parent","type":"Order"},{"name":"n","type":"double"}"#);
        assert!(messages(&new, &old, Direction::Backward).is_empty());
        assert_eq!(messages(&new, &old, Direction::Forward).len(), 1);
    }

    #[test]
    fn a_field_must_not_match_two_others() {
        let old = order(r#"{"name":"a","type":"int"},{"name":"b","type":"int"}"#);
        let new = order(r#"{"name":"a","type":"int","aliases":["b"]}"#);
        assert!(messages(&new, &old, Direction::Backward)[0].contains("several fields"));
    }

    #[test]
    fn the_number_of_problems_is_limited() {
        let fields: Vec<_> = (0..50)
            .map(|index| format!(r#"{{"name":"f{index}","type":"int"}}"#))
            .collect();
        let problems = messages(&order(&fields.join(",")), &order(""), Direction::Backward);
        assert_eq!(problems.len(), MAX_INCOMPATIBILITIES);
    }
}
