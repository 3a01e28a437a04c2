//! Parses the documents of a schema, and resolves their references. It must never fetch a URL or read a file (SR-10).

use std::collections::{BTreeSet, HashMap};
use std::error::Error;
use std::ptr;
use std::sync::OnceLock;

use jsonschema::{Draft, ReferencingError, Registry, Retrieve, Uri, Validator, uri};
use serde_json::{Value, json};

use super::flat::{self, FlatSchema, Link};
use super::values;
use crate::error::InvalidSchema;
use crate::source::Import;

/// The base of relative references in a schema that has no `$id`.
const DEFAULT_BASE: &str = "schema://registry/";
const DEFAULT_DRAFT: Draft = Draft::Draft7;
const DEFAULT_META_SCHEMA: &str = "http://json-schema.org/draft-07/schema#";

/// Parses one text, and checks it against the meta-schema of its draft.
pub(super) fn parse_document(text: &str) -> Result<Value, InvalidSchema> {
    let document = quorate_types::parse_json(text.as_bytes())
        .map_err(|error| InvalidSchema(format!("it is not valid JSON: {error}")))?;
    check_keywords(&document, draft_of(&document, DEFAULT_DRAFT))?;
    Ok(document)
}

fn check_keywords(schema: &Value, draft: Draft) -> Result<(), InvalidSchema> {
    static VALIDATORS: [OnceLock<Validator>; 5] = [const { OnceLock::new() }; 5];
    let (index, meta_schema) = match draft {
        Draft::Draft4 => (0, "http://json-schema.org/draft-04/schema#"),
        Draft::Draft6 => (1, "http://json-schema.org/draft-06/schema#"),
        Draft::Draft201909 => (2, "https://json-schema.org/draft/2019-09/schema"),
        Draft::Draft202012 => (3, "https://json-schema.org/draft/2020-12/schema"),
        _ => (4, DEFAULT_META_SCHEMA),
    };

    // The library's own validators assert formats, and so refuse references that generators write, like `#/$defs/Page<Item>`.
    let validator = VALIDATORS[index].get_or_init(|| {
        let options = jsonschema::options()
            .offline()
            .should_validate_formats(false);
        let validator = options.build(&json!({"$schema": meta_schema, "$ref": meta_schema}));
        validator.expect("the library embeds the meta-schemas")
    });
    validator.validate(schema).map_err(|error| {
        let message = format!(
            "#{}: {}",
            error.instance_path(),
            error.masked_with("the value")
        );
        InvalidSchema(values::shorten(&message, 300))
    })
}

fn draft_of(schema: &Value, default: Draft) -> Draft {
    match default.detect(schema) {
        Draft::Unknown => default,
        draft => draft,
    }
}

/// Names the draft explicitly. Otherwise the library would look for an unknown meta-schema, and would read an import in
/// the draft of the schema that refers to it.
fn with_known_draft(mut document: Value) -> Value {
    if Draft::Unknown.detect(&document) == Draft::Unknown
        && let Value::Object(keywords) = &mut document
    {
        keywords.insert("$schema".to_owned(), DEFAULT_META_SCHEMA.into());
    }
    document
}

/// The URI against which the references in a document are resolved.
fn base_of(document: &Value, location: &Uri<String>) -> Result<Uri<String>, ReferencingError> {
    // Up to draft 7, an ID beside `$ref` should be ignored, but generators write both at the root and mean both.
    let id = document[draft_of(document, DEFAULT_DRAFT).id_keyword()].as_str();
    join(location, id.unwrap_or_default())
}

fn join(base: &Uri<String>, reference: &str) -> Result<Uri<String>, ReferencingError> {
    let without_fragment = reference.split('#').next().unwrap_or_default();
    uri::resolve_against(&base.borrow(), without_fragment)
}

/// The only source of documents that the library gets.
struct Imports {
    documents: Vec<Value>,
    index_by_uri: HashMap<String, usize>,
}

impl Imports {
    fn parse(imports: &[Import], root: &Uri<String>) -> Result<Self, InvalidSchema> {
        let mut documents = Vec::new();
        let mut bases = BTreeSet::new();
        for Import { name, text } in imports {
            let document = parse_document(text).map_err(|error| {
                InvalidSchema(format!("the reference {name} is invalid: {error}"))
            })?;
            bases.extend(join(root, name).and_then(|location| base_of(&document, &location)));
            documents.push(with_known_draft(document));
        }

        // A name is relative to the document that uses it, and that can be any of them.
        let mut index_by_uri = HashMap::new();
        for base in [root].into_iter().chain(&bases) {
            for (index, import) in imports.iter().enumerate() {
                if let Ok(uri) = join(base, &import.name) {
                    index_by_uri.entry(uri.into_string()).or_insert(index);
                }
            }
        }
        Ok(Self {
            documents,
            index_by_uri,
        })
    }
}

