//! Equality, arithmetic and paths of JSON values.

use std::cmp::Ordering;
use std::ptr;

use serde_json::{Number, Value};

/// The maximum number of characters that a message quotes from a name or a value.
const MAX_QUOTED: usize = 60;

/// Bytes that two values share exactly if JSON Schema calls them equal, like 1 and 1.0.
pub(super) fn equality_key(value: &Value) -> Vec<u8> {
    let mut key = Vec::new();
    write_key(value, &mut key);
    key
}

fn write_key(value: &Value, key: &mut Vec<u8>) {
    fn write(tag: u8, number: u64, key: &mut Vec<u8>) {
        key.push(tag);
        key.extend_from_slice(&number.to_le_bytes());
    }
    fn write_string(string: &str, key: &mut Vec<u8>) {
        write(b's', string.len() as u64, key);
        key.extend_from_slice(string.as_bytes());
    }

    match value {
        Value::Null => write(b'n', 0, key),
        Value::Bool(boolean) => write(b'b', u64::from(*boolean), key),
        Value::Number(number) => match integer(number) {
            Some(integer @ 0..) => write(b'+', integer as u64, key),
            Some(integer) => write(b'-', integer.unsigned_abs() as u64, key),
            None => write(b'f', float(number).to_bits(), key),
        },
        Value::String(string) => write_string(string, key),
        Value::Array(items) => {
            write(b'[', items.len() as u64, key);
            for item in items {
                write_key(item, key);
            }
        }
        Value::Object(members) => {
            write(b'{', members.len() as u64, key);
            for (name, member) in members {
                write_string(name, key);
                write_key(member, key);
            }
        }
    }
}

fn float(number: &Number) -> f64 {
    number.as_f64().unwrap_or_default()
}

/// The exact value of an integer whose magnitude fits in 64 bits, however it is written.
fn integer(number: &Number) -> Option<i128> {
    let float = float(number);
    let is_small_integer = float.fract() == 0.0 && float.abs() < u64::MAX as f64;
    number
        .as_i128()
        .or(is_small_integer.then_some(float as i128))
}

pub(super) fn is_integer(number: &Number) -> bool {
    float(number).fract() == 0.0
}

pub(super) fn compare(left: &Number, right: &Number) -> Ordering {
    match (integer(left), integer(right)) {
        (Some(left), Some(right)) => left.cmp(&right),
        _ => float(left).total_cmp(&float(right)),
    }
}

/// Divides in decimal, because 0.07 is not a multiple of 0.01 in binary. The time does not grow with the exponents.
pub(super) fn is_multiple(number: &Number, divisor: &Number) -> bool {
    let (Some((digits, exponent)), Some((divisor @ 1.., divisor_exponent))) =
        (decimal(number), decimal(divisor))
    else {
        return false;
    };

    let shift = exponent.abs_diff(divisor_exponent);
    if exponent >= divisor_exponent {
        // A divisor of 64 bits has fewer than 64 factors of 2 or 5, so more zeros change nothing.
        (0..shift.min(64)).fold(digits % divisor, |rest, _| rest * 10 % divisor) == 0
    } else {
        digits.is_multiple_of(divisor.saturating_mul(10_u128.saturating_pow(shift)))
    }
}

/// The magnitude of a number, as its digits and a power of ten.
fn decimal(number: &Number) -> Option<(u128, i32)> {
    if let Some(integer) = number.as_i128() {
        return Some((integer.unsigned_abs(), 0));
    }

    let text = format!("{:e}", float(number).abs());
    let (mantissa, exponent) = text.split_once('e')?;
    let digits = mantissa.replace('.', "");
    let exponent = exponent.parse::<i32>().ok()? + 1 - digits.len() as i32;
    Some((digits.parse().ok()?, exponent))
}

/// A rough estimate in bytes. Even the smallest map allocates room for eleven members.
pub(super) fn memory_size(value: &Value) -> usize {
    let heap = match value {
        Value::String(string) => string.len(),
        Value::Array(items) => items.iter().map(memory_size).sum(),
        Value::Object(members) => members.iter().fold(600, |size, (name, member)| {
            size + 32 + name.len() + memory_size(member)
        }),
        _ => 0,
    };
    size_of::<Value>() + heap
}

/// The JSON pointer to `target`, which is recognized by its address.
pub(super) fn pointer_to(target: *const Value, root: &Value) -> Option<String> {
    match root {
        _ if ptr::eq(root, target) => Some(String::new()),
        Value::Array(items) => items.iter().enumerate().find_map(|(index, item)| {
            pointer_to(target, item).map(|rest| format!("/{index}{rest}"))
        }),
        Value::Object(members) => members.iter().find_map(|(name, member)| {
            pointer_to(target, member).map(|rest| format!("/{}{rest}", pointer_segment(name)))
        }),
        _ => None,
    }
}

pub(super) fn pointer_segment(name: &str) -> String {
    quote(name).replace('~', "~0").replace('/', "~1")
}

/// Makes a name or a value fit into a message.
pub(super) fn quote(text: &str) -> String {
    shorten(text, MAX_QUOTED)
}

/// The first `length` characters, on one line.
pub(super) fn shorten(text: &str, length: usize) -> String {
    let text = match text.char_indices().nth(length) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    };
    text.replace(char::is_control, " ")
}
