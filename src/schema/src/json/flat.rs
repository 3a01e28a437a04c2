//! A schema in one document of draft 2020-12, without annotations, in which every reference is `#/$defs/INDEX`.
//!
//! The library refuses to compare two schemas that refer to their own roots, or to different versions of an import. It
//! can compare their flat forms.

use std::collections::HashMap;

use jsonschema::Draft;
use serde_json::{Map, Value, json};

use crate::error::InvalidSchema;

/// The maximum number of references that follow each other without descending into the value (SR-10).
const MAX_REFERENCE_CHAIN: usize = 32;

/// What the value of a keyword is.
enum KeywordShape {
    Data,
    Schema,
    SchemaList,
    SchemaMap,
}

/// `None` for a keyword that does not restrict values.
fn shape(keyword: &str) -> Option<KeywordShape> {
    Some(match keyword {
        "type" | "enum" | "const" | "multipleOf" | "minimum" | "maximum" | "exclusiveMinimum"
        | "exclusiveMaximum" | "minLength" | "maxLength" | "pattern" | "minItems" | "maxItems"
        | "uniqueItems" | "minContains" | "maxContains" | "minProperties" | "maxProperties"
        | "required" | "dependentRequired" => KeywordShape::Data,
        "not"
        | "if"
        | "then"
        | "else"
        | "items"
        | "contains"
        | "unevaluatedItems"
        | "additionalProperties"
        | "propertyNames"
        | "unevaluatedProperties" => KeywordShape::Schema,
        "allOf" | "anyOf" | "oneOf" | "prefixItems" => KeywordShape::SchemaList,
        "properties" | "patternProperties" | "dependentSchemas" => KeywordShape::SchemaMap,
        _ => return None,
    })
}

/// Whether a keyword's schemas apply to the value itself, and not to its parts.
fn is_in_place(keyword: &str) -> bool {
    matches!(
        keyword,
        "allOf" | "anyOf" | "oneOf" | "not" | "if" | "then" | "else" | "dependentSchemas"
    )
}

fn is_in_draft(keyword: &str, draft: Draft) -> bool {
    match keyword {
        "const" | "contains" | "propertyNames" => draft >= Draft::Draft6,
        "if" | "then" | "else" => draft >= Draft::Draft7,
        "minContains"
        | "maxContains"
        | "dependentRequired"
        | "dependentSchemas"
        | "unevaluatedItems"
        | "unevaluatedProperties" => draft >= Draft::Draft201909,
        "$recursiveRef" => draft == Draft::Draft201909,
        "prefixItems" | "$dynamicRef" => draft >= Draft::Draft202012,
        _ => true,
    }
}

/// A way from one definition to another.
pub(super) enum Link<'a> {
    Static(&'a str),
    Dynamic(&'a str),
    Recursive,
    /// A subschema with its own `$id`, which changes what its references mean.
    Embedded(&'a Value),
}

/// Returns the index of the definition to which a link leads.
type Resolve<'a, 'f> = dyn FnMut(Link<'a>) -> Result<usize, InvalidSchema> + 'f;

fn reference(index: usize) -> Value {
    json!({ "$ref": format!("#/$defs/{index}") })
}

/// The index of the definition to which a flat schema's `$ref` points.
pub(super) fn target(schema: &Value) -> Option<usize> {
    schema["$ref"]
        .as_str()?
        .strip_prefix("#/$defs/")?
        .parse()
        .ok()
}

/// Rewrites a schema of any draft as a definition.
pub(super) fn rewrite<'a>(
    schema: &'a Value,
    draft: Draft,
    resolve: &mut Resolve<'a, '_>,
) -> Result<Value, InvalidSchema> {
    let Value::Object(keywords) = schema else {
        return Ok(schema.clone());
    };
    // The older drafts ignore everything beside `$ref`.
    if draft <= Draft::Draft7
        && let Some(uri) = schema["$ref"].as_str()
    {
        return resolve(Link::Static(uri)).map(reference);
    }

    let mut flat = json!({});
    let mut references = Vec::new();
    for (keyword, value) in keywords {
        match (keyword.as_str(), value) {
            _ if !is_in_draft(keyword, draft) => {}
            ("$ref", Value::String(uri)) => references.push(resolve(Link::Static(uri))?),
            ("$dynamicRef", Value::String(uri)) => references.push(resolve(Link::Dynamic(uri))?),
            ("$recursiveRef", _) => references.push(resolve(Link::Recursive)?),
            ("items", Value::Array(_)) => {
                flat["prefixItems"] = rewrite_part(value, KeywordShape::SchemaList, draft, resolve)?
            }
            ("additionalItems", _) if schema["items"].is_array() => {
                flat["items"] = rewrite_part(value, KeywordShape::Schema, draft, resolve)?
            }
            ("dependencies", Value::Object(dependencies)) => {
                for (name, dependency) in dependencies {
                    if dependency.is_array() {
                        flat["dependentRequired"][name] = dependency.clone();
                    } else {
                        flat["dependentSchemas"][name] =
                            rewrite_part(dependency, KeywordShape::Schema, draft, resolve)?;
                    }
                }
            }
            // In draft 4, these are flags that change the meaning of the other two.
            ("exclusiveMinimum" | "exclusiveMaximum", Value::Bool(_)) => {}
            ("minimum", _) if schema["exclusiveMinimum"] == true => {
                flat["exclusiveMinimum"] = value.clone()
            }
            ("maximum", _) if schema["exclusiveMaximum"] == true => {
                flat["exclusiveMaximum"] = value.clone()
            }
            _ => {
                if let Some(shape) = shape(keyword) {
                    flat[keyword] = rewrite_part(value, shape, draft, resolve)?;
                }
            }
        }
    }

    if let Some(index) = references.pop() {
        flat["$ref"] = reference(index)["$ref"].take();
    }
    // There is room for only one `$ref`.
    for index in references {
        match &mut flat["allOf"] {
            Value::Array(schemas) => schemas.push(reference(index)),
            missing => *missing = json!([reference(index)]),
        }
    }
    Ok(flat)
}

fn rewrite_part<'a>(
    value: &'a Value,
    shape: KeywordShape,
    draft: Draft,
    resolve: &mut Resolve<'a, '_>,
) -> Result<Value, InvalidSchema> {
    let mut subschema = |schema: &'a Value| match draft.id_of(schema) {
        Some(_) => resolve(Link::Embedded(schema)).map(reference),
        None => rewrite(schema, draft, resolve),
    };

    match (shape, value) {
        (KeywordShape::Schema, _) => subschema(value),
        (KeywordShape::SchemaList, Value::Array(schemas)) => {
            schemas.iter().map(subschema).collect()
        }
        (KeywordShape::SchemaMap, Value::Object(schemas)) => {
            let mut flat = Map::new();
            for (name, schema) in schemas {
                flat.insert(name.clone(), subschema(schema)?);
            }
            Ok(Value::Object(flat))
        }
        _ => Ok(value.clone()),
    }
}

