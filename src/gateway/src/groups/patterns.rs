//! Resolves the regular expression that a member subscribes to into topic names, so that coordinators see only names (G7).
//!
//! A pattern never matches a topic that the caller may not read.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use quorate_auth::{Operation, Resource, Security};
use quorate_group::{GroupError, Heartbeat, SubscriptionSize};
use quorate_macros::boxed;
use quorate_types::{ErrorCode, GroupEpoch, RequestError, TopicId, TopicName};
use regex::bytes::{Regex, RegexBuilder};
use tokio::task::yield_now;

use crate::caller::{Caller, Groups};

/// The maximum length of a pattern in bytes. Parsing a Unicode class takes kilobytes, which [`MAX_COMPILED_BYTES`] does not
/// count.
const MAX_PATTERN_BYTES: usize = 1_024;
/// The maximum size of a compiled pattern in bytes.
const MAX_COMPILED_BYTES: usize = 1 << 20;
/// The approximate memory for one match. Its name is shared with the image.
const MATCH_MEMORY: usize = 48;

/// The topics that matched a member's pattern at its last heartbeat. They are updated when topics or ACLs change.
#[derive(Debug, Default)]
pub struct PatternMatches {
    pattern: String,
    /// The security settings with which `matches` was computed.
    security: Weak<Security>,
    /// The topics that have been compared with the pattern.
    topics: OrdMap<TopicName, TopicId>,
    matches: BTreeSet<TopicName>,
}

impl PatternMatches {
    /// The approximate number of bytes that this holds.
    pub fn memory(&self) -> usize {
        self.pattern.len() + self.matches.len() * MATCH_MEMORY
    }

    async fn update(&mut self, caller: &Caller, pattern: &str) -> Result<(), RequestError> {
        let image = caller.metadata();
        let security = Arc::downgrade(image.security());
        let topics = image.topic_ids();
        let is_same_query = self.pattern == pattern && self.security.ptr_eq(&security);
        if is_same_query && self.topics.ptr_eq(topics) {
            return Ok(());
        }

        // The compiled pattern is not kept, because it can take megabytes and is rarely needed.
        let regex = compile(pattern)?;
        if !is_same_query {
            *self = Self {
                pattern: pattern.to_owned(),
                security,
                ..Self::default()
            };
        }

        let mut new_topics = Vec::new();
        for item in self.topics.diff(topics) {
            match item {
                DiffItem::Add(name, _) => new_topics.push(name.clone()),
                DiffItem::Remove(name, _) => {
                    self.matches.remove(name);
                }
                DiffItem::Update { .. } => {}
            }
        }
        for name in new_topics {
            // A single match can take milliseconds, and this thread also serves other clients.
            yield_now().await;
            if caller.may(Operation::Read, Resource::topic(name.as_str()))
                && regex.is_match(name.as_str().as_bytes())
            {
                self.matches.insert(name);
            }
        }
        self.topics = topics.clone();
        Ok(())
    }
}

impl<'a> Groups<'a> {
    /// Adds the topics that match a heartbeat's pattern to its subscription. `matches` belongs to the member, and must be
    /// passed again with its next heartbeat. If too many topics match, a running member keeps those that it has.
    ///
    /// # Errors
    /// `INVALID_REGULAR_EXPRESSION`; `INVALID_REQUEST` if a joining member's subscription exceeds the limits of
    /// [`SubscriptionSize`], or if the topics that it names do.
    #[boxed('a)]
    pub async fn resolve_subscription(
        self,
        heartbeat: &mut Heartbeat,
        matches: &mut PatternMatches,
    ) -> Result<(), RequestError> {
        let too_large = |error: GroupError| RequestError::new(error.code(), error.to_string());
        let Some(profile) = &mut heartbeat.profile else {
            return Ok(());
        };
        let mut size = SubscriptionSize::of(&profile.topics).map_err(too_large)?;
        let Some(pattern) = &profile.pattern else {
            *matches = PatternMatches::default();
            return Ok(());
        };
        matches.update(self.caller, pattern).await?;

        let image = self.caller.metadata();
        let members = image.consumer_members(&heartbeat.group);
        let member = members.and_then(|members| members.members.get(&heartbeat.member));
        let current_topics = member.into_iter().flat_map(|member| &member.profile.topics);
        let current_topics = current_topics.filter(|name| matches.matches.contains(*name));
        for name in current_topics.chain(&matches.matches) {
            if profile.topics.contains(name) {
                continue;
            }
            if let Err(error) = size.add(name) {
                let is_joining = heartbeat.epoch == GroupEpoch::ZERO && member.is_none();
                return if is_joining {
                    Err(too_large(error))
                } else {
                    Ok(())
                };
            }
            profile.topics.insert(name.clone());
        }
        Ok(())
    }
}

/// Compiles a pattern in the syntax of RE2 that must match a whole topic name.
fn compile(pattern: &str) -> Result<Regex, RequestError> {
    let invalid = |reason: String| {
        let message =
            format!("the subscription's pattern is not a valid regular expression: {reason}");
        RequestError::new(ErrorCode::InvalidRegularExpression, message)
    };
    if pattern.len() > MAX_PATTERN_BYTES {
        let length = pattern.len();
        return Err(invalid(format!(
            "it has {length} bytes, but the limit is {MAX_PATTERN_BYTES}"
        )));
    }

    let build = |pattern: &str| {
        let mut builder = RegexBuilder::new(pattern);
        // Topic names are ASCII.
        let regex = builder
            .unicode(false)
            .size_limit(MAX_COMPILED_BYTES)
            .build();
        regex.map_err(|error| invalid(error.to_string()))
    };
    let pattern = escape_quoted(pattern);
    // Check the pattern by itself, because one such as `a)|(b` would break out of the anchors.
    build(&pattern)?;
    build(&format!("^(?:{pattern})$"))
}

/// Replaces the literal text between `\Q` and `\E` with escapes. RE2 has this syntax, but the `regex` crate does not.
fn escape_quoted(pattern: &str) -> String {
    let mut escaped = String::new();
    let mut rest = pattern;
    while let Some((before, after)) = rest.split_once('\\') {
        escaped.push_str(before);
        if let Some(quoted) = after.strip_prefix('Q') {
            let (literal, after) = quoted.split_once("\\E").unwrap_or((quoted, ""));
            escaped.push_str(&regex::escape(literal));
            rest = after;
        } else {
            let mut characters = after.chars();
            escaped.push('\\');
            escaped.extend(characters.next());
            rest = characters.as_str();
        }
    }
    escaped + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_whole_names_as_in_re2() {
        let cases = [
            ("orders", "orders-eu", false),
            ("orders.*", "orders-eu", true),
            ("(^a.*)|(^b)", "bc", false),
            ("(?i)ORDERS", "orders", true),
            (r"\Qa.b\E-\d+", "a.b-12", true),
            (r"\Qa.b", "a-b", false),
            (r"a\\Q|Q", "Q", true),
        ];
        for (pattern, name, expected) in cases {
            let is_match = compile(pattern).unwrap().is_match(name.as_bytes());
            assert_eq!(is_match, expected, "{pattern} and {name}");
        }
    }

    #[test]
    fn invalid_and_expensive_patterns_are_refused() {
        for pattern in ["(((", "a)|(b", "a\\", "(a{1000}){1000}", &"a".repeat(1_025)] {
            let code = compile(pattern).unwrap_err().code;
            assert_eq!(code, ErrorCode::InvalidRegularExpression, "{pattern}");
        }
    }
}
