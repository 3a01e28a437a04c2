//! Merges settings from four layers: defaults, a TOML file, the environment, flags. A later layer
//! overrides an earlier one. Each value remembers its source.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;

use figment::value::{Dict, Map, Value};
use figment::{Figment, Metadata, Profile, Provider, Source};
use toml::Spanned;

use crate::key::{SettingDefinition, SettingKind, SettingValue};
use crate::keys::KEYS;
use crate::topic::defaults::TopicDefaults;
use crate::topic::{TopicSettings, convert_units};
use crate::{derived, kafka_names, store_location};

const PREFIX: &str = "QUORATE_";
/// Environment variables that have the prefix but are not node settings. Other commands or the compose file use them.
const OTHER_VARIABLES: [&str; 13] = [
    "QUORATE_BOOTSTRAP",
    "QUORATE_OUTPUT",
    "QUORATE_PASSWORD",
    "QUORATE_CONFIG",
    "QUORATE_IMAGE",
    "QUORATE_PUBLISH",
    "QUORATE_ADVERTISE_HOST",
    "QUORATE_PORT_1",
    "QUORATE_PORT_2",
    "QUORATE_PORT_3",
    "QUORATE_KAFKA_PORT_1",
    "QUORATE_KAFKA_PORT_2",
    "QUORATE_KAFKA_PORT_3",
];

/// An invalid setting, which prevents the node from starting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{place}: {what}")]
pub struct ConfigError {
    /// Where the setting came from: a file and line, a variable or a flag. For a missing setting, its name.
    pub place: String,
    /// The setting and why it is wrong.
    pub what: String,
    /// How to correct it.
    pub hint: Option<String>,
}

impl ConfigError {
    fn new(place: impl Into<String>, what: impl Into<String>) -> Self {
        Self {
            place: place.into(),
            what: what.into(),
            hint: None,
        }
    }

    fn unknown(place: impl Into<String>, name: &str) -> Self {
        let hint = match kafka_names::equivalent(name) {
            Some(equivalent) if is_topic_setting(equivalent) => {
                format!(
                    "use \"{equivalent}\" instead, including the quotes; it can be set only in the \
                     --config file"
                )
            }
            Some(equivalent) => format!("the equivalent Quorate setting is {equivalent}"),
            None => suggest_similar(name),
        };
        Self::new(place, format!("{name}: unknown setting")).hint(hint)
    }

    fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Creates the error for an invalid value of the setting `name`.
    pub(crate) fn value(place: &str, name: &str, value: &str, why: &str) -> Self {
        let key = SettingDefinition::find(name);
        let value = match key {
            Some(key) if key.kind == SettingKind::Store => store_location::redacted(value),
            _ => value.to_owned(),
        };

        let mut hints = Vec::new();
        if let Some(default) = key.and_then(|key| key.default) {
            hints.push(format!("omit the setting to use the default, {default}"));
        } else if let Some(base) = derived::base_setting(name) {
            hints.push(format!("omit the setting to derive it from {base}"));
        }
        if key.is_some_and(|key| !key.hidden) {
            hints.push("see `quorate server --help` for a description of the setting".to_owned());
        }

        Self {
            place: place.to_owned(),
            what: format!("{name} = {value:?}: {why}"),
            hint: Some(hints.join("; ")),
        }
    }
}

/// Collects the layers; later ones override earlier ones.
#[derive(Debug, Clone)]
pub struct Layers {
    figment: Figment,
    topic: BTreeMap<String, SettingValue>,
}

/// The merged settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolved {
    /// A node's settings by name.
    pub node: BTreeMap<&'static str, SettingValue>,
    /// The defaults for topics that the file sets, by their Kafka names.
    pub topic: BTreeMap<String, SettingValue>,
}

/// A layer with a single setting, so that figment keeps the source of each value.
struct SingleSetting {
    name: String,
    value: String,
    place: String,
}

impl Provider for SingleSetting {
    fn metadata(&self) -> Metadata {
        Metadata::from("setting", Source::Custom(self.place.clone()))
    }

