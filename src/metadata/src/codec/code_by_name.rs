//! Serializes error codes by their Kafka names, for `#[serde(with = "code_by_name")]`.

use quorate_types::ErrorCode;
use serde::{Deserialize, Deserializer, Serializer, de::Error};

pub(crate) fn serialize<S: Serializer>(code: &ErrorCode, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(code.name())
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<ErrorCode, D::Error> {
    let name = String::deserialize(deserializer)?;
    ErrorCode::from_name(&name).ok_or_else(|| D::Error::custom("unknown error code"))
}
