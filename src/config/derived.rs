//! Settings that follow from others, unless they are given.

use std::collections::BTreeMap;

use crate::key::{Key, Setting, SettingKind};
use crate::units::{parse_bytes, parse_duration};

/// A setting that is a part of another one.
struct Derived {
    name: &'static str,
    from: &'static str,
    /// Numerator and denominator.
    part: (u64, u64),
    /// It is never less, and never more. Durations are in milliseconds.
    least: u64,
    most: u64,
}

const fn part(name: &'static str, from: &'static str, part: (u64, u64)) -> Derived {
    Derived {
        name,
        from,
        part,
        least: 0,
        most: u64::MAX,
    }
}

const fn at_least(least: u64, derived: Derived) -> Derived {
    Derived { least, ..derived }
}

const MEMORY: &str = "memory";
const CONNECTIONS: &str = "max-connections";

/// The settings that follow from others. A test shows their values.
static DERIVED: [Derived; 7] = [
    // Requests are received on three ports, and produced records count twice (`NodeSettings::buffer_bound`). So the
    // parts make up the whole: 2 × 1 + 3 × 2 + 2 + 1 = 11.
    part("produce-bytes", MEMORY, (1, 11)),
    part("request-bytes", MEMORY, (2, 11)),
    part("fetch-bytes", MEMORY, (2, 11)),
    part("tail-cache-bytes", MEMORY, (1, 11)),
    // One connection may have many calls, so few connections do not mean few calls.
    at_least(16_384, part("max-requests", CONNECTIONS, (4, 3))),
    at_least(4_096, part("max-streams", CONNECTIONS, (1, 3))),
    Derived {
        most: 5_000,
        ..part("group-heartbeat-interval", "group-session-timeout", (1, 9))
    },
];

impl Derived {
    fn value(&self, kind: &SettingKind, from: &str) -> Option<String> {
        let whole = match kind {
            SettingKind::Duration(_) => parse_duration(from).ok()?.as_millis().try_into().ok()?,
            SettingKind::Bytes(_) => parse_bytes(from).ok()?,
            _ => from.parse::<u64>().ok()?,
        };
        let part = whole.saturating_mul(self.part.0) / self.part.1;
        let range = kind.range()?;
        let number = part.clamp(self.least, self.most);
        Some(kind.show(number.clamp(*range.start(), *range.end())))
    }
}

/// The setting from which another one follows.
pub(crate) fn origin(name: &str) -> Option<&'static str> {
    let found = DERIVED.iter().find(|derived| derived.name == name);
    found.map(|derived| derived.from)
}

/// Adds those that are not given.
pub(crate) fn derive(settings: &mut BTreeMap<&'static str, Setting>) {
    for derived in &DERIVED {
        let default = Key::find(derived.name)
            .zip(settings.get(derived.from))
            .and_then(|(key, from)| derived.value(&key.kind, &from.value));
        if let Some(value) = default {
            settings.entry(derived.name).or_insert_with(|| Setting {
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
