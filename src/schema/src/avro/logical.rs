//! Logical types, and the readable forms of their values (SR-17).

use chrono::{DateTime, Datelike, NaiveDate, NaiveDateTime, NaiveTime, Timelike};
use num_bigint::{BigInt, Sign};

use super::tree::{JsonMembers, member};

/// The maximum size of a decimal that is converted to digits, which takes quadratic time.
const MAX_DECIMAL_BYTES: usize = 1024;
/// The maximum number of digits that fit into [`MAX_DECIMAL_BYTES`].
const MAX_DECIMAL_DIGITS: usize = 2465;

const SECOND: i128 = 1_000_000_000;
const DAY: i128 = 86_400 * SECOND;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Logical {
    Decimal {
        precision: usize,
        scale: usize,
    },
    /// A UUID in 16 bytes. One in a string needs no conversion.
    Uuid,
    Temporal(Temporal),
}

impl Logical {
    pub fn of_primitive(primitive: &str, members: &JsonMembers) -> Option<Self> {
        let (form, unit) = match (primitive, member(members, "logicalType")?.as_str()?) {
            ("bytes", "decimal") => return Self::decimal(members),
            ("int", "date") => (TemporalForm::Date, DAY),
            ("int", "time-millis") => (TemporalForm::Time, 1_000_000),
            ("long", "time-micros") => (TemporalForm::Time, 1_000),
            ("long", "timestamp-millis") => (TemporalForm::Timestamp, 1_000_000),
            ("long", "timestamp-micros") => (TemporalForm::Timestamp, 1_000),
            ("long", "timestamp-nanos") => (TemporalForm::Timestamp, 1),
            ("long", "local-timestamp-millis") => (TemporalForm::LocalTimestamp, 1_000_000),
            ("long", "local-timestamp-micros") => (TemporalForm::LocalTimestamp, 1_000),
            ("long", "local-timestamp-nanos") => (TemporalForm::LocalTimestamp, 1),
            _ => return None,
        };
        Some(Self::Temporal(Temporal { form, unit }))
    }

    pub fn of_fixed(size: usize, members: &JsonMembers) -> Option<Self> {
        match member(members, "logicalType")?.as_str()? {
            "decimal" if (1..=MAX_DECIMAL_BYTES).contains(&size) => Self::decimal(members),
            "uuid" if size == 16 => Some(Self::Uuid),
            _ => None,
        }
    }

    fn decimal(members: &JsonMembers) -> Option<Self> {
        let precision = member(members, "precision")?.as_size()?;
        let scale = match member(members, "scale") {
            Some(scale) => scale.as_size()?,
            None => 0,
        };
        let is_valid = precision > 0 && scale <= precision.min(MAX_DECIMAL_DIGITS);
        is_valid.then_some(Self::Decimal { precision, scale })
    }
}

/// A date, a time of day or a timestamp.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Temporal {
    form: TemporalForm,
    /// The nanoseconds that the number 1 stands for.
    unit: i128,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum TemporalForm {
    Date,
    Time,
    Timestamp,
    LocalTimestamp,
}

impl Temporal {
    /// The ISO 8601 form. `None` for a time outside the day, and for a year that does not have four digits.
    pub fn format(self, number: i64) -> Option<String> {
        let nanoseconds = i128::from(number) * self.unit;
        let seconds = nanoseconds.div_euclid(SECOND).try_into().ok()?;
        let fraction = nanoseconds.rem_euclid(SECOND).try_into().ok()?;
        let moment = DateTime::from_timestamp(seconds, fraction)?.naive_utc();
        if !(0..=9999).contains(&moment.year()) {
            return None;
        }

        match self.form {
            TemporalForm::Date => Some(moment.date().to_string()),
            TemporalForm::Time if (0..DAY).contains(&nanoseconds) => {
                Some(moment.time().to_string())
            }
            TemporalForm::Time => None,
            TemporalForm::Timestamp => Some(format!("{}T{}Z", moment.date(), moment.time())),
            TemporalForm::LocalTimestamp => Some(format!("{}T{}", moment.date(), moment.time())),
        }
    }