    fn data(&self) -> Result<Map<Profile, Dict>, figment::Error> {
        let value = Value::from(self.value.clone());
        let dict = Dict::from([(self.name.clone(), value)]);
        Ok(Map::from([(Profile::Default, dict)]))
    }
}

impl Default for Layers {
    fn default() -> Self {
        let mut figment = Figment::new();
        for key in &KEYS {
            if let Some(default) = key.default {
                figment = figment.merge(SingleSetting {
                    name: key.name.to_owned(),
                    value: default.to_owned(),
                    place: "default".to_owned(),
                });
            }
        }

        Self {
            figment,
            topic: BTreeMap::new(),
        }
    }
}

impl Layers {
    fn set(mut self, name: &str, value: &str, place: String) -> Result<Self, ConfigError> {
        let Some(key) = SettingDefinition::find(name) else {
            return Err(ConfigError::unknown(place, name));
        };
        let value = key
            .check(value)
            .map_err(|why| ConfigError::value(&place, name, value, &why.to_string()))?;

        self.figment = self.figment.merge(SingleSetting {
            name: name.to_owned(),
            value,
            place,
        });
        Ok(self)
    }

    /// Adds a TOML file.
    ///
    /// # Errors
    /// [`ConfigError`] names the line with an unknown setting or an invalid value.
    pub fn file(self, path: &Path) -> Result<Self, ConfigError> {
        let place = path.display().to_string();
        let text = std::fs::read_to_string(path)
            .map_err(|error| ConfigError::new(&place, format!("cannot be read: {error}")))?;
        self.toml(&place, &text)
    }

    fn toml(mut self, file: &str, text: &str) -> Result<Self, ConfigError> {
        type Table = BTreeMap<Spanned<String>, Spanned<toml::Value>>;
        let line = |position: usize| text[..position.min(text.len())].matches('\n').count() + 1;
        let table: Table = toml::from_str(text).map_err(|error| {
            let line_number = error.span().map_or(1, |span| line(span.start));
            ConfigError::new(format!("{file}:{line_number}"), error.message().to_owned())
        })?;

        for (key, value) in table {
            let place = format!("{file}:{}", line(key.span().start));
            let name = key.into_inner();
            let text_value = flag_text(value.get_ref()).ok_or_else(|| {
                if let Some(kafka_name) = find_kafka_name(&name, value.get_ref()) {
                    return ConfigError::unknown(&place, &kafka_name);
                }
                let what = format!("{name}: must be a string, a number or a list of strings");
                let hint = "put the name of a topic setting in quotes: \"segment.bytes\" = 1048576";
                ConfigError::new(&place, what).hint(hint)
            })?;

            if is_topic_setting(&name) {
                let text_value = convert_units(&name, text_value);
                TopicDefaults::check(&name, &text_value)
                    .map_err(|invalid| ConfigError::new(&place, invalid.to_string()))?;
                let setting = SettingValue {
                    value: text_value,
                    source: place,
                };
                self.topic.insert(name, setting);
            } else {
                self = self.set(&name, &text_value, place)?;
            }
        }

        Ok(self)
    }

    /// Adds the environment variables that begin with `QUORATE_`. An empty variable counts as unset, because that is
    /// what Kubernetes and Compose pass for a label or a value that does not exist (OPS-35).
    ///
    /// # Errors
    /// [`ConfigError`] names the variable with an unknown setting or an invalid value.
    pub fn environment(
        mut self,
        variables: impl Iterator<Item = (OsString, OsString)>,
    ) -> Result<Self, ConfigError> {
        for (os_name, os_value) in variables {
            let Some(variable) = os_name.to_str().filter(|name| name.starts_with(PREFIX)) else {
                continue;
            };

            if os_value.is_empty() {
                continue;
            }

            let suffix = &variable[PREFIX.len()..];
            if OTHER_VARIABLES.contains(&variable) || is_service_link(suffix, &os_value) {
                continue;
            }

            let name = suffix.to_lowercase().replace('_', "-");
            let place = format!("environment, {variable}");
            let value = os_value.to_str().ok_or_else(|| {
                ConfigError::new(&place, format!("{name}: the value is not UTF-8"))
            })?;

            let topic_setting = name.replace('-', ".");
            if is_topic_setting(&topic_setting) {
                let what = format!(
                    "{topic_setting}: a node takes defaults for topics only in the --config file"
                );
                let hint =
                    format!("in a running cluster, use `quorate cluster set {topic_setting}=…`");
                return Err(ConfigError::new(place, what).hint(hint));
            }

            self = self.set(&name, value, place)?;
        }
        Ok(self)
    }

