//! Serializes the metadata that a client commits with an offset, for `#[serde(with = "offset_metadata")]`. JSON escapes a
//! control character as six bytes, so text that contains one is stored as `{"base64": "…"}`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

#[derive(Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
enum StoredText {
    Plain(String),
    Encoded { base64: String },
}

pub(crate) fn needs_base64(text: &str) -> bool {
    text.bytes().any(|byte| byte < 0x20)
}

pub(crate) fn serialize<S: Serializer>(text: &str, serializer: S) -> Result<S::Ok, S::Error> {
    if needs_base64(text) {
        let base64 = STANDARD.encode(text);
        StoredText::Encoded { base64 }.serialize(serializer)
    } else {
        serializer.serialize_str(text)
    }
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    match StoredText::deserialize(deserializer)? {
        StoredText::Plain(text) => Ok(text),
        StoredText::Encoded { base64 } => {
            let bytes = STANDARD.decode(base64).map_err(D::Error::custom)?;
            String::from_utf8(bytes).map_err(D::Error::custom)
        }
    }
}
