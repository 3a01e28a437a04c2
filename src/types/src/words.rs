//! Formats numbers, lists, durations and sentences for messages that users read.

use std::time::Duration;

use crate::{NodeId, TopicName};

/// Formats a count with its noun: `1 partition`, `2,000 partitions`.
pub fn counted(count: u64, singular: &str, plural: &str) -> String {
    let noun = if count == 1 { singular } else { plural };
    format!("{} {noun}", with_commas(count))
}

/// Formats a number with commas as thousands separators.
pub fn with_commas(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Turns `text` into a sentence: adds a period, and capitalizes the first word unless it looks like an identifier such
/// as `retention.ms`. Empty text stays empty.
///
/// The text must not begin with a name that a user has chosen, because capitalization could change that name.
pub fn sentence(text: &str) -> String {
    let mut chars = text.chars();
    let Some(first) = chars.next() else {
        return String::new();
    };

    let end = if text.ends_with('.') { "" } else { "." };
    let (first_word, _) = text.split_once(' ').unwrap_or((text, ""));
    if first_word
        .trim_end_matches('.')
        .contains(['.', '-', '_', '='])
    {
        return format!("{text}{end}");
    }
    format!("{}{}{end}", first.to_uppercase(), chars.as_str())
}

/// Formats nodes as `node 1`, `nodes 1 and 2` or `nodes 1, 2 and 3`. `conjunction` precedes the last of several.
pub fn nodes(nodes: impl IntoIterator<Item = NodeId>, conjunction: &str) -> String {
    let names = nodes.into_iter().map(|node| node.to_string());
    enumerate("node", "nodes", names.collect(), conjunction)
}

/// Formats node ids as a compact list: `1,2,3`.
pub fn node_list<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    let names: Vec<String> = nodes.into_iter().map(ToString::to_string).collect();
    names.join(",")
}

/// Formats names after their noun: `topic a`, `topics a, b and c`.
fn enumerate(singular: &str, plural: &str, names: Vec<String>, conjunction: &str) -> String {
    match names.split_last() {
        Some((last, rest)) if !rest.is_empty() => {
            format!("{plural} {} {conjunction} {last}", rest.join(", "))
        }
        _ => format!("{singular} {}", names.concat()),
    }
}

/// Formats topics as `topic a`, `topics a and b` or `topics a, b, c and 2 more`.
pub fn topics<'a>(topics: impl Iterator<Item = &'a TopicName>) -> String {
    const NAMED: usize = 3;
    let mut names: Vec<String> = topics.map(ToString::to_string).collect();
    if names.len() > NAMED + 1 {
        let more = format!("{} more", with_commas((names.len() - NAMED) as u64));
        names.truncate(NAMED);
        names.push(more);
    }
    enumerate("topic", "topics", names, "and")
}

/// Formats a duration with its two largest units: `3 min 58 s`.
pub fn duration(duration: Duration) -> String {
    const UNITS: [(u64, &str); 4] = [(86_400, "d"), (3_600, "h"), (60, "min"), (1, "s")];
    let seconds = duration.as_secs();
    let Some(index) = UNITS.iter().position(|(unit, _)| seconds >= *unit) else {
        return "< 1 s".to_owned();
    };

    let (unit, name) = UNITS[index];
    let first = format!("{} {name}", seconds / unit);
    match UNITS.get(index + 1) {
        Some((next, name)) if seconds % unit >= *next => {
            format!("{first} {} {name}", seconds % unit / next)
        }
        _ => first,
    }
}

/// Formats a number of events per second: `0`, `0.2`, `9.5`, `1,200`. A rate above zero is at least `0.1`.
pub fn rate(per_second: f64) -> String {
    if per_second > 0.0 && per_second < 9.95 {
        return format!("{:.1}", per_second.max(0.1));
    }
    with_commas(per_second.round() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_two_units() {
        let lengths = [0, 2, 60, 238, 3_600, 90_061];
        let shown = lengths.map(|seconds| duration(Duration::from_secs(seconds)));
        assert_eq!(
            shown,
            ["< 1 s", "2 s", "1 min", "3 min 58 s", "1 h", "1 d 1 h"]
        );
    }

    #[test]
    fn numbers_and_lists_are_easy_to_read() {
        assert_eq!(counted(1, "node", "nodes"), "1 node");
        assert_eq!(
            counted(12_345_678, "record", "records"),
            "12,345,678 records"
        );
        assert_eq!(with_commas(999), "999");
        assert_eq!(sentence("no heartbeat"), "No heartbeat.");
        assert_eq!(sentence(""), "");
        for name_first in [
            "retention.ms=5.",
            "max-groups: unknown.",
            "orders-0: in sync: 1.",
        ] {
            assert_eq!(sentence(name_first), name_first);
        }
        assert_eq!(sentence("refused."), "Refused.");
        let list = |numbers: &[u32]| nodes(numbers.iter().map(|node| NodeId::new(*node)), "or");
        assert_eq!(list(&[2]), "node 2");
        assert_eq!(list(&[1, 2, 3]), "nodes 1, 2 or 3");
    }
}
