//! Compares the names that each released level can store with `golden/names.txt`, whose lines are `LEVEL NAME`.

mod sampler;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use quorate_config::{ClusterSettings, GROUP_SETTINGS, GroupDefault, TopicDefaults};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::sampler::Sampler;
use super::added_names::{ADDED_NAMES, AddedName, find_newer_name};
use super::{MAX_LEVEL, MIN_LEVEL};
use crate::apply::tests::group_settings::alter_as;
use crate::apply::tests::topic_defaults::defaults;
use crate::codec::stored_image::StoredImage;
use crate::test_cluster::{Cluster, TOPIC, create, node, register, settings};
use crate::{Command, Envelope, MetadataImage, Outcome, RegisterBroker, StoredClaim};

const NAMES_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/names.txt");

/// The released names, each with the first level that has it.
fn released_names() -> BTreeMap<String, u32> {
    let text = fs::read_to_string(NAMES_FILE).unwrap();
    let lines = text.lines().map(|line| line.split_once(' ').unwrap());
    lines
        .map(|(level, name)| (name.to_owned(), level.parse().unwrap()))
        .collect()
}

/// Reads values that lack the newer names, and checks that they are written without them too.
fn sample<T: Serialize + DeserializeOwned>(sampler: &mut Sampler, level: u32) {
    for value in sampler.samples::<T>() {
        let name = find_newer_name(&value, level, ADDED_NAMES);
        assert_eq!(name, None, "it must be left out while it is unset");
    }
}

/// The settings that the commands accept at a level.
fn accepted_settings(level: u32) -> BTreeSet<String> {
    let mut cluster = Cluster::of_three();
    assert_eq!(cluster.run(Command::SetFeature { level }), Outcome::Done);

    let mut changes = Vec::new();
    for (setting, value, _) in TopicDefaults::default().listed_by_kafka(&BTreeMap::new()) {
        let change = [(setting.name, value.as_str())];
        changes.push(("topic setting", setting.name, settings(&change, &[])));
        changes.push(("topic default", setting.name, defaults(&change, &[])));
    }
    for setting in &GROUP_SETTINGS {
        let value = match setting.default {
            GroupDefault::Fixed(value) => value,
            GroupDefault::OfNode(_) => "30000",
        };
        let command = alter_as("root", "g", &[(setting.name, value)], &[]);
        changes.push(("group setting", setting.name, command));
    }
    for (name, value, _) in ClusterSettings::default().describe() {
        changes.push(("cluster setting", name, defaults(&[(name, &value)], &[])));
    }

    changes
        .into_iter()
        .filter(|(.., command)| cluster.image.preview_image(command).is_ok())
        .map(|(kind, name, _)| format!("{kind} {name}"))
        .collect()
}

/// The defaults that a new cluster adopts from a configuration file at a level.
fn adopted_defaults(level: u32) -> BTreeSet<String> {
    let is_adopted = |name: &str, value: &str| {
        let command = Command::RegisterBroker(RegisterBroker {
            topic_defaults: [(name.to_owned(), value.to_owned())].into(),
            ..register(1, 1, 1, 1)
        });
        let image = MetadataImage::at_level(level).preview_image(&command);
        image
            .unwrap()
            .topic_defaults()
            .configured
            .contains_key(name)
    };
    TopicDefaults::settings()
        .filter(|setting| is_adopted(setting.name, setting.default))
        .map(|setting| format!("default in a file {}", setting.name))
        .collect()
}

/// The fields, variants and settings that this build can store at a level.
fn names_at(level: u32) -> BTreeSet<String> {
    let newer_names = ADDED_NAMES.iter().filter(|name| name.level > level);
    let mut sampler = Sampler::omitting(newer_names.copied().collect());
    sample::<Envelope>(&mut sampler, level);
    sample::<Outcome>(&mut sampler, level);
    sample::<StoredImage>(&mut sampler, level);
    sample::<StoredClaim>(&mut sampler, level);

    let mut names = sampler.names;
    names.extend(accepted_settings(level));
    names.extend(adopted_defaults(level));
    // This marks a level as released even if it adds no other name.
    names.extend((MIN_LEVEL..=level).map(|level| format!("level {level}")));
    names
}

#[test]
fn a_released_level_stores_exactly_the_names_of_its_release() {
    let released = released_names();
    for level in MIN_LEVEL..=*released.values().max().unwrap() {
        let mut expected = released.clone();
        expected.retain(|_, first_level| *first_level <= level);
        let expected: BTreeSet<String> = expected.into_keys().collect();
        let actual = names_at(level);

        let missing = &expected - &actual;
        assert!(
            missing.is_empty(),
            "released data of level {level} has {missing:?}; keep these names, if need be with #[serde(rename)]"
        );
        let undeclared = &actual - &expected;
        assert!(
            undeclared.is_empty(),
            "nodes of level {level} do not know {undeclared:?}. Add a field or variant to ADDED_NAMES. Below its \
             level, refuse a setting with the code for an unknown one"
        );
    }
}

#[test]
fn every_added_name_exists_at_a_supported_level() {
    let names = names_at(MAX_LEVEL);
    for AddedName { owner, name, level } in ADDED_NAMES {
        assert!(names.contains(&format!("{owner}.{name}")), "{owner}.{name}");
        assert!(*level <= MAX_LEVEL, "{owner}.{name}");
    }
}

#[test]
fn a_newer_name_is_found_only_where_it_is_written() {
    let added = |owner, name| AddedName {
        owner,
        name,
        level: 2,
    };
    let names = [
        added("Command", "AdvanceUptime"),
        added("Command", "DeleteTopic"),
        added("CreateTopic", "assignment"),
        added("SetFeature", "level"),
    ];
    let plain_topic = create("t", TOPIC, 1, 1);
    let mut assigned_topic = plain_topic.clone();
    if let Command::CreateTopic(topic) = &mut assigned_topic {
        topic.assignment = vec![vec![node(1)]];
    }

    for (command, expected) in [
        (Command::AdvanceUptime, Some(names[0])),
        (Command::DeleteTopic { topic_id: TOPIC }, Some(names[1])),
        (assigned_topic, Some(names[2])),
        (Command::SetFeature { level: 1 }, Some(names[3])),
        (plain_topic, None),
        (settings(&[("assignment", "AdvanceUptime")], &[]), None),
    ] {
        let commands = [command];
        assert_eq!(find_newer_name(&commands, 1, &names), expected);
        assert_eq!(find_newer_name(&commands, 2, &names), None);
    }
}

#[test]
#[ignore = "records the names of the next level, when it is released"]
fn record_the_names_of_the_level() {
    let mut text = fs::read_to_string(NAMES_FILE).unwrap();
    let released = released_names();
    let level = released.values().max().map_or(MIN_LEVEL, |level| level + 1);
    for name in names_at(level) {
        if !released.contains_key(&name) {
            text += &format!("{level} {name}\n");
        }
    }
    fs::write(NAMES_FILE, text).unwrap();
}
