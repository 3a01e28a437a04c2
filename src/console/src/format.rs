//! Formats messages, numbers, sizes and times for display.

use std::time::Duration;

use chrono::{DateTime, Utc};
use maud::{Html, html};
use quorate_types::words::{counted, duration, sentence, with_commas};
use quorate_types::{ByteSize, ErrorCode, Timestamp, format_bytes};

/// Formats an error message as a sentence. An authorization error starts with a user name, so it is not capitalized.
pub(crate) fn error_sentence(code: ErrorCode, message: &str) -> String {
    use ErrorCode::{
        ClusterAuthorizationFailed, GroupAuthorizationFailed, TopicAuthorizationFailed,
        TransactionalIdAuthorizationFailed,
    };

    match code {
        ClusterAuthorizationFailed
        | GroupAuthorizationFailed
        | TopicAuthorizationFailed
        | TransactionalIdAuthorizationFailed => format!("{message}."),
        _ => sentence(message),
    }
}

/// Renders a message that is also printed on the command line, with the parts between backticks as code.
pub(crate) fn with_code(text: &str) -> Html {
    if !text.matches('`').count().is_multiple_of(2) {
        return html! { (text) };
    }

    html! {
        @for (index, part) in text.split('`').enumerate() {
            @if index.is_multiple_of(2) { (part) } @else { code { (part) } }
        }
    }
}

/// Formats a byte count with three significant digits, such as `248 GB` or `5.91 TB`.
pub(crate) fn size(bytes: u64) -> String {
    ByteSize(bytes).to_string()
}

/// Formats a size that is a setting exactly, and in binary units as the manual does: `1 GiB` or `1,048,588 bytes`.
pub(crate) fn setting_size(bytes: u64) -> String {
    let text = format_bytes(bytes);
    match text.find(char::is_alphabetic) {
        Some(unit) => format!("{} {}", &text[..unit], &text[unit..]),
        None => counted(bytes, "byte", "bytes"),
    }
}

/// Formats a number, abbreviating it to three significant digits from 10,000 on, such as `2.88 M`.
pub(crate) fn short_number(number: u64) -> String {
    match number {
        0..10_000 => with_commas(number),
        // Sizes have the same prefixes, so `2.88 MB` becomes `2.88 M`.
        _ => size(number).replace('B', ""),
    }
}

/// Rounds a sample up and formats it with `format`. A missing sample (NaN) is shown as a dash.
pub(crate) fn format_sample(sample: f32, format: impl Fn(u64) -> String) -> String {
    if sample.is_nan() {
        "–".to_owned()
    } else {
        format(sample.ceil() as u64)
    }
}

/// Formats the time that has passed since `time`.
pub(crate) fn since(time: Timestamp) -> String {
    let millis = Timestamp::now().millis().saturating_sub(time.millis());
    duration(Duration::from_millis(
        u64::try_from(millis).unwrap_or_default(),
    ))
}

/// Renders a timestamp in UTC. The page's script converts it to the browser's time zone.
pub(crate) fn time(timestamp: Timestamp) -> Html {
    let Some(time) = DateTime::<Utc>::from_timestamp_millis(timestamp.millis()) else {
        return html! { (timestamp.millis()) " ms" };
    };

    let exact = timestamp.to_rfc3339();
    let is_today = time.date_naive() == Utc::now().date_naive();
    let text = time.format(if is_today { "%H:%M:%S" } else { "%-d %b %H:%M" });
    html! { time datetime=(exact) title=(exact) { (text) } }
}

/// Indents JSON text without parsing it, which preserves the order of keys and the formatting of numbers. Text
/// that is nested so deeply that it would grow tenfold stays as it is.
pub(crate) fn indented(json: &str) -> String {
    let mut text = String::new();
    let mut depth = 0_usize;
    let mut is_quoted = false;
    let mut is_escaped = false;
    let new_line = |text: &mut String, depth: usize| {
        text.push('\n');
        text.extend(std::iter::repeat_n("  ", depth));
    };

    let mut chars = json.chars().peekable();
    while let Some(char) = chars.next() {
        if text.len() > 10 * json.len() + 4_096 {
            return json.to_owned();
        }
        if is_quoted {
            text.push(char);
            let is_closing_quote = char == '"' && !is_escaped;
            is_quoted = !is_closing_quote;
            is_escaped = char == '\\' && !is_escaped;
            continue;
        }

        match char {
            '{' | '[' => {
                text.push(char);
                while chars.next_if(|next| next.is_whitespace()).is_some() {}
                if chars.peek().is_some_and(|next| !matches!(next, '}' | ']')) {
                    depth += 1;
                    new_line(&mut text, depth);
                } else if let Some(end) = chars.next() {
                    text.push(end);
                }
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                new_line(&mut text, depth);
                text.push(char);
            }
            ',' => {
                text.push(char);
                new_line(&mut text, depth);
            }
            ':' => text.push_str(": "),
            char if char.is_whitespace() => {}
            char => {
                is_quoted = char == '"';
                text.push(char);
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_gets_lines_and_keeps_its_order_and_numbers() {
        let json = r#"{"z":1.50,"a": ["x, {y}", {}, []], "q":"\"\\"}"#;
        let lines = "{\n  \"z\": 1.50,\n  \"a\": [\n    \"x, {y}\",\n    {},\n    []\n  ],\n  \"q\": \"\\\"\\\\\"\n}";
        assert_eq!(indented(json), lines);
    }

    #[test]
    fn a_setting_is_exact_and_has_a_binary_unit() {
        assert_eq!(
            [0, 64 << 10, 1 << 30, 1_048_588].map(setting_size),
            ["0 bytes", "64 KiB", "1 GiB", "1,048,588 bytes"]
        );
    }

    #[test]
    fn long_numbers_are_short() {
        assert_eq!(
            [987, 9_999, 48_300, 2_875_292].map(short_number),
            ["987", "9,999", "48.3 k", "2.88 M"]
        );
    }

    #[test]
    fn text_between_backticks_is_code() {
        let html = with_code("Run `quorate <b>` now.").into_string();
        assert_eq!(html, "Run <code>quorate &lt;b&gt;</code> now.");
        assert_eq!(with_code("group a`b").into_string(), "group a`b");
    }

    #[test]
    fn an_old_time_shows_its_day() {
        let html = time(Timestamp::from_millis(1_769_860_800_123)).into_string();
        assert!(
            html.contains("datetime=\"2026-01-31T12:00:00.123Z\""),
            "{html}"
        );
        assert!(html.contains(">31 Jan 12:00<"), "{html}");
    }

    #[test]
    fn a_user_name_is_not_capitalized() {
        let sentence = error_sentence(ErrorCode::ClusterAuthorizationFailed, "alice may not");
        assert_eq!(sentence, "alice may not.");
    }
}
