//! Parses and formats durations and sizes with units, such as `500ms` and `64KiB`.

pub(crate) mod byte_size;

use std::time::Duration;

use crate::InvalidValue;

const DURATIONS: [(&str, u64); 5] = [
    ("ms", 1),
    ("s", 1_000),
    ("m", 60_000),
    ("h", 3_600_000),
    ("d", 86_400_000),
];

/// The units of sizes. All are accepted as input, but settings are formatted only with the first three.
const SIZES: [(&str, u64); 7] = [
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("B", 1),
    ("kB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
];

/// Splits a value into its number and its unit.
fn split(text: &str) -> Option<(u64, &str)> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    Some((number.parse().ok()?, unit))
}

/// Parses `500ms`, `3s`, `2m`, `1h` or `7d`.
///
/// # Errors
/// A description of the valid forms.
pub fn parse_duration(text: &str) -> Result<Duration, InvalidValue> {
    let millis = split(text).and_then(|(number, unit)| {
        let (_, factor) = DURATIONS.iter().find(|(name, _)| *name == unit)?;
        number.checked_mul(*factor)
    });
    millis
        .map(Duration::from_millis)
        .ok_or_else(|| "must be a whole number with a unit: 500ms, 3s, 2m, 1h".into())
}

/// Formats a duration in the largest unit that gives a whole number.
pub fn format_duration(duration: Duration) -> String {
    let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let (unit, factor) = DURATIONS
        .iter()
        .rfind(|(_, factor)| millis > 0 && millis.is_multiple_of(*factor))
        .unwrap_or(&DURATIONS[0]);
    format!("{}{unit}", millis / factor)
}

/// Parses a number of bytes: `1048576`, `64KiB`, `128MiB`, `1GiB` or `1GB`.
///
/// # Errors
/// A description of the valid forms.
pub fn parse_bytes(text: &str) -> Result<u64, InvalidValue> {
    let bytes = split(text).and_then(|(number, unit)| match unit {
        "" => Some(number),
        unit => {
            let (_, factor) = SIZES.iter().find(|(name, _)| *name == unit)?;
            number.checked_mul(*factor)
        }
    });
    bytes.ok_or_else(|| "must be a number of bytes: 1048576, 64KiB, 128MiB, 1GiB".into())
}

/// Formats a number of bytes in the largest unit that gives a whole number.
pub fn format_bytes(bytes: u64) -> String {
    let largest = SIZES[..3]
        .iter()
        .rfind(|(_, factor)| bytes > 0 && bytes.is_multiple_of(*factor));
    match largest {
        Some((unit, factor)) => format!("{}{unit}", bytes / factor),
        None => bytes.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_needs_its_unit() {
        assert_eq!(parse_duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(parse_duration("2m"), Ok(Duration::from_secs(120)));
        for wrong in ["", "5", "s", "1.5s", "-1s", "99999999999999999999s"] {
            assert!(parse_duration(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_formatted_value_is_parsed_back() {
        for text in ["0ms", "500ms", "3s", "90s", "2m", "36h", "7d"] {
            assert_eq!(format_duration(parse_duration(text).unwrap()), text);
        }
        for text in ["0", "1000", "64KiB", "128MiB", "3GiB"] {
            assert_eq!(format_bytes(parse_bytes(text).unwrap()), text);
        }
        assert_eq!(parse_bytes("64MB"), Ok(64_000_000));
        for wrong in ["1M", "1mb", "1.5GiB"] {
            assert!(parse_bytes(wrong).is_err(), "{wrong}");
        }
    }
}
