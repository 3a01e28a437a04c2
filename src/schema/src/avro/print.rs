//! Converts a parsed schema back to JSON (SR-6). A named type is defined where it is first used.

use std::collections::HashSet;

use super::tree::{Json, JsonMembers};
use super::types::{AvroSchema, Body, Definition, Kind, Name, Primitive, RecordField, Type};

/// The maximum nesting of the printed JSON, which must stay below the 128 levels that the parser reads. A record
/// takes three levels.
const MAX_LEVELS: usize = 120;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum PrintStyle {
    /// The text that Java's `Schema.toString()` prints.
    Java,
    /// With full names and sorted aliases.
    Canonical,
}

pub(super) struct AvroPrinter<'a> {
    schema: &'a AvroSchema,
    style: PrintStyle,
    full_names: HashSet<&'a str>,
    /// For each definition, whether its name is enough.
    is_defined: Vec<bool>,
    is_truncated: bool,
}

impl<'a> AvroPrinter<'a> {
    pub fn new(schema: &'a AvroSchema, style: PrintStyle) -> Self {
        let definitions = schema.definitions.iter();
        Self {
            schema,
            style,
            full_names: definitions.clone().map(|d| d.name.full()).collect(),
            is_defined: definitions
                .map(|definition| definition.is_imported)
                .collect(),
            is_truncated: false,
        }
    }

    pub fn print(&mut self, avro_type: &Type) -> Json {
        self.print_type(avro_type, "", 0)
    }

    /// Whether types were left out because of their depth. The parser refuses such a schema.
    pub fn is_truncated(&self) -> bool {
        self.is_truncated
    }

    fn print_type(&mut self, avro_type: &Type, namespace: &str, level: usize) -> Json {
        if level > MAX_LEVELS {
            self.is_truncated = true;
            return Json::Null;
        }

        let keyword = Json::from(self.schema.type_name(avro_type));
        let content = match &avro_type.kind {
            Kind::Named(index) => return self.print_named(*index, namespace, level),
            Kind::Union(branches) => {
                let print = |branch| self.print_type(branch, namespace, level + 1);
                return Json::Array(branches.iter().map(print).collect());
            }
            Kind::Primitive(_) if avro_type.properties.is_empty() => return keyword,
            Kind::Primitive(_) => None,
            Kind::Array(items) => Some(("items", items)),
            Kind::Map(values) => Some(("values", values)),
        };

        let mut members = JsonMembers::new();
        add(&mut members, "type", keyword);
        if let Some((key, content)) = content {
            add(
                &mut members,
                key,
                self.print_type(content, namespace, level + 1),
            );
        }
        members.extend_from_slice(&avro_type.properties);
        Json::Object(members)
    }

    fn print_named(&mut self, index: usize, namespace: &str, level: usize) -> Json {
        let definition = &self.schema.definitions[index];
        let name = &definition.name;
        if std::mem::replace(&mut self.is_defined[index], true) {
            return Json::String(self.reference(name, namespace));
        }

        let mut members = self.print_header(definition, namespace);
        match &definition.body {
            Body::Record { fields, .. } => {
                let print = |field| self.print_field(field, name.namespace(), level + 3);
                add(
                    &mut members,
                    "fields",
                    Json::Array(fields.iter().map(print).collect()),
                );
            }
            Body::Enum(body) => {
                let symbols = body
                    .symbols
                    .iter()
                    .map(|symbol| Json::from(symbol.as_str()));
                add(&mut members, "symbols", Json::Array(symbols.collect()));
                if let Some(default) = &body.default {
                    add(&mut members, "default", default.as_str());
                }
            }
            Body::Fixed { size, .. } => add(&mut members, "size", Json::Number(size.to_string())),
        }

        members.extend_from_slice(&definition.properties);
        let aliases = definition.aliases.iter();
        self.add_aliases(
            &mut members,
            aliases.map(|alias| self.alias(alias, name.namespace())),
        );
        Json::Object(members)
    }

