//! M7: the level rises only with every registered broker, and the rules of a level apply from its entry on and never before.
//! It does not compare the image with that of a real earlier release, which `.ci/upgrade` does.

use quorate_config::TopicDefaults;
use quorate_metadata::{MIN_LEVEL, MetadataImage};

use crate::invariants::checker::{AppliedEntry, EntryChecker, Violation};

pub(crate) struct FeatureLevels;

/// The retention in milliseconds that the cluster has adopted, and those that the files of its brokers state.
fn retentions(image: &MetadataImage) -> (u64, Vec<u64>) {
    let setting = TopicDefaults::find("retention.ms").expect("the setting exists");
    let millis = |values| setting.value_in(values).parse().unwrap_or(u64::MAX);
    let brokers = image.brokers().values();
    let files = brokers
        .filter(|broker| broker.topic_defaults.contains_key(setting.name))
        .map(|broker| millis(&broker.topic_defaults));
    (millis(&image.topic_defaults().configured), files.collect())
}

fn check_levels(entry: &AppliedEntry<'_>) -> Result<(), String> {
    let level = entry.after.feature_level();
    if level < entry.before.feature_level() {
        return Err(format!("the level fell to {level}"));
    }
    if let Err(refusal) = entry.before.check_level_of(&entry.envelope.commands) {
        return Err(format!("a node proposed too early: {}", refusal.message));
    }

    let mut brokers = entry.after.brokers().values();
    match brokers.find(|broker| broker.max_level < level) {
        Some(broker) => Err(format!("node {} lacks level {level}", broker.node)),
        None => Ok(()),
    }
}

/// Level 2 adopts the longest retention in any file, whereas level 1 waits for all of them (M35).
fn check_retention(entry: &AppliedEntry<'_>) -> Result<(), String> {
    let image = entry.after;
    if image.topics().is_empty() || image.topic_defaults().dynamic.contains_key("retention.ms") {
        return Ok(());
    }

    let (previous, _) = retentions(entry.before);
    let (adopted, files) = retentions(image);
    let is_right = if image.feature_level() == MIN_LEVEL {
        adopted == previous || files.iter().all(|file| *file == adopted)
    } else {
        files.iter().all(|file| *file <= adopted)
    };
    if !is_right || adopted < previous {
        return Err(format!(
            "at level {}, the retention went from {previous} to {adopted} with the files {files:?}",
            image.feature_level()
        ));
    }
    Ok(())
}

impl EntryChecker for FeatureLevels {
    fn name(&self) -> &'static str {
        "M7 an entry has the effects of the cluster's level"
    }

    fn check(&mut self, entry: &AppliedEntry<'_>) -> Result<(), Violation> {
        check_levels(entry)
            .and_then(|()| check_retention(entry))
            .map_err(|reason| (None, reason))
    }
}
