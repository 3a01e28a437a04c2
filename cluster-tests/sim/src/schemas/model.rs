//! A model of schemas that needs no parser: a schema's text is a small number.

use std::hash::{DefaultHasher, Hash, Hasher};

use quorate_metadata::{NewSchema, SchemaContent, Schemas, VersionScope};
use quorate_types::{CompatibilityLevel, Fingerprint, SchemaReference, SchemaType, SchemaVersion};

/// A schema as a client sends it.
#[derive(Debug, Clone)]
pub(super) struct SchemaInput {
    pub(super) number: i32,
    pub(super) references: Vec<SchemaReference>,
}

impl SchemaInput {
    /// The schema as it would be stored, or `None` if a reference is missing.
    pub(super) fn resolve(&self, schemas: &Schemas) -> Option<NewSchema> {
        let mut referenced = Vec::new();
        for reference in &self.references {
            let target = schemas.resolve(reference, VersionScope::All).ok()?;
            referenced.push(target.content.fingerprint);
        }

        let text = self.number.to_string();
        let content = SchemaContent {
            schema_type: SchemaType::Avro,
            fingerprint: fingerprint(&text, &self.references, &referenced),
            text: text.into(),
            references: self.references.clone(),
            metadata: None,
            is_opaque: false,
        };
        Some(NewSchema {
            content,
            referenced,
        })
    }
}

/// The fingerprint of a schema whose references name schemas with the fingerprints `referenced`.
pub(super) fn fingerprint(
    text: &str,
    references: &[SchemaReference],
    referenced: &[Fingerprint],
) -> Fingerprint {
    let mut hasher = DefaultHasher::new();
    (text, references, referenced).hash(&mut hasher);
    let bytes = hasher.finish().to_be_bytes();
    Fingerprint(std::array::from_fn(|index| bytes[index % bytes.len()]))
}

/// Whether one schema can read another's records. As with real schemas, this is neither symmetric nor transitive.
pub(super) fn can_read(reader: &SchemaContent, writer: &SchemaContent) -> bool {
    let number = |content: &SchemaContent| content.text.parse::<i32>().expect("it is a number");
    (-1..=2).contains(&(number(reader) - number(writer)))
}

/// Describes a compatibility check. A registration carries this to the checker in its `metadata`, which the image ignores.
pub(super) fn describe_check<'a>(
    level: CompatibilityLevel,
    versions: impl Iterator<Item = (SchemaVersion, &'a SchemaContent)>,
) -> String {
    let versions =
        versions.map(|(number, content)| format!("{number}={}", content.fingerprint.guid()));
    format!("{level} [{}]", versions.collect::<Vec<_>>().join(", "))
}
