//! Reports nodes whose configuration differs from that of the others, or from the cluster's defaults for topics (M35).

use std::collections::BTreeMap;

use quorate_config::{TopicDefaults, TopicSetting};
use quorate_metadata::MetadataImage;
use quorate_types::NodeId;
use quorate_types::words::nodes;

use super::{Evidence, Severity};
use crate::incidents::Subject;

const ALIGN_ADVICE: &str = "Give all nodes the same value, and restart those that you change. Remove a node that is \
    gone for good with `quorate broker remove`.";

/// Lists which nodes have which value, such as `3 on nodes 1 and 2; 1 on node 3`.
fn list_values(nodes_by_value: &BTreeMap<&str, Vec<NodeId>>) -> String {
    let items = nodes_by_value.iter().map(|(value, ids)| {
        let value = if value.is_empty() { "empty" } else { value };
        format!("{value} on {}", nodes(ids.iter().copied(), "and"))
    });
    items.collect::<Vec<_>>().join("; ")
}

impl Evidence<'_> {
    pub(super) fn check_settings(&mut self) {
        for setting in TopicDefaults::settings() {
            self.check_topic_default(setting);
        }

        for (name, nodes_by_value) in shared_settings(self.image) {
            if nodes_by_value.len() > 1 {
                let what = format!("The nodes disagree about {name}");
                let consequence = match name {
                    "offsets-retention" => "The longest value applies.",
                    _ => "The value of the node that handles a request applies.",
                };
                let why = format!("It is {}. {consequence}", list_values(&nodes_by_value));
                self.add(Severity::Warning, Subject::Cluster, what, why, ALIGN_ADVICE);
            }
        }
    }

    fn check_topic_default(&mut self, setting: &TopicSetting) {
        let name = setting.name;
        let defaults = self.image.topic_defaults();
        let (current, _) = defaults.get(setting);
        let in_effect = format!("Topics without an override use {name}={current}.");

        let nodes_by_value = self.image.nodes_by_default(setting);
        if nodes_by_value.len() > 1 {
            let what = format!("The nodes disagree about the default of {name}");
            let why = format!(
                "By their configuration files, it is {}. {in_effect}",
                list_values(&nodes_by_value)
            );
            self.add(Severity::Warning, Subject::Cluster, what, why, ALIGN_ADVICE);
            return;
        }

        let Some(value) = nodes_by_value.into_keys().next() else {
            return;
        };
        let is_dynamic = defaults.dynamic.contains_key(name);
        let is_in_files = self.image.is_default_in_files(setting);
        // An operator who has moved a default from the files to `cluster set` expects nothing from the files.
        if value == setting.value_in(&defaults.configured) || (is_dynamic && !is_in_files) {
            return;
        }

        let what = format!("The default of {name} in the configuration files is not in effect");
        let change = if is_in_files {
            format!("The files now set {name}={value}")
        } else {
            format!("The files no longer set {name}, whose built-in default is {value}")
        };
        let reason = if is_dynamic {
            "a default that was set for the running cluster takes precedence"
        } else {
            "a restart never applies a change that could remove records, weakens their protection or contradicts a \
             topic's settings"
        };
        let why = format!("{change}, but {reason}. {in_effect}");
        let advice = format!(
            "If the change is a mistake, restore the files and restart the nodes. To apply it, run `quorate cluster set \
             {name}={value}`, which asks before it deletes records. Then run `quorate cluster set --unset {name}`, so \
             that later changes of the files take effect."
        );
        self.add(Severity::Warning, Subject::Cluster, what, why, &advice);
    }
}

/// Groups the nodes by their value of each setting that must be the same on all of them.
fn shared_settings(image: &MetadataImage) -> BTreeMap<&str, BTreeMap<&str, Vec<NodeId>>> {
    let mut settings: BTreeMap<&str, BTreeMap<&str, Vec<NodeId>>> = BTreeMap::new();
    for broker in image.brokers().values() {
        for (name, value) in &broker.shared_settings {
            let nodes_by_value = settings.entry(name).or_default();
            nodes_by_value.entry(value).or_default().push(broker.node);
        }
    }
    settings
}
