//! Why a value cannot be decoded or encoded. Messages have a bounded length, however long the names and values are.

use super::tree::Json;

const MAX_QUOTED_CHARACTERS: usize = 80;

#[derive(Debug, Clone)]
pub(super) enum Failure {
    /// The path is built from the inside out, so that values that match cost nothing.
    Mismatch {
        path: String,
        reason: String,
    },
    TooComplex,
}

impl Failure {
    pub fn new(reason: impl Into<String>) -> Self {
        Self::Mismatch {
            path: String::new(),
            reason: reason.into(),
        }
    }

    pub fn in_field(self, name: &str) -> Self {
        self.within(&format!(".{}", abbreviate(name)))
    }

    pub fn in_item(self, index: usize) -> Self {
        self.within(&format!("[{index}]"))
    }

    pub fn in_entry(self, key: &str) -> Self {
        self.within(&format!("[{:?}]", abbreviate(key)))
    }

    fn within(mut self, prefix: &str) -> Self {
        if let Self::Mismatch { path, .. } = &mut self {
            path.insert_str(0, prefix);
        }
        self
    }

    /// The bytes that its text takes.
    pub fn size(&self) -> usize {
        match self {
            Self::Mismatch { path, reason } => path.len() + reason.len(),
            Self::TooComplex => 0,
        }
    }

    /// The message for a mismatch in a schema whose outermost type has the name `root`.
    pub fn message(&self, root: &str) -> Option<String> {
        match self {
            Self::Mismatch { path, reason } => {
                Some(format!("{}{path}: {reason}", abbreviate(root)))
            }
            Self::TooComplex => None,
        }
    }
}

pub(super) fn abbreviate(text: &str) -> String {
    match text.char_indices().nth(MAX_QUOTED_CHARACTERS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// Joins the first few names with commas.
pub(super) fn list<'a>(mut names: impl Iterator<Item = &'a str>) -> String {
    let mut parts: Vec<_> = names.by_ref().take(8).map(abbreviate).collect();
    if names.next().is_some() {
        parts.push("...".to_owned());
    }
    parts.join(", ")
}

pub(super) fn describe(json: &Json) -> String {
    match json {
        Json::Null | Json::Boolean(_) => json.to_text(),
        Json::Number(number) => abbreviate(number),
        Json::String(text) => format!("{:?}", abbreviate(text)),
        Json::Array(_) => "an array".to_owned(),
        Json::Object(_) => "an object".to_owned(),
    }
}
