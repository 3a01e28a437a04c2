//! Checks that the reference tables in the manual list every setting with its default.

use crate::topic_setting::NEVER;
use crate::{GROUP_SETTINGS, GroupDefault, KEYS, TOPIC_SETTINGS};

const MANUAL: &str = include_str!("../../../../deploy/manual/configuration.md");

/// Node settings that only tests and `quorate dev` use.
const UNDOCUMENTED: [&str; 4] = [
    "test-append-delay-us",
    "test-fsync-delay-ms",
    "test-next-level",
    "dev-socket",
];

/// Asserts that a table row begins with the setting's name and, if there is one, its default.
fn assert_listed(name: &str, default: Option<&str>) {
    let row = match default {
        Some(default) => format!("| `{name}` | `{default}`"),
        None => format!("| `{name}` |"),
    };
    assert!(
        MANUAL.lines().any(|line| line.starts_with(&row)),
        "deploy/manual/configuration.md has no row that begins with {row}"
    );
}

#[test]
fn the_manual_lists_every_node_setting() {
    for key in &KEYS {
        if !UNDOCUMENTED.contains(&key.name) {
            assert_listed(key.name, key.default);
        }
    }
}

#[test]
fn the_manual_lists_every_topic_setting() {
    for setting in &TOPIC_SETTINGS {
        if setting.default == NEVER {
            // The manual says "No limit" instead of the largest possible number.
            assert_listed(setting.name, None);
        } else {
            assert_listed(setting.name, Some(setting.default));
        }
    }
}

#[test]
fn the_manual_lists_every_group_setting() {
    for setting in &GROUP_SETTINGS {
        match setting.default {
            GroupDefault::Fixed(default) => assert_listed(setting.name, Some(default)),
            GroupDefault::OfNode(_) => assert_listed(setting.name, None),
        }
    }
}
