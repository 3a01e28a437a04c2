//! Reads the text of a schema.
//!
//! The crate `apache-avro` is of no use here: it drops properties that the registry must return, and refuses some defaults,
//! aliases and logical types that Java accepts.

use std::collections::{HashMap, HashSet};

use super::failure::{abbreviate, describe};
use super::logical::Logical;
use super::print::{AvroPrinter, PrintStyle};
use super::tree::{Json, JsonMembers, blank_comments, member};
use super::types::{AvroSchema, Body, Definition, Enum, Kind, Name, Primitive, RecordField, Type};
use crate::error::InvalidSchema;
use crate::source::Import;

/// The attributes that are never properties. Java drops those that do not apply to a type.
const TYPE_KEYS: &[&str] = &[
    "aliases",
    "doc",
    "fields",
    "items",
    "name",
    "namespace",
    "size",
    "symbols",
    "type",
    "values",
];
const FIELD_KEYS: &[&str] = &["aliases", "default", "doc", "name", "order", "type"];

/// Each name and alias holds a copy of its namespace, so a long one would multiply the size of a schema.
const MAX_NAMESPACE_BYTES: usize = 1024;

pub(super) fn parse(text: &str, imports: &[Import]) -> Result<AvroSchema, InvalidSchema> {
    let mut parser = AvroParser::default();
    for import in imports {
        parser.parse_text(&import.text).map_err(|error| {
            InvalidSchema(format!("the reference {} is invalid: {error}", import.name))
        })?;
    }
    for definition in parser.definitions.iter_mut().flatten() {
        definition.is_imported = true;
    }

    let schema = AvroSchema {
        root: parser.parse_text(text)?,
        definitions: parser.definitions.into_iter().flatten().collect(),
        source_size: text.len() + imports.iter().map(|i| i.text.len()).sum::<usize>(),
    };

    // Types that are used before their definition are printed at their first use, which can nest them much deeper.
    let mut printer = AvroPrinter::new(&schema, PrintStyle::Java);
    printer.print(&schema.root);
    if printer.is_truncated() {
        return Err(InvalidSchema("its types are nested too deeply".to_owned()));
    }
    Ok(schema)
}

/// Checks that each name is valid, and that none occurs twice.
fn check_names<'a>(
    names: impl IntoIterator<Item = &'a str>,
    kind: &str,
    owner: &str,
) -> Result<(), InvalidSchema> {
    let mut earlier_names = HashSet::new();
    for name in names {
        let problem = if !is_identifier(name) {
            "must start with a letter or _, and have only letters, digits and _"
        } else if !earlier_names.insert(name) {
            "occurs twice"
        } else {
            continue;
        };
        return Err(InvalidSchema(format!(
            "the {kind} \"{}\" of {owner} {problem}",
            abbreviate(name)
        )));
    }
    Ok(())
}

/// As in Java, the letters of all alphabets are allowed.
fn is_identifier(name: &str) -> bool {
    name.starts_with(|first: char| first.is_alphabetic() || first == '_')
        && name
            .chars()
            .all(|character| character.is_alphanumeric() || character == '_')
}

/// Checks that the branches of a union can be told apart by their types.
fn check_union(branches: &[Type]) -> Result<(), InvalidSchema> {
    let mut kinds = HashSet::new();
    for branch in branches {
        let kind = match branch.kind {
            Kind::Primitive(primitive) => (primitive.name(), None),
            Kind::Array(_) => ("array", None),
            Kind::Map(_) => ("map", None),
            Kind::Named(position) => ("named", Some(position)),
            Kind::Union(_) => {
                return Err(InvalidSchema(
                    "a union must not contain another union".to_owned(),
                ));
            }
        };
        if !kinds.insert(kind) {
            return Err(InvalidSchema(format!(
                "a union has the same {} type twice",
                kind.0
            )));
        }
    }
    Ok(())
}

