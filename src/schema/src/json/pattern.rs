//! Regular expressions, with bounds on their memory and on the time of a match (SR-10).

use std::collections::HashMap;
use std::sync::Arc;

use jsonschema::{PatternOptions, Validator};
use serde_json::{Value, json};

use super::values::quote;
use crate::error::InvalidSchema;

/// The library does not report the size of a compiled pattern, so the first of these limits that it fits stands for it.
const SIZE_LIMITS: [usize; 4] = [4 << 10, 32 << 10, 256 << 10, 2 << 20];
/// The limit on the cache that a pattern fills while it matches.
const CACHE_LIMIT: usize = 16 << 10;
/// The limit on all patterns of a schema together.
const MAX_MEMORY: usize = 32 << 20;

pub(super) struct Pattern {
    pub(super) text: String,
    /// `None` if the pattern is too large, or needs an engine that backtracks.
    matcher: Option<Validator>,
    /// An upper estimate of the states that can be active at once.
    width: usize,
}

impl Pattern {
    /// `None` if the pattern is not supported.
    pub(super) fn is_match(&self, string: &Value) -> Option<bool> {
        Some(self.matcher.as_ref()?.is_valid(string))
    }

    /// The validator's steps for a string of `length` bytes. At worst, each active state examines each byte.
    pub(super) fn cost(&self, length: usize) -> usize {
        4 + (length + 1).saturating_mul(self.width) / 4
    }
}

/// The patterns of one schema.
#[derive(Default)]
pub(super) struct Patterns {
    by_text: HashMap<String, Arc<Pattern>>,
    pub(super) memory: usize,
}

impl Patterns {
    pub(super) fn compile(&mut self, text: &str) -> Result<Arc<Pattern>, InvalidSchema> {
        if let Some(pattern) = self.by_text.get(text) {
            return Ok(Arc::clone(pattern));
        }

        let schema = json!({ "pattern": text });
        let mut pattern = Pattern {
            text: text.to_owned(),
            matcher: None,
            width: 0,
        };
        for size in SIZE_LIMITS {
            let engine = PatternOptions::regex()
                .size_limit(size)
                .dfa_size_limit(CACHE_LIMIT);
            if let Ok(matcher) = jsonschema::draft7::options()
                .with_pattern_options(engine)
                .build(&schema)
            {
                pattern.matcher = Some(matcher);
                // A state takes at least 16 bytes. Literal text can be matched without any states.
                pattern.width = width(text).min(text.len() + size / 16);
                self.memory += size + CACHE_LIMIT;
                break;
            }
        }

        // The default engine also knows look-around and backreferences, which must not prevent a registration.
        if pattern.matcher.is_none() && jsonschema::draft7::new(&schema).is_err() {
            return Err(InvalidSchema(format!(
                "the pattern {} is not a valid regular expression, or is too large",
                quote(text)
            )));
        }
        if self.memory > MAX_MEMORY {
            return Err(InvalidSchema(format!(
                "its patterns need more than {} MiB; use fewer patterns, or smaller counts in them",
                MAX_MEMORY >> 20
            )));
        }

        let pattern = Arc::new(pattern);
        self.by_text.insert(text.to_owned(), Arc::clone(&pattern));
        Ok(pattern)
    }
}

/// Estimates the active states of a pattern: one for each character, and more for each count such as `{1,20}`. It does not
/// parse the pattern, and overestimates whatever it does not understand.
fn width(pattern: &str) -> usize {
    // The flag `x` allows comments, which could hide a count.
    let mut group_starts = pattern.split("(?").skip(1);
    if group_starts.any(|rest| {
        rest.chars()
            .take_while(|c| c.is_alphabetic())
            .any(|c| c == 'x')
    }) {
        return usize::MAX;
    }

    let counts: Vec<(&str, usize)> = pattern
        .match_indices('{')
        .filter_map(|(start, _)| {
            let (range, _) = pattern[start + 1..].split_once('}')?;
            let count = range
                .split(',')
                .filter_map(|bound| bound.trim().parse().ok())
                .max()?;
            Some((&pattern[..start], count))
        })
        .collect();

    // In a pattern like `^.{1,255}$`, the repetition starts at a fixed position, so only one of its copies is active.
    if let [(before, _)] = counts[..]
        && before.starts_with('^')
        && !before.contains(['(', '|', '*', '+', '?'])
    {
        return pattern.len();
    }

    let mut width = 0_usize;
    let mut position = 0;
    for (before, count) in counts {
        width = width.saturating_add(before.len() - position);
        position = before.len();
        width = if before.ends_with([')', '}', '*', '+', '?']) {
            width.saturating_mul(count.max(1))
        } else {
            width.saturating_add(count)
        };
    }
    width.saturating_add(pattern.len() - position)
}
