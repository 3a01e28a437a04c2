//! The settings of topics: names, values and defaults.

use std::collections::BTreeMap;

use quorate_types::{Compression, Durability};

use crate::{InvalidSetting, SettingSource, TOPIC_SETTINGS, TopicDefaults, TopicSettings};

fn parse(key: &str, value: &str) -> Result<TopicSettings, InvalidSetting> {
    let config = BTreeMap::from([(key.to_owned(), value.to_owned())]);
    TopicSettings::parse(&config)
}

#[test]
fn the_defaults_of_the_table_are_in_force() {
    let defaults = TOPIC_SETTINGS
        .iter()
        .map(|key| (key.name.to_owned(), key.default.to_owned()));
    let all = defaults.collect();
    for config in [&all, &BTreeMap::new()] {
        let parsed = TopicSettings::parse(config);
        assert_eq!(parsed, Ok(TopicSettings::default()));
    }
}

#[test]
fn a_setting_has_no_effect_without_the_feature_that_it_controls() {
    for (name, key, off, on) in [
        (
            "retention.ms",
            "cleanup.policy",
            "compact",
            "compact,delete",
        ),
        ("delete.retention.ms", "cleanup.policy", "delete", "compact"),
        (
            "local.retention.ms",
            "remote.storage.enable",
            "false",
            "true",
        ),
        ("compression.zstd.level", "compression.type", "lz4", "zstd"),
    ] {
        let reason = parse(key, off).unwrap().why_no_effect(name);
        assert!(
            reason.is_some_and(|reason| reason.starts_with(key)),
            "{name}"
        );
        assert_eq!(parse(key, on).unwrap().why_no_effect(name), None, "{name}");
    }
}

fn config(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    let pairs = pairs.iter();
    pairs
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect()
}

/// The ends of the ranges in Kafka 4.3.1's `LogConfig`, and settings of earlier versions.
#[test]
fn values_that_kafka_accepts_are_stored_and_listed_as_written() {
    const INT_MAX: &str = "2147483647";
    const LONG_MAX: &str = "9223372036854775807";
    let cases: &[(&str, &[&str])] = &[
        ("file.delete.delay.ms", &["0", LONG_MAX]),
        ("flush.messages", &["1", LONG_MAX]),
        ("flush.ms", &["0", LONG_MAX]),
        ("follower.replication.throttled.replicas", &["", "*"]),
        ("index.interval.bytes", &["0", INT_MAX]),
        ("internal.segment.bytes", &["14", INT_MAX]),
        ("leader.replication.throttled.replicas", &["1:2,0:1"]),
        ("local.retention.bytes", &["-2", LONG_MAX]),
        ("local.retention.ms", &["-2", LONG_MAX]),
        ("max.message.bytes", &["0", INT_MAX]),
        ("message.downconversion.enable", &["false"]),
        ("message.format.version", &["2.8-IV1"]),
        ("message.timestamp.before.max.ms", &["0", LONG_MAX]),
        ("message.timestamp.difference.max.ms", &["0", LONG_MAX]),
        ("min.insync.replicas", &["1", INT_MAX]),
        ("preallocate", &["true"]),
        ("remote.log.copy.disable", &["true"]),
        ("remote.log.delete.on.disable", &["true"]),
        ("remote.storage.enable", &["false"]),
        ("retention.bytes", &["-9223372036854775808", LONG_MAX]),
        ("segment.bytes", &["1048576", INT_MAX]),
        ("segment.index.bytes", &["4", INT_MAX]),
        ("segment.jitter.ms", &["0", LONG_MAX]),
        ("segment.ms", &["1", LONG_MAX]),
    ];

    for (key, values) in cases {
        for value in *values {
            let stored = TopicSettings::normalize(config(&[(key, value)])).unwrap();
            TopicSettings::parse(&stored).unwrap();

            let listed: Vec<_> = TopicDefaults::default()
                .listed_by_kafka(&stored)
                .into_iter()
                .filter(|(setting, ..)| setting.name == *key)
                .map(|(_, value, source)| (value, source))
                .collect();
            assert_eq!(
                listed,
                [((*value).to_owned(), SettingSource::Topic)],
                "{key}"
            );
        }
    }
}

#[test]
fn settings_without_effect_say_so_and_change_nothing() {
    let empty = BTreeMap::new();
    for (setting, default, _) in TopicDefaults::default().listed_by_kafka(&empty) {
        let is_marked = setting.help.starts_with("Has no effect");
        assert_eq!(is_marked, !setting.has_effect, "{}", setting.name);
        assert_eq!(parse(setting.name, &default), Ok(TopicSettings::default()));
    }
    assert_eq!(parse("flush.ms", "5"), Ok(TopicSettings::default()));
}

#[test]
fn values_that_would_be_false_promises_are_refused() {
    let paused = [
        ("remote.storage.enable", "true"),
        ("remote.log.copy.disable", "true"),
    ];
    assert!(TopicSettings::parse(&config(&paused)).is_err());

    let with_page_cache = |key, value| {
        let config = config(&[("durability", "page-cache"), (key, value)]);
        TopicSettings::parse(&config)
    };
    assert!(with_page_cache("flush.messages", "1").is_err());
    assert!(with_page_cache("flush.ms", "0").is_err());
    assert!(with_page_cache("flush.ms", "1000").is_ok());
}

