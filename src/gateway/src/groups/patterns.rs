//! Resolves the regular expression that a member subscribes to into topic names, so that coordinators see only names (G7).
//!
//! A pattern never matches a topic that the caller may not describe.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use quorate_auth::{Operation, Resource, Security};
use quorate_group::{GroupError, Heartbeat, SubscriptionSize};
use quorate_macros::boxed;
use quorate_types::{GroupEpoch, RequestError, TopicId, TopicName};
use tokio::task::yield_now;

use crate::caller::{Caller, Groups};
use crate::name_pattern::{Alphabet, NamePattern};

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
        let name_pattern = NamePattern::new(pattern, Alphabet::Ascii)?;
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
            if caller.may(Operation::Describe, Resource::topic(name.as_str()))
                && name_pattern.is_match(name.as_str())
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
