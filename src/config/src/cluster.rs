//! Cluster-wide settings. They are stored in the metadata, and changes take effect without a restart (OPS-29).

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::{InvalidValue, format_bytes, format_duration, parse_bytes, parse_duration};

use crate::throttles::Throttle;
use crate::topic_setting::{InvalidSetting, TopicSetting};

/// Determines which replica moves the cluster starts automatically (OPS-18).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BalanceMode {
    /// All moves.
    On,
    /// Only moves away from brokers that are dead, draining or leaving.
    Repair,
    /// No moves.
    Off,
}

const MODES: [(&str, BalanceMode); 3] = [
    ("on", BalanceMode::On),
    ("repair", BalanceMode::Repair),
    ("off", BalanceMode::Off),
];

/// The settings of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterSettings {
    /// The maximum bytes per second that replica moves copy to one node. At least 1.
    pub move_bytes: u64,
    /// How long a broker must be down before its replicas move to other brokers. At least one second.
    pub replace_after: Duration,
    /// Which replica moves the cluster starts automatically.
    pub balance: BalanceMode,
    /// The maximum number of partitions in the cluster, which all tenants share (SEC-31). At least 1.
    pub max_partitions: u64,
    /// The longest time that a committed record waits for its upload, and the interval between metadata backups in the
    /// object store (TS-7, TS-26). At least one second.
    pub store_interval: Duration,
    /// How long a deleted topic can be restored from the object store, in the cluster's uptime (TS-24).
    pub store_grace: Duration,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            move_bytes: 64 << 20,
            replace_after: Duration::from_secs(15 * 60),
            balance: BalanceMode::On,
            max_partitions: 100_000,
            store_interval: Duration::from_secs(10 * 60),
            store_grace: Duration::from_secs(24 * 3_600),
        }
    }
}

impl ClusterSettings {
    /// The name of [`Self::move_bytes`].
    const MOVE_BYTES: &str = "move-bytes";

    /// Applies `config` on top of the defaults. The rates of a [`Throttle`] are validated, but not returned.
    ///
    /// # Errors
    /// [`InvalidSetting`] for an unknown name, or a value out of range.
    pub fn parse(config: &BTreeMap<String, String>) -> Result<Self, InvalidSetting> {
        let mut settings = Self::default();
        for (key, value) in config {
            settings
                .set(key, value)
                .map_err(|reason| InvalidSetting::new(key, value, reason))?;
        }
        Ok(settings)
    }

    /// Checks that a setting exists.
    ///
    /// # Errors
    /// A message that names all settings.
    pub fn check_name(key: &str) -> Result<(), InvalidValue> {
        let names = Self::default().describe().map(|(name, ..)| name);
        if names.contains(&key) || Throttle::from_key(key).is_some() {
            return Ok(());
        }
        let names = names.join(", ");
        let topic_setting =
            TopicSetting::find_by_broker_name(key).map_or("retention.ms", |setting| setting.name);
        Err(format!(
            "unknown cluster setting: choose one of {names}, or a topic setting such as {topic_setting}"
        ).into())
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), InvalidValue> {
        match key {
            Self::MOVE_BYTES => {
                self.move_bytes = parse_bytes(value)?;
                if self.move_bytes == 0 {
                    return Err("must be at least 1".into());
                }
            }
            "replace-after" => {
                self.replace_after = parse_duration(value)?;
                if self.replace_after < Duration::from_secs(1) {
                    return Err("must be at least 1s".into());
                }
            }
            "store-interval" => {
                self.store_interval = parse_duration(value)?;
                if self.store_interval < Duration::from_secs(1) {
                    return Err("must be at least 1s".into());
                }
            }
            "store-grace" if value == "0" => self.store_grace = Duration::ZERO,
            "store-grace" => self.store_grace = parse_duration(value)?,
            "max-partitions" => {
                let count = value.parse().ok().filter(|count| *count > 0);
                self.max_partitions = count.ok_or("must be a whole number, at least 1")?;
            }
            "balance" => {
                let mode = MODES.iter().find(|(name, _)| *name == value);
                self.balance = mode.ok_or("must be on, repair or off")?.1;
            }
            _ if Throttle::from_key(key).is_some() => Throttle::check_rate(value)?,
            _ => Self::check_name(key)?,
        }
        Ok(())
    }

    /// Returns the name, the value and the help text of each setting.
    pub fn describe(&self) -> [(&'static str, String, &'static str); 6] {
        let mode = MODES.iter().filter(|(_, mode)| *mode == self.balance);
        [
            (
                "balance",
                mode.map(|(name, _)| *name).collect(),
                "Automatic replica moves: on, repair (only off failed and draining nodes) or off",
            ),
            (
                "max-partitions",
                self.max_partitions.to_string(),
                "Maximum number of partitions of all topics together",
            ),
            (
                Self::MOVE_BYTES,
                format_bytes(self.move_bytes),
                "Maximum bytes per second that replica moves copy to each node",
            ),
            (
                "replace-after",
                format_duration(self.replace_after),
                "How long a node must be down before its replicas move to other nodes",
            ),
            (
                "store-grace",
                format_duration(self.store_grace),
                "How long a deleted topic can be restored from the object store",
            ),
            (
                "store-interval",
                format_duration(self.store_interval),
                "Maximum time before records and metadata are uploaded to the object store",
            ),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn described_values_are_parsed_back_and_wrong_ones_are_explained() {
        let parse = |key: &str, value: &str| {
            ClusterSettings::parse(&[(key.to_owned(), value.to_owned())].into())
        };
        for (name, value, _) in ClusterSettings::default().describe() {
            assert_eq!(parse(name, &value), Ok(ClusterSettings::default()));
        }
        assert_eq!(parse("move-bytes", "10MiB").unwrap().move_bytes, 10 << 20);
        for (key, value, advice) in [
            ("move-bytes", "0", "at least 1"),
            ("replace-after", "10", "with a unit"),
            ("replace-after", "10ms", "at least 1s"),
            ("balance", "true", "on, repair or off"),
            (
                "balanse",
                "on",
                "balance, max-partitions, move-bytes, replace-after",
            ),
            ("max-partitions", "0", "at least 1"),
        ] {
            let error = parse(key, value).unwrap_err().to_string();
            assert!(error.contains(advice), "{error}");
        }
    }
}