#[derive(Default)]
struct AvroParser {
    positions: HashMap<Name, usize>,
    /// `None` for a name that has been used, but whose definition has not ended yet.
    definitions: Vec<Option<Definition>>,
}

impl AvroParser {
    fn parse_text(&mut self, text: &str) -> Result<Type, InvalidSchema> {
        let json = Json::parse(&blank_comments(text))
            .map_err(|error| InvalidSchema(format!("it is not valid JSON: {error}")))?;
        let avro_type = self.parse_type(&json, "")?;

        let undefined = self
            .positions
            .iter()
            .filter(|(_, position)| self.definitions[**position].is_none())
            .min_by_key(|(_, position)| **position);
        match undefined {
            None => Ok(avro_type),
            Some((name, _)) => Err(InvalidSchema(format!(
                "the type {} is not defined; define it, or add a reference to its schema",
                abbreviate(name.full())
            ))),
        }
    }

    fn parse_type(&mut self, json: &Json, namespace: &str) -> Result<Type, InvalidSchema> {
        match json {
            Json::String(name) => Ok(self.resolve(name, namespace).into()),
            Json::Object(members) => self.parse_object(members, namespace),
            Json::Array(items) => {
                let mut branches = Vec::new();
                for item in items {
                    branches.push(self.parse_type(item, namespace)?);
                }
                check_union(&branches)?;
                Ok(Kind::Union(branches).into())
            }
            _ => Err(InvalidSchema(format!("{} is not a type", describe(json)))),
        }
    }

    fn parse_object(
        &mut self,
        members: &JsonMembers,
        namespace: &str,
    ) -> Result<Type, InvalidSchema> {
        let kind = match required_text(members, "type", "a type")? {
            keyword @ ("record" | "error" | "enum" | "fixed") => {
                return Ok(Kind::Named(self.define(keyword, members, namespace)?).into());
            }
            "array" => {
                let items = required(members, "items", "an array")?;
                Kind::Array(Box::new(self.parse_type(items, namespace)?))
            }
            "map" => {
                let values = required(members, "values", "a map")?;
                Kind::Map(Box::new(self.parse_type(values, namespace)?))
            }
            name => self.resolve(name, namespace),
        };

        let logical = match kind {
            // A use of a named type cannot add properties to it.
            Kind::Named(_) => return Ok(kind.into()),
            Kind::Primitive(primitive) => Logical::of_primitive(primitive.name(), members),
            _ => None,
        };
        Ok(Type {
            kind,
            logical,
            properties: properties(members, TYPE_KEYS),
        })
    }

    /// As in Java, a type may be used before its definition, and one without a namespace is visible in all namespaces.
    fn resolve(&mut self, name: &str, namespace: &str) -> Kind {
        if let Some(primitive) = Primitive::from_name(name) {
            return Kind::Primitive(primitive);
        }

        let local_name = Name::new(name, namespace);
        let position = self
            .positions
            .get(&local_name)
            .or_else(|| self.positions.get(&Name::new(name, "")));
        match position {
            Some(position) => Kind::Named(*position),
            None => Kind::Named(self.declare(local_name)),
        }
    }

    fn declare(&mut self, name: Name) -> usize {
        *self.positions.entry(name).or_insert_with(|| {
            self.definitions.push(None);
            self.definitions.len() - 1
        })
    }