    /// The number for an ISO 8601 form. `None` also if the text is more precise than the type.
    pub fn parse(self, text: &str) -> Option<i64> {
        let moment: NaiveDateTime = match self.form {
            TemporalForm::Date => text.parse::<NaiveDate>().ok()?.and_time(NaiveTime::MIN),
            TemporalForm::Time => DateTime::UNIX_EPOCH
                .date_naive()
                .and_time(text.parse().ok()?),
            TemporalForm::Timestamp => DateTime::parse_from_rfc3339(text).ok()?.naive_utc(),
            TemporalForm::LocalTimestamp => text.parse().ok()?,
        };

        let fraction = i128::from(moment.nanosecond());
        let nanoseconds = i128::from(moment.and_utc().timestamp()) * SECOND + fraction;
        let is_leap_second = fraction >= SECOND;
        if is_leap_second || nanoseconds % self.unit != 0 {
            return None;
        }
        (nanoseconds / self.unit).try_into().ok()
    }

    /// A description of the text that [`Self::parse`] expects, for error messages.
    pub fn expectation(self) -> String {
        let fraction = match self.unit {
            1 => "123456789",
            1_000 => "123456",
            _ => "123",
        };
        match self.form {
            TemporalForm::Date => "a date such as \"2030-12-31\"".to_owned(),
            TemporalForm::Time => format!("a time such as \"23:59:00.{fraction}\""),
            TemporalForm::Timestamp => {
                format!("a timestamp such as \"2030-12-31T23:59:00.{fraction}Z\"")
            }
            TemporalForm::LocalTimestamp => {
                format!("a timestamp such as \"2030-12-31T23:59:00.{fraction}\"")
            }
        }
    }
}

/// The JSON number for a decimal in two's complement. `None` if it is too large.
pub(super) fn format_decimal(bytes: &[u8], scale: usize) -> Option<String> {
    if bytes.len() > MAX_DECIMAL_BYTES {
        return None;
    }

    let unscaled = BigInt::from_signed_bytes_be(bytes);
    let digits = unscaled.magnitude().to_string();
    let mut text = "0".repeat((scale + 1).saturating_sub(digits.len())) + &digits;
    if scale > 0 {
        text.insert(text.len() - scale, '.');
    }
    if unscaled.sign() == Sign::Minus {
        text.insert(0, '-');
    }
    Some(text)
}

/// The exact value of a number in decimal notation. All spellings of a number are equal.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Decimal {
    is_negative: bool,
    /// Without zeros at either end, and thus empty for zero.
    digits: String,
    exponent: i64,
}

impl Decimal {
    pub fn parse(text: &str) -> Option<Self> {
        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let exponent = i64::from(exponent.parse::<i32>().ok()?);
        let magnitude = mantissa.strip_prefix('-').unwrap_or(mantissa);
        let (whole, fraction) = magnitude.split_once('.').unwrap_or((magnitude, ""));

        let all_digits = format!("{whole}{fraction}");
        if whole.is_empty() || !all_digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        let digits = all_digits.trim_end_matches('0');
        if digits.is_empty() {
            return Some(Self::default());
        }

        Some(Self {
            is_negative: mantissa.starts_with('-'),
            digits: digits.trim_start_matches('0').to_owned(),
            exponent: exponent + whole.len() as i64 - digits.len() as i64,
        })
    }

    /// The unscaled value in two's complement, in `size` bytes or as few as possible. `None` if it does not fit exactly.
    pub fn to_bytes(&self, precision: usize, scale: usize, size: Option<usize>) -> Option<Vec<u8>> {
        let mut unscaled = BigInt::ZERO;
        if !self.digits.is_empty() {
            let zeros = usize::try_from(self.exponent + scale as i64).ok()?;
            if self.digits.len() + zeros > precision.min(MAX_DECIMAL_DIGITS) {
                return None;
            }
            let sign = if self.is_negative { "-" } else { "" };
            unscaled = format!("{sign}{}{}", self.digits, "0".repeat(zeros))
                .parse()
                .ok()?;
        }

        let bytes = unscaled.to_signed_bytes_be();
        let padding = size.unwrap_or(bytes.len()).checked_sub(bytes.len())?;
        let sign_byte = if self.is_negative { 0xff } else { 0 };
        Some([vec![sign_byte; padding], bytes].concat())
    }
}
