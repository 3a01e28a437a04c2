//! Reads JSON text.

use std::fmt;

use serde::de::IgnoredAny;

use crate::MAX_DEPTH;
use crate::error::DecodeError;

/// Checks the syntax and the depth, and removes the whitespace between tokens.
pub(super) fn compact(payload: &[u8]) -> Result<String, DecodeError> {
    let text = str::from_utf8(payload).map_err(not_json)?;
    serde_json::from_str::<IgnoredAny>(text).map_err(not_json)?;

    let mut compact = String::with_capacity(text.len());
    let mut depth = 0;
    let mut is_in_string = false;
    let mut is_escaped = false;
    for character in text.chars() {
        match character {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            '"' => is_in_string = !is_in_string,
            _ if is_in_string => {}
            ' ' | '\t' | '\n' | '\r' => continue,
            '[' | '{' if depth == MAX_DEPTH => return Err(DecodeError::TooComplex),
            '[' | '{' => depth += 1,
            ']' | '}' => depth -= 1,
            _ => {}
        }
        compact.push(character);
    }
    Ok(compact)
}

pub(super) fn not_json(error: impl fmt::Display) -> DecodeError {
    DecodeError::Mismatch(format!("it is not valid JSON: {error}"))
}