    fn define(
        &mut self,
        keyword: &str,
        members: &JsonMembers,
        namespace: &str,
    ) -> Result<usize, InvalidSchema> {
        let name = parse_name(members, namespace)?;
        let owner = format!("the {keyword} {}", abbreviate(name.full()));
        let position = self.declare(name.clone());

        let mut properties = properties(members, TYPE_KEYS);
        let body = match keyword {
            "enum" => {
                properties.retain(|(key, _)| key != "default");
                parse_enum(members, &owner)?
            }
            "fixed" => parse_fixed(members, &owner)?,
            _ => Body::Record {
                fields: self.parse_fields(members, name.namespace(), &owner)?,
                is_error: keyword == "error",
            },
        };

        let mut aliases = Vec::new();
        let mut alias_set = HashSet::new();
        for alias in parse_aliases(members, &owner)? {
            let alias = Name::new(&alias, name.namespace());
            if alias_set.insert(alias.clone()) {
                aliases.push(alias);
            }
        }

        match &self.definitions[position] {
            // Several imports often contain the same type.
            Some(definition) if definition.body == body => {}
            Some(_) => {
                return Err(InvalidSchema(format!(
                    "{owner} has two different definitions"
                )));
            }
            None => {
                self.definitions[position] = Some(Definition {
                    name,
                    doc: optional_text(members, "doc").map(str::to_owned),
                    aliases,
                    properties,
                    body,
                    is_imported: false,
                });
            }
        }
        Ok(position)
    }

    fn parse_fields(
        &mut self,
        members: &JsonMembers,
        namespace: &str,
        owner: &str,
    ) -> Result<Vec<RecordField>, InvalidSchema> {
        let Json::Array(items) = required(members, "fields", owner)? else {
            return Err(must_be("fields", owner, "an array"));
        };

        let mut fields = Vec::with_capacity(items.len());
        for item in items {
            let Json::Object(members) = item else {
                return Err(must_be("fields", owner, "an array of objects"));
            };
            fields.push(self.parse_field(members, namespace, owner)?);
        }
        check_names(
            fields.iter().map(|field| field.name.as_str()),
            "field",
            owner,
        )?;
        Ok(fields)
    }

    fn parse_field(
        &mut self,
        members: &JsonMembers,
        namespace: &str,
        record: &str,
    ) -> Result<RecordField, InvalidSchema> {
        let name = required_text(members, "name", &format!("a field of {record}"))?;
        let owner = format!("the field {} of {record}", abbreviate(name));
        let avro_type = self.parse_type(required(members, "type", &owner)?, namespace)?;

        let order = optional_text(members, "order").map(str::to_ascii_lowercase);
        let order = match order.as_deref() {
            None | Some("ascending") => None,
            Some("descending") => Some("descending"),
            Some("ignore") => Some("ignore"),
            Some(_) => return Err(must_be("order", &owner, "ascending, descending or ignore")),
        };

        Ok(RecordField {
            name: name.to_owned(),
            doc: optional_text(members, "doc").map(str::to_owned),
            default: member(members, "default").map(|default| read_default(default, &avro_type)),
            avro_type,
            order,
            aliases: parse_aliases(members, &owner)?,
            properties: properties(members, FIELD_KEYS),
        })
    }
}

fn parse_name(members: &JsonMembers, namespace: &str) -> Result<Name, InvalidSchema> {
    let name = required_text(members, "name", "a record, enum or fixed type")?;
    let name = Name::new(
        name,
        optional_text(members, "namespace").unwrap_or(namespace),
    );

    if Primitive::from_name(name.full()).is_some() {
        let reason = format!(
            "{} is a primitive type, and cannot be redefined",
            name.full()
        );
        return Err(InvalidSchema(reason));
    }
    if name.namespace().len() > MAX_NAMESPACE_BYTES {
        let limit = format!("at most {MAX_NAMESPACE_BYTES} bytes long");
        return Err(must_be("namespace", &abbreviate(name.simple()), &limit));
    }
    check_names([name.simple()], "name", "a type")?;

    // Java did not check namespaces before version 1.12, and generated ones often contain hyphens.
    let mut parts = name.namespace().split('.');
    if !name.namespace().is_empty() && !parts.all(|part| is_identifier(&part.replace('-', "_"))) {
        return Err(must_be(
            "namespace",
            &abbreviate(name.simple()),
            "names that are separated by dots",
        ));
    }
    Ok(name)
}