/// Replaces the index in each reference of a flat schema, except below the keywords that `is_followed` rejects.
fn map_references(
    schema: &mut Value,
    is_followed: fn(&str) -> bool,
    map: &mut impl FnMut(usize) -> usize,
) {
    if let Some(index) = target(schema) {
        schema["$ref"] = reference(map(index))["$ref"].take();
    }

    for (keyword, value) in schema.as_object_mut().into_iter().flatten() {
        let subschemas = match (shape(keyword), value) {
            _ if !is_followed(keyword) => continue,
            (Some(KeywordShape::Schema), schema) => vec![schema],
            (Some(KeywordShape::SchemaList), Value::Array(schemas)) => schemas.iter_mut().collect(),
            (Some(KeywordShape::SchemaMap), Value::Object(schemas)) => {
                schemas.values_mut().collect()
            }
            _ => continue,
        };
        for subschema in subschemas {
            map_references(subschema, is_followed, map);
        }
    }
}

/// Definitions, of which the first is the root.
pub(super) struct FlatSchema(Vec<Value>);

impl FlatSchema {
    /// Refuses a long chain or a cycle of references that does not descend into the value.
    pub(super) fn new(mut definitions: Vec<Value>) -> Result<Self, InvalidSchema> {
        let mut chain_links = Vec::new();
        for (from, definition) in definitions.iter_mut().enumerate() {
            map_references(definition, is_in_place, &mut |to| {
                chain_links.push((from, to));
                to
            });
        }

        // Each round keeps the links that another one follows, so it shortens every chain by one.
        for _ in 0..MAX_REFERENCE_CHAIN {
            let mut has_link = vec![false; definitions.len()];
            for (from, _) in &chain_links {
                has_link[*from] = true;
            }
            chain_links.retain(|(_, to)| has_link[*to]);
        }

        if !chain_links.is_empty() {
            return Err(InvalidSchema(format!(
                "its references form a cycle, or a chain of more than {MAX_REFERENCE_CHAIN}, without descending into a property or an item"
            )));
        }
        Ok(Self(definitions))
    }

    pub(super) fn definitions(&self) -> &[Value] {
        &self.0
    }

    pub(super) fn root(&self) -> &Value {
        &self.0[0]
    }

    /// Follows the references that have no other keyword beside them.
    pub(super) fn dereference<'a>(&'a self, mut schema: &'a Value) -> &'a Value {
        while let Some(index) = target(schema)
            && schema.as_object().map(Map::len) == Some(1)
        {
            schema = &self.0[index];
        }
        schema
    }

    /// A document with one subschema and the definitions that it needs. They are numbered in the order of their use, so
    /// a subschema that has not changed gives the same document, whatever has changed around it.
    pub(super) fn extract(&self, schema: &Value) -> Value {
        let mut sources = vec![schema];
        let mut indexes = HashMap::new();
        let mut definitions = Map::new();
        while let Some(source) = sources.get(definitions.len()) {
            let mut definition = Value::clone(source);
            map_references(&mut definition, |_| true, &mut |index| {
                *indexes.entry(index).or_insert_with(|| {
                    sources.push(&self.0[index]);
                    sources.len() - 1
                })
            });
            definitions.insert(definitions.len().to_string(), definition);
        }

        let mut document = definitions.remove("0").unwrap_or_default();
        if !definitions.is_empty() {
            document["$defs"] = Value::Object(definitions);
        }
        document
    }
}
