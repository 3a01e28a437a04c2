//! The work on a schema that a client has sent, which a node hands to a child process (SR-10).

use std::fmt;

use quorate_types::{CompatibilityLevel, Fingerprint, SchemaReference, SchemaType, SchemaVersion};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::error::{Direction, Incompatibility, InvalidSchema};
use crate::schema::Schema;
use crate::source::SchemaSource;

/// A request to parse a schema, and to compare it with earlier versions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// The new schema.
    pub source: SchemaSource,
    /// The level, which determines the directions of the comparisons.
    pub level: CompatibilityLevel,
    /// The versions to compare it with, newest first.
    pub earlier: Vec<EarlierVersion>,
}

/// A stored version of a subject.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierVersion {
    /// Its number.
    pub version: SchemaVersion,
    /// Its schema.
    pub source: SchemaSource,
}

/// The result of a [`Check`] of a valid schema.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// See [`Schema::text`].
    pub text: String,
    /// The SHA-256 of [`Schema::canonical_form`].
    pub digest: Fingerprint,
    /// The conflict with the newest version that has one.
    pub conflict: Option<Conflict>,
}

/// Why a schema is not compatible with an earlier version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conflict {
    /// The earlier version.
    pub version: SchemaVersion,
    /// The direction that fails.
    pub direction: Direction,
    /// At least one reason.
    pub incompatibilities: Vec<Incompatibility>,
}

impl Conflict {
    /// Says which schema cannot read which, without the reasons.
    pub fn headline(&self) -> String {
        let version = self.version;
        match self.direction {
            Direction::Backward => {
                format!("the new schema cannot read the records of version {version}")
            }
            Direction::Forward => {
                format!("version {version} cannot read the records of the new schema")
            }
        }
    }
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.headline())?;
        for incompatibility in &self.incompatibilities {
            write!(f, ". {incompatibility}")?;
        }
        Ok(())
    }
}

/// Why a [`Check`] has no verdict.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CheckError {
    /// The new schema is invalid.
    #[error(transparent)]
    Invalid(#[from] InvalidSchema),
    /// An earlier version is invalid.
    #[error("it cannot be compared with version {0}, which is invalid: {1}")]
    InvalidEarlier(SchemaVersion, InvalidSchema),
}

impl Check {
    /// Runs the check. Hostile schemas can exhaust the stack, the memory or the CPU.
    ///
    /// # Errors
    /// [`CheckError`].
    pub fn run(&self) -> Result<Verdict, CheckError> {
        let schema = Schema::parse(&self.source)?;
        let text = schema.text();

        // Nodes will parse this text instead of the client's, so it must pass the same test.
        if *text != *self.source.text {
            Schema::parse(&SchemaSource {
                text: text.as_str().into(),
                ..self.source.clone()
            })?;
        }

        Ok(Verdict {
            text,
            digest: Fingerprint(Sha256::digest(schema.canonical_form()).into()),
            conflict: self.find_conflict(&schema)?,
        })
    }

    fn find_conflict(&self, schema: &Schema) -> Result<Option<Conflict>, CheckError> {
        let backward = self.level.is_backward().then_some(Direction::Backward);
        let forward = self.level.is_forward().then_some(Direction::Forward);

        for EarlierVersion { version, source } in &self.earlier {
            let old = Schema::parse(source)
                .map_err(|error| CheckError::InvalidEarlier(*version, error))?;
            for direction in backward.into_iter().chain(forward) {
                let incompatibilities = schema.incompatibilities(&old, direction);
                if !incompatibilities.is_empty() {
                    return Ok(Some(Conflict {
                        version: *version,
                        direction,
                        incompatibilities,
                    }));
                }
            }
        }
        Ok(None)
    }
}

/// Computes a schema's fingerprint (SR-6). `content` is its [`Verdict::digest`], or its text if it cannot be parsed. Each
/// reference comes with the fingerprint of its schema, because a subject can be deleted and used again. Their order is ignored.
pub fn fingerprint(
    schema_type: SchemaType,
    content: &[u8],
    references: &[(&SchemaReference, Fingerprint)],
) -> Fingerprint {
    let mut hash = Sha256::new();
    let mut add = |bytes: &[u8]| {
        hash.update((bytes.len() as u64).to_be_bytes());
        hash.update(bytes);
    };
    add(schema_type.name().as_bytes());
    add(content);

    let mut references = references.to_vec();
    references.sort_unstable();
    for (reference, fingerprint) in references {
        add(reference.name.as_bytes());
        add(reference.subject.as_str().as_bytes());
        add(&reference.version.get().to_be_bytes());
        add(&fingerprint.0);
    }
    Fingerprint(hash.finalize().into())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use quorate_types::SubjectName;

    use super::*;
    use crate::{DecodeError, Framed};

    fn parse(schema_type: SchemaType, text: &str) -> Result<Schema, InvalidSchema> {
        Schema::parse(&SchemaSource {
            schema_type,
            text: text.into(),
            imports: Vec::new(),
        })
    }

    #[test]
    fn a_fingerprint_covers_the_schemas_of_its_references_but_not_their_order() {
        let [a, b] = ["a", "b"].map(|name| SchemaReference {
            name: name.to_owned(),
            subject: SubjectName::new(name).unwrap(),
            version: SchemaVersion::MIN,
        });
        let [x, y] = [1, 2].map(|byte| Fingerprint([byte; 32]));
        let with = |references: &[_]| fingerprint(SchemaType::Avro, b"content", references);

        assert_eq!(with(&[(&a, x), (&b, y)]), with(&[(&b, y), (&a, x)]));
        assert_ne!(with(&[(&a, x)]), with(&[(&a, y)]));
    }

    #[test]
    fn long_names_and_countless_values_are_refused() {
        let text = format!("package {}; message M {{}}", "a".repeat(1_000));
        assert!(parse(SchemaType::Protobuf, &text).is_err());

        let record = format!("\0\0\0\0\u{1}[{}0]", "0,".repeat(400_000));
        let framed = Framed::parse(record.as_bytes(), None).unwrap();
        let result = parse(SchemaType::Json, "{}").unwrap().validate(&framed);
        assert_eq!(result, Err(DecodeError::TooComplex));
    }
}