fn parse_enum(members: &JsonMembers, owner: &str) -> Result<Body, InvalidSchema> {
    let symbols = strings(required(members, "symbols", owner)?)
        .ok_or_else(|| must_be("symbols", owner, "an array of strings"))?;
    check_names(symbols.iter().map(String::as_str), "symbol", owner)?;

    let default = optional_text(members, "default").map(str::to_owned);
    if let Some(default) = &default
        && !symbols.contains(default)
    {
        return Err(InvalidSchema(format!(
            "the default {} of {owner} is not one of its symbols",
            abbreviate(default)
        )));
    }
    Ok(Body::Enum(Enum {
        positions: symbols.iter().cloned().zip(0..).collect(),
        symbols,
        default,
    }))
}

fn parse_fixed(members: &JsonMembers, owner: &str) -> Result<Body, InvalidSchema> {
    let size = required(members, "size", owner)?
        .as_size()
        .ok_or_else(|| must_be("size", owner, "a number of bytes"))?;
    let logical = Logical::of_fixed(size, members);
    Ok(Body::Fixed { size, logical })
}

/// An alias can be any string, so that a schema with an invalid name can be corrected.
fn parse_aliases(members: &JsonMembers, owner: &str) -> Result<Vec<String>, InvalidSchema> {
    let Some(aliases) = member(members, "aliases") else {
        return Ok(Vec::new());
    };
    let mut aliases =
        strings(aliases).ok_or_else(|| must_be("aliases", owner, "an array of strings"))?;

    let mut alias_set = HashSet::new();
    aliases.retain(|alias| alias_set.insert(alias.clone()));
    Ok(aliases)
}

/// Java converts a string to a number if it is the default of a `float` or `double`.
fn read_default(default: &Json, avro_type: &Type) -> Json {
    if let Kind::Primitive(Primitive::Float | Primitive::Double) = avro_type.kind
        && let Some(Ok(number)) = default.as_str().map(str::parse::<f64>)
        && number.is_finite()
    {
        Json::Number(format!("{number:e}"))
    } else {
        default.clone()
    }
}

fn properties(members: &JsonMembers, reserved_keys: &[&str]) -> JsonMembers {
    members
        .iter()
        .filter(|(key, _)| !reserved_keys.contains(&key.as_str()))
        .cloned()
        .collect()
}

fn strings(json: &Json) -> Option<Vec<String>> {
    let Json::Array(items) = json else {
        return None;
    };
    items
        .iter()
        .map(|item| item.as_str().map(str::to_owned))
        .collect()
}

/// As in Java, a value that is not a string counts as missing.
fn optional_text<'a>(members: &'a JsonMembers, key: &str) -> Option<&'a str> {
    member(members, key)?.as_str()
}

fn required<'a>(
    members: &'a JsonMembers,
    key: &str,
    owner: &str,
) -> Result<&'a Json, InvalidSchema> {
    member(members, key).ok_or_else(|| InvalidSchema(format!("{owner} has no \"{key}\"")))
}

fn required_text<'a>(
    members: &'a JsonMembers,
    key: &str,
    owner: &str,
) -> Result<&'a str, InvalidSchema> {
    required(members, key, owner)?
        .as_str()
        .ok_or_else(|| must_be(key, owner, "a string"))
}

