//! The fields of the produce form that encode JSON with a schema (console M4).

use axum::body::Bytes;
use maud::{Html, html};
use quorate_gateway::{Caller, RegistryError};
use quorate_metadata::{Topic, VersionScope};
use quorate_record::InputRecord;
use quorate_schema::DecodedPart;
use quorate_types::{RecordPart, SchemaKey, SchemaType, SubjectName};

use crate::address::PageUrl;
use crate::form::{Form, FormError};

/// The maximum number of subjects that are suggested. Others can be typed.
const MAX_SUGGESTIONS: usize = 100;

/// The schema with which a key or a value is to be encoded.
#[derive(Default)]
pub(super) struct Encoding {
    /// A schema's ID, or a subject, which stands for its latest version. Empty if the text is not to be encoded.
    schema: String,
    /// The name of a Protobuf message, or empty for the first one.
    message: String,
}

/// The names of the fields for a part's schema and message.
fn field_names(part: RecordPart) -> (&'static str, &'static str) {
    match part {
        RecordPart::Key => ("key_schema", "key_message"),
        RecordPart::Value => ("value_schema", "value_message"),
    }
}

impl Encoding {
    /// The encoding of an existing key or value.
    pub(super) fn of(decoded: &DecodedPart) -> Self {
        Self {
            schema: decoded.id.to_string(),
            message: decoded.message.clone().unwrap_or_default(),
        }
    }

    /// The subject that serializers would use, if it exists.
    pub(super) fn default_for(caller: &Caller, topic: &Topic, part: RecordPart) -> Self {
        let name = SubjectName::for_topic(&topic.name, part);
        let image = caller.metadata();
        let mut encoding = Self::default();
        if image.schemas().subject(&name, VersionScope::Live).is_ok() {
            encoding.schema = name.into();
        }
        encoding
    }

    pub(super) fn is_set(&self) -> bool {
        !self.schema.is_empty()
    }

    /// Encodes `json`, which was entered in the field `field`.
    pub(super) async fn encode(
        self,
        caller: &Caller,
        part: RecordPart,
        json: Bytes,
        field: &'static str,
    ) -> Result<Bytes, FormError> {
        let (schema_field, _) = field_names(part);
        let refused = |error| match error {
            RegistryError::Request(error) => FormError::from(error).at_field(schema_field),
            error => FormError::at(schema_field, error.to_string()),
        };

        let registry = caller.registry();
        let stored = if let Ok(id) = self.schema.parse() {
            registry.schema(SchemaKey::Id(id)).await.map_err(refused)?
        } else {
            let subject = SubjectName::new(&self.schema)
                .map_err(|error| FormError::at(schema_field, error.to_string()))?;
            let latest = registry.version(&subject, None, VersionScope::Live).await;
            latest.map_err(refused)?.schema
        };
        let id = stored.schema.id;
        let schema = registry.parse(stored).await.map_err(refused)?;

        let job = caller.gateway().record_work().run(move || {
            let json = std::str::from_utf8(&json).map_err(|_| "it is not UTF-8 text")?;
            let message = (!self.message.is_empty()).then_some(self.message.as_str());
            schema.encode(id, json, message).map_err(|error| error.0)
        });
        let result = job.await.map_err(|_| "the record could not be encoded")?;
        result.map(Bytes::from).map_err(|reason| {
            let part = part.name();
            FormError::at(
                field,
                format!("the {part} cannot be encoded with schema {id}: {reason}"),
            )
        })
    }
}

/// Renders the fields for the key's and the value's encoding, unless the caller has no schema to choose.
pub(super) fn fields(caller: &Caller, form: &Form, key: &Encoding, value: &Encoding) -> Html {
    let image = caller.metadata();
    let schemas = image.schemas();
    let mut subjects = schemas.subjects().iter().filter_map(|(name, subject)| {
        let (_, latest) = subject.versions_in(VersionScope::Live).next_back()?;
        let schema_type = schemas.schema_of(latest).content.schema_type;
        let is_visible = caller.registry().may_describe(name);
        is_visible.then_some((name, schema_type))
    });
    let suggestions: Vec<_> = subjects.by_ref().take(MAX_SUGGESTIONS).collect();
    let may_need_message = subjects.next().is_some()
        || suggestions
            .iter()
            .any(|(_, schema_type)| *schema_type == SchemaType::Protobuf);

    html! {
        @for (part, encoding) in [(RecordPart::Value, value), (RecordPart::Key, key)] {
            @let (schema_field, message_field) = field_names(part);
            @let schema = form.value(schema_field, &encoding.schema);
            @let message = form.value(message_field, &encoding.message);
            @if !suggestions.is_empty() || !schema.is_empty() {
                (form.field(schema_field, &format!("Encode the {} from JSON with this subject or schema ID", part.name()), &html! {
                    input name=(schema_field) value=(schema) list="subjects" placeholder="none: produce it as it is" spellcheck="false" autocomplete="off";
                }))
            }
            @if may_need_message || !message.is_empty() {
                (form.field(message_field, &format!("Protobuf message of the {}", part.name()), &html! {
                    input name=(message_field) value=(message) placeholder="the first in the schema" spellcheck="false";
                }))
            }
        }
        datalist id="subjects" { @for (name, _) in &suggestions { option value=(name) {} } }
    }
}

/// Encodes the key and the value of a submitted record, if the form names schemas for them. Null stays null.
pub(super) async fn apply(
    caller: &Caller,
    form: &PageUrl,
    record: &mut InputRecord,
) -> Result<(), FormError> {
    for part in [RecordPart::Key, RecordPart::Value] {
        let bytes = match part {
            RecordPart::Key => &mut record.key,
            RecordPart::Value => &mut record.value,
        };
        let (schema_field, message_field) = field_names(part);
        let (Some(schema), Some(json)) = (form.get(schema_field), bytes.clone()) else {
            continue;
        };

        let encoding = Encoding {
            schema: schema.to_owned(),
            message: form.get(message_field).unwrap_or_default().to_owned(),
        };
        let field = if form.has("record") {
            "record"
        } else {
            part.name()
        };
        *bytes = Some(encoding.encode(caller, part, json, field).await?);

        // The header would take precedence over the prefix that names the schema (SR-16).
        record
            .headers
            .retain(|header| header.key != part.schema_header());
    }
    Ok(())
}
