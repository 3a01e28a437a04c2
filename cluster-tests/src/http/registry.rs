//! Requests to the schema registry.

use serde_json::{Value, json};

use super::client::{HttpRequest, HttpResponse};

/// The media type of the registry's API.
const MEDIA_TYPE: &str = "application/vnd.schemaregistry.v1+json";

/// The text of an Avro record with these fields, which are JSON objects that are separated by commas.
pub fn avro_record(fields: &str) -> String {
    format!(r#"{{"type":"record","name":"Order","fields":[{fields}]}}"#)
}

/// A key or value that names a schema.
pub fn with_schema_id(id: u32, payload: &[u8]) -> Vec<u8> {
    [&[0], &id.to_be_bytes()[..], payload].concat()
}

impl HttpRequest {
    /// A request to the registry with a body.
    pub fn registry(method: &'static str, target: impl Into<String>, body: &Value) -> Self {
        Self::new(method, target).body(MEDIA_TYPE, body.to_string())
    }

    /// Registers an Avro schema.
    pub fn register(subject: &str, schema: &str) -> Self {
        Self::registry(
            "POST",
            format!("/subjects/{subject}/versions"),
            &json!({ "schema": schema }),
        )
    }
}

impl HttpResponse {
    /// Asserts that a request to the registry has succeeded, and returns the body.
    #[track_caller]
    pub fn registry_ok(&self) -> Value {
        assert_eq!(self.status, 200, "{self:?}");
        self.json(MEDIA_TYPE)
    }

    /// The ID in a successful response of the registry.
    #[track_caller]
    pub fn schema_id(&self) -> u32 {
        let id = self.registry_ok()["id"].as_u64();
        id.expect("the response has an ID") as u32
    }

    /// Asserts that the response is an error of the registry with this code, and returns its message.
    #[track_caller]
    pub fn registry_error(&self, code: u32) -> String {
        let error = self.json(MEDIA_TYPE);
        assert_eq!(error["error_code"], code, "{self:?}");
        assert!(
            code.to_string().starts_with(&self.status.to_string()),
            "{self:?}"
        );
        let message = error["message"].as_str().expect("an error has a message");
        message.to_owned()
    }
}
