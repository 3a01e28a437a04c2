//! Shows topic settings, and asks before a change of them removes records.

use quorate_client::Client;
use quorate_proto::v1;

use crate::client::client_failure;
use crate::failure::{Failure, Outcome};
use crate::output::confirm::{confirm_change, is_interactive};
use crate::output::{self, Column, counted};

/// The settings whose change can remove existing records.
const REMOVING_SETTINGS: [&str; 5] = [
    "cleanup.policy",
    "min.compaction.lag.ms",
    "remote.storage.enable",
    "retention.bytes",
    "retention.ms",
];

/// Where the value of a setting comes from.
pub(super) fn source(setting: &v1::TopicSetting) -> &'static str {
    match setting.source() {
        v1::SettingSource::Topic => "topic",
        v1::SettingSource::Cluster => "cluster",
        v1::SettingSource::ConfigurationFile => "configuration file",
        v1::SettingSource::Default | v1::SettingSource::Unspecified => "default",
    }
}

/// Formats settings with their sources. `title` heads the column of their names.
pub(crate) fn settings_table(title: &'static str, settings: &[v1::TopicSetting]) -> String {
    let columns: [Column<v1::TopicSetting>; 3] = [
        Column::words(title, |setting| setting.name.clone()),
        Column::words("VALUE", |setting| setting.value.clone()),
        Column::words("SOURCE", |setting| {
            let note = if setting.has_no_effect {
                " (has no effect)"
            } else {
                ""
            };
            format!("{}{note}", source(setting))
        }),
    ];
    output::table(&columns, settings)
}

/// A change of the settings of one topic, or of the cluster's defaults.
pub(crate) struct SettingsChange<'a> {
    pub(crate) topic: Option<&'a str>,
    pub(crate) set: &'a [(String, String)],
    pub(crate) unset: &'a [String],
}

impl SettingsChange<'_> {
    /// If the change would remove records at once, says how many and asks, unless `yes` is set. Outside of a terminal, the
    /// change of one topic proceeds, as its deletion would. A change of the defaults reaches topics that the user has not
    /// named, so it requires `yes`.
    ///
    /// # Errors
    /// Fails if the change is invalid or not confirmed. `what` is the headline of that failure.
    pub(crate) async fn confirm(&self, client: &Client, what: &str, yes: bool) -> Outcome {
        let mut names = self.set.iter().map(|(name, _)| name).chain(self.unset);
        if !names.any(|name| REMOVING_SETTINGS.contains(&name.as_str())) {
            return Ok(());
        }

        let request = v1::PreviewDeletionsRequest {
            topic: self.topic.unwrap_or_default().to_owned(),
            set: self.set.iter().cloned().collect(),
            unset: self.unset.to_vec(),
        };
        let response = client.preview_deletions(&request).await;
        let preview = response.map_err(|error| client_failure(what, &error))?;
        if preview.topic_count == 0 {
            return Ok(());
        }

        let effect = describe(&preview);
        if self.topic.is_none() && !yes && !is_interactive() {
            let failure = Failure::usage(what, format!("the change {effect}"));
            return Err(failure
                .hint("add --yes to accept that, or first give these topics their own settings"));
        }
        output::notice(format!("This change {effect}."));
        confirm_change("Apply it?", yes)
    }
}

/// Completes the sentence "This change …".
fn describe(preview: &v1::PreviewDeletionsResponse) -> String {
    let mut effects = Vec::new();
    if preview.deleted_records > 0 {
        let records = counted(preview.deleted_records, "record", "records");
        effects.push(format!("deletes {records} at once"));
    }
    if preview.compacted_records > 0 {
        let records = counted(preview.compacted_records, "record", "records");
        effects.push(format!(
            "lets compaction delete up to {records} (all but the last of each key, and all without a key)"
        ));
    }
    if preview.uncounted_partitions > 0 {
        let partitions = counted(preview.uncounted_partitions, "partition", "partitions");
        effects.push(format!(
            "may delete records in {partitions} that could not be examined"
        ));
    }

    let mut topics = counted(preview.topic_count, "topic", "topics");
    if !preview.topics.is_empty() {
        let has_more = preview.topic_count > preview.topics.len() as u64;
        let more = if has_more { " and others" } else { "" };
        topics = format!("{topics}: {}{more}", preview.topics.join(", "));
    }
    format!("{}, in {topics}", effects.join(" and "))
}
