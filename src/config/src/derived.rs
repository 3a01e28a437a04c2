//! Node settings whose defaults are derived from other settings.

use std::collections::BTreeMap;

use quorate_types::{parse_bytes, parse_duration};

use crate::key::{SettingDefinition, SettingKind, SettingValue};

/// A setting whose default is a fraction of another setting.
struct Derived {
    name: &'static str,
    /// The setting from which the default is derived.
    base: &'static str,
    numerator: u64,
    denominator: u64,
    /// The bounds of the derived value. Durations are in milliseconds.
    min: u64,
    max: u64,
}

const fn fraction(
    name: &'static str,
    base: &'static str,
    numerator: u64,
    denominator: u64,
) -> Derived {
    Derived {
        name,
        base,
        numerator,
        denominator,
        min: 0,
        max: u64::MAX,
    }
}

const fn at_least(min: u64, derived: Derived) -> Derived {
    Derived { min, ..derived }
}

const MEMORY: &str = "memory";
const CONNECTIONS: &str = "max-connections";

/// All derived settings. The test below shows their default values.
static DERIVED: [Derived; 7] = [
    // The four shares of `memory` add up to the whole, because some budgets are used more than once
    // (`NodeSettings::buffer_bound`): `produce-bytes` twice, and `request-bytes` once for each of the three ports.
    // In elevenths: 2 × 1 + 3 × 2 + 2 + 1 = 11.
    fraction("produce-bytes", MEMORY, 1, 11),
    fraction("request-bytes", MEMORY, 2, 11),
    fraction("fetch-bytes", MEMORY, 2, 11),
    fraction("tail-cache-bytes", MEMORY, 1, 11),
    // One connection can carry many calls, so these limits stay high even if few connections are allowed.
    at_least(16_384, fraction("max-requests", CONNECTIONS, 4, 3)),
    at_least(4_096, fraction("max-streams", CONNECTIONS, 1, 3)),
    Derived {
        max: 5_000,
        ..fraction("group-heartbeat-interval", "group-session-timeout", 1, 9)
    },
];

impl Derived {
    fn value(&self, kind: &SettingKind, base_value: &str) -> Option<String> {
        let whole = match kind {
            SettingKind::Duration(_) => parse_duration(base_value)
                .ok()?
                .as_millis()
                .try_into()
                .ok()?,
            SettingKind::Bytes(_) => parse_bytes(base_value).ok()?,
            _ => base_value.parse::<u64>().ok()?,
        };

        let number = whole.saturating_mul(self.numerator) / self.denominator;
        let number = number.clamp(self.min, self.max);
        let range = kind.range()?;
        Some(kind.format(number.clamp(*range.start(), *range.end())))
    }
}

/// Returns the setting from which the default of `name` is derived, if there is one.
pub(crate) fn base_setting(name: &str) -> Option<&'static str> {
    DERIVED
        .iter()
        .find(|derived| derived.name == name)
        .map(|derived| derived.base)
}

/// Adds the default of each derived setting that is not set explicitly.
pub(crate) fn derive(settings: &mut BTreeMap<&'static str, SettingValue>) {
    for derived in &DERIVED {
        let (Some(key), Some(base)) = (
            SettingDefinition::find(derived.name),
            settings.get(derived.base),
        ) else {
            continue;
        };
        if let Some(value) = derived.value(&key.kind, &base.value) {
            settings
                .entry(derived.name)
                .or_insert_with(|| SettingValue {
                    value,
                    source: "default".to_owned(),
                });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Layers;

    #[test]
    fn heartbeats_limits_and_memory_follow_from_three_settings() {
        let derived_from = |flags: &[(&'static str, &str)]| {
            let given = flags.iter().map(|(name, value)| (*name, (*value).into()));
            let resolved = Layers::default().flags(given).unwrap().resolve();
            let settings = DERIVED.iter();
            let values = settings.map(|derived| resolved.node[derived.name].value.clone());
            values.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(
            derived_from(&[]),
            "128MiB 256MiB 256MiB 128MiB 16384 4096 5s"
        );
        let all = [
            (MEMORY, "11GiB"),
            (CONNECTIONS, "30000"),
            ("group-session-timeout", "18s"),
        ];
        assert_eq!(derived_from(&all), "1GiB 2GiB 2GiB 1GiB 40000 10000 2s");
        let given = derived_from(&[("produce-bytes", "7MiB")]);
        assert!(given.starts_with("7MiB 256MiB"), "{given}");
    }
}