    /// Adds flags: pairs of a setting's name and its value.
    ///
    /// # Errors
    /// [`ConfigError`] names the flag with an invalid value.
    pub fn flags(
        mut self,
        flags: impl IntoIterator<Item = (&'static str, String)>,
    ) -> Result<Self, ConfigError> {
        for (name, value) in flags {
            self = self.set(name, &value, format!("flag --{name}"))?;
        }
        Ok(self)
    }

    /// Merges the layers.
    pub fn resolve(&self) -> Resolved {
        let mut node = BTreeMap::new();
        for key in &KEYS {
            let Ok(value) = self.figment.find_value(key.name) else {
                continue;
            };
            let metadata = self.figment.get_metadata(value.tag());
            let source = match metadata.and_then(|metadata| metadata.source.as_ref()) {
                Some(Source::Custom(place)) => place.clone(),
                _ => "default".to_owned(),
            };
            let value = value.into_string().unwrap_or_default();
            node.insert(key.name, SettingValue { value, source });
        }

        derived::derive(&mut node);
        Resolved {
            node,
            topic: self.topic.clone(),
        }
    }
}

/// Converts a TOML value to the text that a flag would have; `None` for a table, a float or a date.
fn flag_text(value: &toml::Value) -> Option<String> {
    match value {
        toml::Value::String(text) => Some(text.clone()),
        toml::Value::Integer(number) => Some(number.to_string()),
        toml::Value::Boolean(flag) => Some(flag.to_string()),
        toml::Value::Array(items) => {
            let texts = items.iter().map(flag_text).collect::<Option<Vec<_>>>()?;
            Some(texts.join(","))
        }
        _ => None,
    }
}

/// Finds the first Kafka setting in a TOML value. Without quotes, `log.dirs = "/data"` is parsed as a table `log`.
fn find_kafka_name(name: &str, value: &toml::Value) -> Option<String> {
    if kafka_names::equivalent(name).is_some() {
        return Some(name.to_owned());
    }
    let mut parts = value.as_table()?.iter();
    parts.find_map(|(part, value)| find_kafka_name(&format!("{name}.{part}"), value))
}

/// Whether a variable is one that Kubernetes sets in every pod for each service in the namespace. For a service named
/// `quorate…`, these begin with our prefix. `suffix` is the variable's name without the prefix.
fn is_service_link(suffix: &str, value: &OsStr) -> bool {
    let words: Vec<&str> = suffix.split('_').collect();
    let is_link = |start: usize| match &words[start..] {
        ["SERVICE", "HOST"] | ["SERVICE", "PORT", ..] => true,
        ["PORT", port, "TCP" | "UDP" | "SCTP", ..] => port.parse::<u16>().is_ok(),
        // `…_PORT` could also be a misspelled setting, so it counts as a service link only if its value is a URL.
        ["PORT"] => value.to_str().is_some_and(|text| text.contains("://")),
        _ => false,
    };
    (0..words.len()).any(is_link)
}

fn is_topic_setting(name: &str) -> bool {
    TopicSettings::names().any(|setting| setting == name)
}

/// Suggests the known setting whose name is most similar.
fn suggest_similar(name: &str) -> String {
    let candidates = KEYS
        .iter()
        .map(|key| key.name)
        .chain(TopicSettings::names());
    let similarity = |candidate: &str| strsim::jaro_winkler(name, candidate);
    match candidates.max_by(|a, b| similarity(a).total_cmp(&similarity(b))) {
        Some(nearest) if similarity(nearest) > 0.8 => format!("did you mean {nearest}?"),
        _ => "see `quorate server --help` for the list of settings".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(list: &[(&str, &str)]) -> impl Iterator<Item = (OsString, OsString)> {
        let owned: Vec<_> = list.iter().map(|(a, b)| (a.into(), b.into())).collect();
        owned.into_iter()
    }

    #[test]
    fn a_later_layer_wins_and_each_value_knows_its_source() {
        let text = "rack = \"a\"\nproduce-timeout = \"5s\"\n# more\nmax-requests = 9\n\
                    controllers = [\"1@a:1\", \"2@b:1\", \"3@c:1\"]\n\"segment.bytes\" = 4096\n";
        let resolved = Layers::default()
            .toml("q.toml", text)
            .and_then(|layers| {
                layers.environment(variables(&[
                    ("QUORATE_PRODUCE_TIMEOUT", "6s"),
                    ("QUORATE_MAX_REQUESTS", "10"),
                    ("QUORATE_BOOTSTRAP", "of another command"),
                    ("QUORATE_SERVICE_PORT_CLIENTS", "7070"),
                    ("QUORATE_PORT_7070_TCP_ADDR", "10.0.0.1"),
                    ("PATH", "/bin"),
                ]))
            })
            .and_then(|layers| layers.flags([("max-requests", "11".to_owned())]))
            .unwrap()
            .resolve();
        let setting = |name: &str| {
            let SettingValue { value, source } = &resolved.node[name];
            (value.as_str(), source.as_str())
        };
        assert_eq!(setting("rack"), ("a", "q.toml:1"));
        assert_eq!(setting("controllers"), ("1@a:1,2@b:1,3@c:1", "q.toml:5"));
        assert_eq!(
            setting("produce-timeout"),
            ("6s", "environment, QUORATE_PRODUCE_TIMEOUT")
        );
        assert_eq!(setting("max-requests"), ("11", "flag --max-requests"));
        assert_eq!(setting("produce-bytes"), ("128MiB", "default"));
        assert!(!resolved.node.contains_key("node-id"));
        assert_eq!(resolved.topic["segment.bytes"].source, "q.toml:6");
    }

    #[test]
    fn a_topic_default_may_have_a_unit() {
        let read = |name: &str, value: &str| {
            Layers::default().toml("q.toml", &format!("{name:?} = {value:?}"))
        };
        for (name, value, expected) in [
            ("retention.ms", "3d", "259200000"),
            ("retention.ms", "-1", "-1"),
            ("local.retention.ms", "1h", "3600000"),
            ("segment.bytes", "64MiB", "67108864"),
            ("local.retention.bytes", "1GB", "1000000000"),
        ] {
            let resolved = read(name, value).unwrap().resolve();
            assert_eq!(resolved.topic[name].value, expected, "{name}");
        }

        for (name, value) in [
            ("retention.ms", "1GiB"),
            ("segment.bytes", "3GiB"),
            ("min.insync.replicas", "2m"),
        ] {
            assert!(read(name, value).is_err(), "{name}={value}");
        }
    }

    #[test]
    fn an_error_names_its_source_and_gives_a_hint() {
        let wrong = |text: &str| Layers::default().toml("q.toml", text).unwrap_err();
        let unknown = wrong("\nproduce-timout = \"5s\"");
        assert_eq!(
            unknown.to_string(),
            "q.toml:2: produce-timout: unknown setting"
        );
        assert_eq!(unknown.hint.unwrap(), "did you mean produce-timeout?");
        assert_eq!(
            wrong("produce-timeout = 5").to_string(),
            "q.toml:1: produce-timeout = \"5\": must be a whole number with a unit: 500ms, 3s, \
             2m, 1h"
        );
        let topic = wrong("segment.bytes = 4096");
        assert!(topic.hint.unwrap().contains("quotes"));
        assert_eq!(
            wrong("\"min.insync.replicas\" = 0").to_string(),
            "q.toml:1: min.insync.replicas=0: must be a number from 1 to 2147483647"
        );
        assert!(
            wrong("rack = \"a\"\nrack = \"b\"")
                .place
                .starts_with("q.toml:")
        );
        let variable = variables(&[("QUORATE_MAX_CONECTIONS", "5")]);
        let unknown = Layers::default().environment(variable).unwrap_err();
        assert_eq!(unknown.place, "environment, QUORATE_MAX_CONECTIONS");
        assert_eq!(unknown.hint.unwrap(), "did you mean max-connections?");
        let variable = variables(&[("QUORATE_MIN_INSYNC_REPLICAS", "3")]);
        let elsewhere = Layers::default().environment(variable).unwrap_err();
        assert!(
            elsewhere.to_string().contains("only in the --config file"),
            "{elsewhere}"
        );
    }

    #[test]
    fn a_setting_by_kafkas_name_is_told_ours() {
        for (text, name, ours) in [
            (
                "node.id = 1",
                "node.id",
                "the equivalent Quorate setting is node-id",
            ),
            ("\"log.dirs\" = \"/d\"", "log.dirs", "data-dir"),
            (
                "log.segment.bytes = 9",
                "log.segment.bytes",
                "\"segment.bytes\"",
            ),
            ("listeners = \"a:9092\"", "listeners", "kafka-listen"),
        ] {
            let error = Layers::default().toml("q.toml", text).unwrap_err();
            let says = format!("q.toml:1: {name}: unknown setting");
            assert_eq!(error.to_string(), says);
            assert!(error.hint.as_ref().unwrap().contains(ours), "{error:?}");
        }
        let variable = variables(&[("QUORATE_BROKER_ID", "1")]);
        let error = Layers::default().environment(variable).unwrap_err();
        assert_eq!(
            error.hint.unwrap(),
            "the equivalent Quorate setting is node-id"
        );
    }

    #[test]
    fn an_empty_variable_counts_as_unset() {
        let empty = [("QUORATE_RACK", ""), ("QUORATE_SHUTDOWN_TIMEOUT", "")];
        let resolve = |layers: Layers| layers.environment(variables(&empty)).unwrap().resolve();

        let defaults = resolve(Layers::default());
        assert!(!defaults.node.contains_key("rack"));
        assert_eq!(defaults, Layers::default().resolve());

        let file = Layers::default().toml("q.toml", "rack = \"a\"").unwrap();
        assert_eq!(resolve(file).node["rack"].value, "a");

        let flag = Layers::default().flags([("rack", String::new())]);
        assert!(flag.unwrap_err().what.contains("must not be empty"));
    }

    #[test]
    fn variables_that_kubernetes_sets_for_services_are_ignored() {
        let links = [
            ("QUORATE_PORT", "tcp://10.0.0.1:7070"),
            ("QUORATE_1_PORT", "udp://10.0.0.1:7070"),
            ("QUORATE_HEADLESS_SERVICE_HOST", "10.0.0.1"),
            ("QUORATE_HEADLESS_SERVICE_PORT", "7070"),
            ("QUORATE_HEADLESS_SERVICE_PORT_CLIENTS", "7070"),
            ("QUORATE_HEADLESS_PORT", "tcp://10.0.0.1:7070"),
            ("QUORATE_HEADLESS_PORT_7070_TCP", "tcp://10.0.0.1:7070"),
            ("QUORATE_HEADLESS_PORT_7070_TCP_ADDR", "10.0.0.1"),
        ];
        for (variable, value) in links {
            let read = Layers::default().environment(variables(&[(variable, value)]));
            assert!(read.is_ok(), "{variable}: {}", read.unwrap_err());
        }
        for variable in ["QUORATE_PORT", "QUORATE_LISTEN_PORT", "QUORATE_PORT_7070"] {
            let read = Layers::default().environment(variables(&[(variable, "7070")]));
            assert!(read.is_err(), "{variable} is taken for a link");
        }
    }
}