    fn print_header(&self, definition: &Definition, namespace: &str) -> JsonMembers {
        let mut members = JsonMembers::new();
        let keyword = match definition.body {
            Body::Record { is_error: true, .. } => "error",
            _ => definition.body.keyword(),
        };
        add(&mut members, "type", keyword);

        let name = &definition.name;
        if self.style == PrintStyle::Java {
            add(&mut members, "name", name.simple());
            if name.namespace() != namespace {
                add(&mut members, "namespace", name.namespace());
            }
        } else {
            add(
                &mut members,
                "name",
                self.reference(name, namespace).as_str(),
            );
        }

        if let Some(doc) = &definition.doc {
            add(&mut members, "doc", doc.as_str());
        }
        members
    }

    fn print_field(&mut self, field: &RecordField, namespace: &str, level: usize) -> Json {
        let mut members = JsonMembers::new();
        add(&mut members, "name", field.name.as_str());
        add(
            &mut members,
            "type",
            self.print_type(&field.avro_type, namespace, level),
        );

        if let Some(doc) = &field.doc {
            add(&mut members, "doc", doc.as_str());
        }
        if let Some(default) = &field.default {
            add(&mut members, "default", default.clone());
        }
        if let Some(order) = field.order {
            add(&mut members, "order", order);
        }
        self.add_aliases(&mut members, field.aliases.iter().cloned());
        members.extend_from_slice(&field.properties);
        Json::Object(members)
    }

    fn add_aliases(&self, members: &mut JsonMembers, aliases: impl Iterator<Item = String>) {
        let mut aliases: Vec<_> = aliases.collect();
        if self.style == PrintStyle::Canonical {
            aliases.sort_unstable();
        }
        if !aliases.is_empty() {
            add(
                members,
                "aliases",
                Json::Array(aliases.into_iter().map(Json::String).collect()),
            );
        }
    }

    /// The name of a type as it is written within `namespace`.
    fn reference(&self, name: &Name, namespace: &str) -> String {
        let is_outside = name.namespace().is_empty() && !namespace.is_empty();
        match self.style {
            PrintStyle::Canonical => name.full().to_owned(),
            // Java omits the dot, and its text then means the other type.
            PrintStyle::Java
                if is_outside
                    && self
                        .full_names
                        .contains(Name::new(name.simple(), namespace).full()) =>
            {
                format!(".{}", name.simple())
            }
            PrintStyle::Java => shorten(name, namespace).to_owned(),
        }
    }

    fn alias(&self, alias: &Name, namespace: &str) -> String {
        if self.style == PrintStyle::Canonical {
            alias.full().to_owned()
        } else if alias.namespace().is_empty() && !namespace.is_empty() {
            // Java omits the dot, which moves the alias into the namespace when the text is parsed again.
            format!(".{}", alias.simple())
        } else {
            shorten(alias, namespace).to_owned()
        }
    }
}

fn add(members: &mut JsonMembers, key: &str, value: impl Into<Json>) {
    members.push((key.to_owned(), value.into()));
}