#[test]
fn settings_that_contradict_remote_storage_are_refused_with_the_reason() {
    for (key, value, reason) in [
        ("cleanup.policy", "compact,delete", "a compacted topic"),
        ("local.retention.ms", "604800001", "above retention.ms"),
        ("local.retention.ms", "-1", "above retention.ms"),
        ("local.retention.bytes", "1001", "above retention.bytes"),
    ] {
        let mut config = config(&[("retention.bytes", "1000"), (key, value)]);
        TopicSettings::parse(&config).unwrap();

        config.insert("remote.storage.enable".to_owned(), "true".to_owned());
        let error = TopicSettings::parse(&config).unwrap_err();
        assert!(error.reason.contains(reason), "{error}");
    }
}

#[test]
fn unusual_values_of_kafka_have_their_meaning() {
    let largest = parse("max.message.bytes", "2147483647").unwrap();
    assert_eq!(largest.max_message_bytes, 64 << 20);
    assert_eq!(
        parse("retention.bytes", "-2").unwrap().retention_bytes,
        None
    );
    let small = parse("internal.segment.bytes", "2048").unwrap();
    assert_eq!(small.segment_bytes, 2048);

    let config = config(&[
        ("message.timestamp.difference.max.ms", "5"),
        ("message.timestamp.after.max.ms", "7"),
    ]);
    let settings = TopicSettings::parse(&config).unwrap();
    assert_eq!(settings.timestamp_before_max_ms, 5);
    assert_eq!(settings.timestamp_after_max_ms, 7);
}

#[test]
fn requested_values_get_their_usual_spelling() {
    let requested = |key: &str, value: &str| TopicSettings::normalize(config(&[(key, value)]));
    let too_long = requested("message.format.version", &"x".repeat(40_000)).unwrap_err();
    assert!(too_long.to_string().len() < 1_000);
    assert_eq!(
        requested("cleanup.policy", " , ").unwrap()["cleanup.policy"],
        ""
    );
    let unclean = "unclean.leader.election.enable";
    assert_eq!(requested(unclean, "True ").unwrap()[unclean], "true");
    let policy = requested("cleanup.policy", " compact, delete,compact").unwrap();
    assert_eq!(policy["cleanup.policy"], "compact,delete");
    // The node that applies the change judges these.
    assert_eq!(requested("segment.bytes", "x").unwrap().len(), 1);
    assert_eq!(requested("retention", "1").unwrap().len(), 1);
    let config = BTreeMap::from([("segment.ms".to_owned(), "5000".to_owned())]);
    let in_force = TopicSettings::effective(&config);
    let set: Vec<_> = in_force.filter(|(_, _, is_set)| *is_set).collect();
    assert_eq!((set.len(), set[0].1), (1, "5000"));
}

#[test]
fn an_invalid_setting_is_named_in_the_error() {
    assert_eq!(
        parse("min.insync.replicas", "1")
            .unwrap()
            .min_insync_replicas,
        1
    );
    assert_eq!(
        parse("durability", "page-cache").unwrap().durability,
        Durability::PageCache
    );
    let unclean = |value| parse("unclean.leader.election.enable", value);
    assert!(unclean("true").unwrap().unclean_leader_election);
    assert!(!unclean("false").unwrap().unclean_leader_election);
    assert!(unclean("yes").is_err());
    let codec = |value| parse("compression.type", value).unwrap().compression;
    assert_eq!(codec("producer"), None);
    assert_eq!(codec("uncompressed"), Some(Compression::None));
    assert_eq!(codec("zstd"), Some(Compression::Zstd));
    assert_eq!(parse("retention.ms", "-1").unwrap().retention_ms, None);
    let cleanup = |value| parse("cleanup.policy", value).unwrap().cleanup;
    let both = cleanup("compact,delete");
    assert!(both.compacts && both.deletes && !cleanup("compact").deletes);
    let ratio =
        |value| parse("min.cleanable.dirty.ratio", value).map(|parsed| parsed.min_dirty_ratio.0);
    assert_eq!(ratio("0.25"), Ok(250_000));
    assert!(ratio("1.5").is_err() && ratio("NaN").is_err());
    let limit = |value| parse("retention.bytes", value).unwrap().retention_bytes;
    assert_eq!((limit("-1"), limit("5")), (None, Some(5)));
    let level = |key, value| {
        parse(key, value).map(|parsed| (parsed.gzip_level, parsed.lz4_level, parsed.zstd_level))
    };
    assert_eq!(level("compression.gzip.level", "-1"), Ok((-1, 9, 3)));
    assert_eq!(level("compression.zstd.level", "-5"), Ok((-1, 9, -5)));
    for (key, value) in [
        ("compression.gzip.level", "0"),
        ("compression.lz4.level", "18"),
        ("retention.ms", "-2"),
        ("min.insync.replicas", "0"),
        ("segment.bytes", "x"),
        ("retention", "1"),
        ("flush.messages", "0"),
        ("preallocate", "yes"),
        ("local.retention.ms", "-3"),
        ("leader.replication.throttled.replicas", "*,0:1"),
        ("compression.type", "none"),
        ("compression.type", "brotli"),
    ] {
        let error = parse(key, value).unwrap_err();
        assert!(
            error.to_string().starts_with(&format!("{key}={value}: ")),
            "{error}"
        );
    }
    let message = |key, value| parse(key, value).unwrap_err().reason;
    assert!(message("segment.bytes", "1GiB").starts_with("must be a number of bytes "));
    assert!(message("segment.ms", "1h").starts_with("must be a number of milliseconds "));
}