fn must_be(key: &str, owner: &str, expected: &str) -> InvalidSchema {
    InvalidSchema(format!("the \"{key}\" of {owner} must be {expected}"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use super::*;

    fn record(fields: &str) -> String {
        format!(r#"{{"type":"record","name":"R","fields":[{fields}]}}"#)
    }

    fn import(text: &str) -> Import {
        Import {
            name: "other".to_owned(),
            text: text.into(),
        }
    }

    #[test]
    fn what_java_accepts_is_valid_and_keeps_its_text() {
        for fields in [
            r#"{"name":"a","type":["null","string"],"default":"x"}"#,
            r#"{"name":"a","type":"int","default":null,"aliases":["not a name"]}"#,
            r#"{"name":"a","type":{"type":"bytes","logicalType":"decimal","precision":-1}}"#,
            r#"{"name":"a","type":{"type":"string","logicalType":7}}"#,
            r#"{"name":"größe","type":{"type":"enum","name":"色","symbols":["赤","青"]}}"#,
            r#"{"name":"a","type":{"type":"error","name":"E","namespace":"my-db","fields":[]}}"#,
            r#"{"name":"a","type":[]}"#,
        ] {
            let text = record(fields);
            assert_eq!(parse(&text, &[]).unwrap().text(), text);
        }
    }

    #[test]
    fn comments_are_ignored() {
        let text = r#"/* a " */ {"type":"int", // b
            "url":"\\\"//c/*"}"#;
        let schema = parse(text, &[]).unwrap();
        assert_eq!(schema.text(), r#"{"type":"int","url":"\\\"//c/*"}"#);
    }

    #[test]
    fn an_error_names_what_is_invalid() {
        let fixed = |size| format!(r#"{{"type":"fixed","name":"F","size":{size}}}"#);
        for (text, part) in [
            ("{".to_owned(), "not valid JSON"),
            ("7".to_owned(), "7 is not a type"),
            (r#""shop.Order""#.to_owned(), "shop.Order is not defined"),
            (
                r#"["int",{"type":"int","logicalType":"date"}]"#.to_owned(),
                "union",
            ),
            (r#"[["int"]]"#.to_owned(), "union"),
            (format!(r#"[{},"F"]"#, fixed(1)), "union"),
            (format!("[{},{}]", fixed(1), fixed(2)), "two different"),
            (fixed(-1), "\"size\" of the fixed F"),
            (
                r#"{"type":"enum","name":"E","symbols":["A","A"]}"#.to_owned(),
                "A",
            ),
            (
                r#"{"type":"enum","name":"E","symbols":["A"],"default":"B"}"#.to_owned(),
                "B",
            ),
            (
                r#"{"type":"enum","name":"1x","symbols":[]}"#.to_owned(),
                "1x",
            ),
            (record(r#"{"name":"a-b","type":"int"}"#), "a-b"),
            (
                record(r#"{"name":"id","type":"int"},{"name":"id","type":"int"}"#),
                "id",
            ),
            (
                record(r#"{"name":"id"}"#),
                "the field id of the record R has no \"type\"",
            ),
        ] {
            let error = parse(&text, &[]).err().expect(&text);
            assert!(error.0.contains(part), "{text}: {error}");
        }
    }

    #[test]
    fn imported_types_stay_names() {
        let imports = [
            import(r#"{"type":"enum","name":"a.Color","symbols":["RED"]}"#),
            import(&record(r#"{"name":"color","type":"a.Color"}"#)),
            import(r#"{"type":"enum","name":"a.Color","doc":"Again","symbols":["RED"]}"#),
        ];
        for text in [r#""R""#, r#"["R","a.Color"]"#] {
            assert_eq!(parse(text, &imports).unwrap().text(), text);
        }

        let schema = parse(r#""R""#, &imports).unwrap();
        assert_eq!(schema.decode(&[0]).unwrap(), r#"{"color":"RED"}"#);
    }

    #[test]
    fn a_long_chain_of_types_that_are_defined_later_is_refused() {
        let mut records: Vec<_> = (0..2000)
            .map(|index| {
                let field = format!(r#"{{"name":"a","type":"R{}"}}"#, index + 1);
                format!(r#"{{"type":"record","name":"R{index}","fields":[{field}]}}"#)
            })
            .collect();
        records.push(r#"{"type":"fixed","name":"R2000","size":1}"#.to_owned());

        let error = parse(&format!("[{}]", records.join(",")), &[])
            .err()
            .unwrap();
        assert_eq!(error.0, "its types are nested too deeply");
    }
}