/// Leaves out the namespace if it is the current one, unless the rest would read as one of Avro's own types.
fn shorten<'a>(name: &'a Name, namespace: &str) -> &'a str {
    let is_keyword = Primitive::from_name(name.simple()).is_some()
        || ["record", "enum", "fixed", "array", "map", "union"].contains(&name.simple());
    if name.namespace() == namespace && !is_keyword {
        name.simple()
    } else {
        name.full()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use super::*;
    use crate::source::Import;

    const ORDER: &str = r#"{
        "z": {"b": 1.50, "a": [1e-5, 2.0, 1e22, -0, 12345678901234567890123]}, "aliases": ["Sale", "old.Order", ".Bare"],
        "name": "shop.Order", "type": "record", "doc": "Tab\t\u001f\u00e9\/",
        "fields": [
            {"type": {"type": "string"}, "name": "id", "order": "ascending", "aliases": []},
            {"name": "total", "default": "1", "type": "double", "order": "IGNORE", "aliases": ["sum", "amount"], "unit": "EUR"},
            {"name": "at", "type": {"logicalType": "timestamp-millis", "type": "long", "doc": "Dropped"}},
            {"name": "state", "type": {"type": "enum", "name": "State", "default": "NEW", "symbols": ["NEW", "DONE"]}},
            {"name": "hash", "type": {"type": "fixed", "name": "Hash", "namespace": "", "size": 4}},
            {"name": "more", "type": {"type": "map", "values": {"type": "array", "items": ["null", "shop.Order", "Hash", "Item"]}}}
        ]}"#;

    fn parse(text: &str) -> AvroSchema {
        let item = Import {
            name: "shop.Item".to_owned(),
            text: r#"{"type":"record","name":"shop.Item","fields":[]}"#.into(),
        };
        AvroSchema::parse(text, &[item]).unwrap()
    }

    /// Fingerprints are stored. If this test fails, producers no longer find the schemas that they have registered.
    #[test]
    fn the_canonical_form_never_changes() {
        let order = concat!(
            r#"{"aliases":["Bare","old.Order","shop.Sale"],"doc":"Tab\t\u001Fé/","fields":["#,
            r#"{"name":"id","type":"string"},"#,
            r#"{"aliases":["amount","sum"],"default":1,"name":"total","order":"ignore","type":"double","unit":"EUR"},"#,
            r#"{"name":"at","type":{"logicalType":"timestamp-millis","type":"long"}},"#,
            r#"{"name":"state","type":{"default":"NEW","name":"shop.State","symbols":["NEW","DONE"],"type":"enum"}},"#,
            r#"{"name":"hash","type":{"name":"Hash","size":4,"type":"fixed"}},"#,
            r#"{"name":"more","type":{"type":"map","values":{"items":["null","shop.Order","Hash","shop.Item"],"type":"array"}}}],"#,
            r#""name":"shop.Order","type":"record","z":{"a":[1e-5,2,1e22,0,12345678901234567890123],"b":1.5e0}}"#,
        );
        for (text, canonical_form) in [
            (ORDER, order),
            (r#"{"type": "string"}"#, r#""string""#),
            (
                r#"[{"type": "shop.Item"}, "null"]"#,
                r#"["shop.Item","null"]"#,
            ),
        ] {
            let schema = parse(text);
            assert_eq!(str::from_utf8(&schema.canonical_form()), Ok(canonical_form));
            assert_eq!(
                parse(&schema.text()).canonical_form(),
                schema.canonical_form()
            );
        }
    }

    #[test]
    fn the_text_is_in_the_order_and_spelling_of_java() {
        let text = concat!(
            r#"{"type":"record","name":"Order","namespace":"shop","doc":"Tab\t\u001Fé/","fields":["#,
            r#"{"name":"id","type":"string"},"#,
            r#"{"name":"total","type":"double","default":1.0,"order":"ignore","aliases":["sum","amount"],"unit":"EUR"},"#,
            r#"{"name":"at","type":{"type":"long","logicalType":"timestamp-millis"}},"#,
            r#"{"name":"state","type":{"type":"enum","name":"State","symbols":["NEW","DONE"],"default":"NEW"}},"#,
            r#"{"name":"hash","type":{"type":"fixed","name":"Hash","namespace":"","size":4}},"#,
            r#"{"name":"more","type":{"type":"map","values":{"type":"array","items":["null","Order","Hash","Item"]}}}],"#,
            r#""z":{"b":1.5,"a":[1.0E-5,2.0,1.0E22,0,12345678901234567890123]},"aliases":["Sale","old.Order",".Bare"]}"#,
        );
        assert_eq!(parse(ORDER).text(), text);
    }
}
