//! Parses and formats the points in time that users type, in the same way for the command line, the console and filters.

use std::time::Duration;

use chrono::{DateTime, NaiveDate, NaiveDateTime, SecondsFormat};

use crate::{Timestamp, parse_duration};

/// The formats of a time without a zone, which is in UTC.
const UTC_FORMATS: [&str; 4] = [
    "%Y-%m-%d %H:%M",
    "%Y-%m-%d %H:%M:%S",
    "%Y-%m-%dT%H:%M",
    "%Y-%m-%dT%H:%M:%S",
];

/// A smaller number is more likely an offset, a date or a number of seconds than a time before March 1973.
const MIN_PLAIN_MILLIS: i64 = 100_000_000_000;

impl Timestamp {
    /// Advice for an error message about text that [`Self::parse`] rejects.
    pub const FORMATS: &str = "write a time as 2026-01-31T12:00:00Z, \"2026-01-31 12:00\" or 2026-01-31 (both in UTC), \
        @1769860800000 (milliseconds since 1970), or an age such as 3h";

    /// Parses an RFC 3339 time, a date with or without a time of day in UTC (`2026-01-31 12:00`), `@` and the milliseconds
    /// since 1970, or an age such as `3h`, which is counted back from `now`. A number of at least 12 digits needs no `@`.
    pub fn parse(text: &str, now: Self) -> Option<Self> {
        if let Some(millis) = text.strip_prefix('@') {
            return millis.parse().ok().map(Self::from_millis);
        }
        if let Ok(millis) = text.parse() {
            return (millis >= MIN_PLAIN_MILLIS).then_some(Self::from_millis(millis));
        }
        if let Ok(age) = parse_duration(text) {
            return Some(now.earlier_by(age));
        }
        if let Ok(time) = DateTime::parse_from_rfc3339(text) {
            return Some(Self::from_millis(time.timestamp_millis()));
        }

        let in_format = |format: &&str| NaiveDateTime::parse_from_str(text, format).ok();
        let time = match text.parse::<NaiveDate>() {
            Ok(date) => date.into(),
            Err(_) => UTC_FORMATS.iter().find_map(in_format)?,
        };
        Some(Self::from_millis(time.and_utc().timestamp_millis()))
    }

    /// The time `age` before this one, but not before 1970.
    #[must_use]
    pub fn earlier_by(self, age: Duration) -> Self {
        let age = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
        Self::from_millis(self.millis().saturating_sub(age).max(0))
    }

    /// Formats the time as RFC 3339 in UTC, with milliseconds. A time beyond the calendar's range is shown as `N ms`.
    pub fn to_rfc3339(self) -> String {
        match DateTime::from_timestamp_millis(self.millis()) {
            Some(time) => time.to_rfc3339_opts(SecondsFormat::Millis, true),
            None => format!("{} ms", self.millis()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: Timestamp = Timestamp::from_millis(1_769_860_800_000);

    #[test]
    fn a_time_may_be_written_in_several_ways() {
        let time = |text| Timestamp::parse(text, NOON).map(Timestamp::millis);
        for text in [
            "2026-01-31T12:00:00Z",
            "2026-01-31T13:00:00+01:00",
            "2026-01-31 12:00",
            "2026-01-31T12:00:00",
            "1769860800000",
            "@1769860800000",
            "0s",
        ] {
            assert_eq!(time(text), Some(NOON.millis()), "{text}");
        }
        assert_eq!(time("3h"), Some(NOON.millis() - 10_800_000));
        assert_eq!(time("2026-01-31"), Some(NOON.millis() - 43_200_000));
        for text in ["", "@", "@3h", "2026-13-01", "yesterday"] {
            assert_eq!(time(text), None, "{text:?}");
        }
    }

    /// Resetting a group to such a time would make it read everything again.
    #[test]
    fn an_offset_a_date_or_seconds_are_not_taken_for_a_time_in_1970() {
        for text in ["5", "20260131", "1769860800"] {
            assert_eq!(Timestamp::parse(text, NOON), None, "{text}");
        }
        assert_eq!(Timestamp::parse("@5", NOON).map(Timestamp::millis), Some(5));
    }

    #[test]
    fn an_age_never_leads_before_1970() {
        assert_eq!(NOON.earlier_by(Duration::MAX).millis(), 0);
    }

    #[test]
    fn a_formatted_time_is_parsed_to_the_same_time() {
        let time = Timestamp::from_millis(NOON.millis() + 123);
        assert_eq!(time.to_rfc3339(), "2026-01-31T12:00:00.123Z");
        assert_eq!(Timestamp::parse(&time.to_rfc3339(), NOON), Some(time));
    }
}
