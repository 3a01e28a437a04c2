//! The settings of the whole cluster. They are part of the metadata, and apply while the nodes run (OPS-29).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::throttles::Throttle;
use crate::topic_setting::InvalidSetting;
use crate::units::{format_bytes, format_duration, parse_bytes, parse_duration};

/// Which moves the planner begins (OPS-18).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BalanceMode {
    /// All of them.
    On,
    /// Only those off brokers that are dead, drain or leave.
    Repair,
    /// None.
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
    /// Bytes a second that moves copy into one node, at least 1.
    pub move_bytes: u64,
    /// How long a broker must be gone before others get its replicas, at least a second.
    pub replace_after: Duration,
    /// Which moves the planner begins.
    pub balance: BalanceMode,
    /// The most partitions of all topics together, at least 1. Tenants share them (SEC-31).
    pub max_partitions: u64,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            move_bytes: 64 << 20,
            replace_after: Duration::from_secs(15 * 60),
            balance: BalanceMode::On,
            max_partitions: 100_000,
        }
    }
}

impl ClusterSettings {
    /// The name of [`Self::move_bytes`].
    const MOVE_BYTES: &str = "move-bytes";

    /// The defaults with these values. The rates of a [`Throttle`] are only checked.
    ///
    /// # Errors
    /// [`InvalidSetting`] for an unknown name, or a value out of range.
    pub fn parse(given: &BTreeMap<String, String>) -> Result<Self, InvalidSetting> {
        let mut settings = Self::default();
        for (key, value) in given {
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
    pub fn check_name(key: &str) -> Result<(), String> {
        let names = Self::default().describe().map(|(name, ..)| name);
        if names.contains(&key) || Throttle::from_key(key).is_some() {
            return Ok(());
        }
        let known = names.join(", ");
        Err(format!("unknown cluster setting: choose one of {known}"))
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        match key {
            Self::MOVE_BYTES => {
                let bytes = Some(parse_bytes(value)?).filter(|bytes| *bytes > 0);
                self.move_bytes = bytes.ok_or("must be at least 1")?;
            }
            "replace-after" => {
                let time = Some(parse_duration(value)?).filter(|time| time.as_secs() > 0);
                self.replace_after = time.ok_or("must be at least 1s")?;
            }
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

    /// The name, the value and the meaning of each setting.
    pub fn describe(&self) -> [(&'static str, String, &'static str); 4] {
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
