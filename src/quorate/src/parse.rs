//! Parses the values of flags.

use std::time::Duration;

use quorate_config::convert_units;
use quorate_gateway::{Alphabet, NamePattern};
use quorate_record::{Filter, FilterError};
use quorate_types::{InvalidValue, Offset, Timestamp};

use crate::failure::Failure;

/// For users who expect a shell's wildcards or a search for a substring.
pub const PATTERN_HINT: &str =
    "a pattern is a regular expression that matches the whole name, such as 'orders.*'";

/// Where a consumer starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// At the first record that still exists.
    Beginning,
    /// After the last committed record.
    End,
    /// At this offset, in every partition.
    At(Offset),
    /// At the first record at or after this time.
    Time(Timestamp),
}

/// Parses `beginning`, `end` (or Kafka's `earliest`, `latest`), an offset, or a time as in [`Timestamp::parse`].
pub fn start(text: &str) -> Result<Start, InvalidValue> {
    let formats = Timestamp::FORMATS;
    let invalid = || format!("must be beginning, end, an offset or a time; {formats}").into();
    match text {
        "beginning" | "earliest" => Ok(Start::Beginning),
        "end" | "latest" => Ok(Start::End),
        // A plain number is an offset here, so milliseconds need their `@`.
        _ if text.parse::<i64>().is_ok() => offset(text).map(Start::At).map_err(|_| invalid()),
        _ => time(text).map(Start::Time).map_err(|_| invalid()),
    }
}

/// Rejects `--topic`, with a message that says how to pass the topic.
pub fn no_topic_flag(_: &str) -> Result<String, InvalidValue> {
    Err("pass the topic name as an argument, without a flag".into())
}

/// Rejects `topic alter --partitions`, which Kafka's tool accepts.
pub fn no_partitions_flag(_: &str) -> Result<u32, InvalidValue> {
    Err("to add partitions, use `quorate topic add-partitions NAME N`".into())
}

pub fn offset(text: &str) -> Result<Offset, InvalidValue> {
    match text.parse::<i64>() {
        Ok(offset) if offset >= 0 => Ok(Offset::new(offset.unsigned_abs())),
        _ => Err("must be an offset of 0 or more".into()),
    }
}

pub fn time(text: &str) -> Result<Timestamp, InvalidValue> {
    Timestamp::parse(text, Timestamp::now())
        .ok_or_else(|| format!("must be a time; {}", Timestamp::FORMATS).into())
}

pub fn filter(text: &str) -> Result<Filter, FilterError> {
    Filter::parse(text, Timestamp::now())
}

/// Compiles a pattern for topic names, which has the syntax of a consumer's subscription.
pub fn topic_pattern(text: &str) -> Result<NamePattern, Failure> {
    NamePattern::new(text, Alphabet::Ascii).map_err(|error| {
        Failure::usage(format!("cannot use the pattern {text}"), error.message).hint(PATTERN_HINT)
    })
}

/// Rejects `--data-dir`, with a message that says how to pass the directory.
pub fn no_directory_flag(_: &str) -> Result<String, InvalidValue> {
    Err("pass the directory as an argument, without a flag".into())
}

/// Parses a topic or group setting, `key=value`. A duration or size with a unit is converted to the milliseconds or bytes
/// that the cluster expects. Other values are left for the cluster to validate.
pub fn config_pair(text: &str) -> Result<(String, String), InvalidValue> {
    let (key, value) = pair(text, "min.insync.replicas=2")?;
    let value = convert_units(&key, value);
    Ok((key, value))
}

/// Parses a setting of the cluster, `key=value`. The default of a topic setting may have a unit.
pub fn setting_pair(text: &str) -> Result<(String, String), InvalidValue> {
    let (key, value) = pair(text, "balance=repair")?;
    let value = convert_units(&key, value);
    Ok((key, value))
}

/// Parses a record header, `key=value`.
pub fn header_pair(text: &str) -> Result<(String, String), InvalidValue> {
    pair(text, "source=web")
}

fn pair(text: &str, example: &str) -> Result<(String, String), InvalidValue> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("must have the form key=value, such as {example}").into()),
    }
}

/// Parses a producer's delivery timeout, 1 s to 24 h.
pub(crate) fn delivery_timeout(text: &str) -> Result<Duration, InvalidValue> {
    let time = quorate_types::parse_duration(text)?;
    if (Duration::from_secs(1)..=Duration::from_secs(24 * 3_600)).contains(&time) {
        Ok(time)
    } else {
        Err("must be from 1s to 24h".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_sizes_in_settings_may_have_a_unit() {
        for (text, value) in [
            ("retention.ms=1h", "3600000"),
            ("retention.ms=5000", "5000"),
            ("retention.ms=-1", "-1"),
            ("retention.ms=soon", "soon"),
            ("retention.bytes=1GiB", "1073741824"),
            ("share.record.lock.duration.ms=30s", "30000"),
            ("min.insync.replicas=2m", "2m"),
        ] {
            assert_eq!(config_pair(text).unwrap().1, value, "{text}");
        }
    }

    #[test]
    fn a_start_is_a_word_an_offset_or_a_time() {
        assert_eq!(start("beginning"), Ok(Start::Beginning));
        assert_eq!(start("end"), Ok(Start::End));
        assert_eq!(start("42"), Ok(Start::At(Offset::new(42))));
        let time = start("1970-01-01T01:00:01+01:00");
        assert_eq!(time, Ok(Start::Time(Timestamp::from_millis(1_000))));
        let midnight = Start::Time(Timestamp::from_millis(1_769_817_600_000));
        assert_eq!(start("2026-01-31"), Ok(midnight));
        assert_eq!(start("@1769817600000"), Ok(midnight));
        assert_eq!(start("earliest"), Ok(Start::Beginning));
        assert_eq!(start("latest"), Ok(Start::End));
        for wrong in [
            "",
            "-1",
            "@",
            "@now",
            "2026-13-01",
            "yesterday",
            "99999999999999999999",
        ] {
            assert!(start(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn an_argument_that_is_a_time_may_be_plain_milliseconds() {
        let noon = Ok(Timestamp::from_millis(1_769_860_800_000));
        for text in ["1769860800000", "@1769860800000", "2026-01-31T12:00:00Z"] {
            assert_eq!(time(text), noon);
        }
        assert!(time("beginning").is_err());
        assert_eq!(offset("7"), Ok(Offset::new(7)));
        assert!(offset("-7").is_err() && offset("").is_err());
    }
}