impl Retrieve for Imports {
    fn retrieve(&self, uri: &Uri<String>) -> Result<Value, Box<dyn Error + Send + Sync>> {
        let index = self.index_by_uri.get(uri.as_str()).ok_or("not an import")?;
        Ok(self.documents[*index].clone())
    }
}

fn invalid_reference(error: ReferencingError) -> InvalidSchema {
    InvalidSchema(match error {
        ReferencingError::Unretrievable { uri, .. } => format!(
            "it refers to {}, which is never fetched; register that schema, and list it under this name in `references`",
            values::shorten(uri.strip_prefix(DEFAULT_BASE).unwrap_or(&uri), 300)
        ),
        error => format!(
            "a reference cannot be resolved: {}",
            values::shorten(&error.to_string(), 300)
        ),
    })
}

/// Makes a definition of the document, and of everything that its references reach.
pub(super) fn resolve(document: &Value, imports: &[Import]) -> Result<FlatSchema, InvalidSchema> {
    let draft = draft_of(document, DEFAULT_DRAFT);
    let mut document = with_known_draft(document.clone());
    let base = uri::from_str(DEFAULT_BASE)
        .and_then(|location| base_of(&document, &location))
        .map_err(invalid_reference)?;
    // A relative ID would be applied a second time, on top of the base that already includes it.
    if let Some(Value::String(id)) = document.get_mut(draft.id_keyword())
        && uri::is_relative(id)
    {
        *id = base.to_string();
    }

    let imports = Imports::parse(imports, &base)?;
    let is_dynamic = imports
        .documents
        .iter()
        .chain([&document])
        .any(has_dynamic_anchor);

    let registry = Registry::new()
        .retriever(imports)
        .draft(draft)
        .add(base.as_str(), &document)
        .and_then(|builder| builder.prepare())
        .map_err(invalid_reference)?;
    let root = registry
        .resolver(base)
        .lookup("#")
        .map_err(invalid_reference)?;

    let mut targets = vec![root.into_inner()];
    let mut indexes = HashMap::from([((ptr::from_ref(targets[0].0), Vec::new()), 0)]);
    let mut definitions = Vec::new();
    while let Some((schema, resolver, draft)) = targets.get(definitions.len()).cloned() {
        let draft = match draft_of(schema, draft) {
            Draft::Unknown => DEFAULT_DRAFT,
            draft => draft,
        };
        // A reference can point to a place that the check of its document did not read as a schema.
        if !definitions.is_empty() && !schema.is_boolean() {
            check_keywords(schema, draft).map_err(|error| {
                InvalidSchema(format!("the target of a reference is invalid: {error}"))
            })?;
        }

        definitions.push(flat::rewrite(schema, draft, &mut |link| {
            let target = match link {
                Link::Static(reference) => {
                    resolver.lookup(reference).map(|target| target.into_inner())
                }
                Link::Dynamic(reference) => resolver
                    .lookup_dynamic_ref(reference)
                    .map(|target| target.into_inner()),
                Link::Recursive => resolver
                    .lookup_recursive_ref()
                    .map(|target| target.into_inner()),
                Link::Embedded(schema) => resolver
                    .descend_into(draft.create_resource_ref(schema))
                    .map(|resolver| (schema, resolver, draft)),
            };
            let target = target.map_err(invalid_reference)?;

            // What a dynamic reference means depends on the order in which documents were first entered, so a schema
            // gets one definition for each order.
            let mut scope = Vec::new();
            if is_dynamic {
                let entered = target.1.dynamic_scope();
                for uri in entered.iter().collect::<Vec<_>>().into_iter().rev() {
                    if !scope.contains(uri) {
                        scope.push(uri.clone());
                    }
                }
            }

            Ok(*indexes
                .entry((ptr::from_ref(target.0), scope))
                .or_insert_with(|| {
                    targets.push(target);
                    targets.len() - 1
                }))
        })?);
    }
    FlatSchema::new(definitions)
}

fn has_dynamic_anchor(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(has_dynamic_anchor),
        Value::Object(members) => members.iter().any(|(name, member)| {
            name == "$dynamicAnchor" || name == "$recursiveAnchor" || has_dynamic_anchor(member)
        }),
        _ => false,
    }
}
