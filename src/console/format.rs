//! Numbers, sizes and times for people.

use std::time::Duration;

use chrono::{DateTime, SecondsFormat, Utc};
use maud::{Markup, html};
use quorate_types::words::{duration, grouped, sentence};
use quorate_types::{ByteSize, ErrorCode, Timestamp};

/// The message of an error as a sentence. A denial begins with the user's name, which must not be capitalized.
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
pub(crate) fn with_code(text: &str) -> Markup {
    if !text.matches('`').count().is_multiple_of(2) {
        return html! { (text) };
    }

    html! {
        @for (index, part) in text.split('`').enumerate() {
            @if index.is_multiple_of(2) { (part) } @else { code { (part) } }
        }
    }
}

/// Bytes with three digits: `248 GB`, `5.91 TB`.
pub(crate) fn size(bytes: u64) -> String {
    ByteSize(bytes).to_string()
}

/// A number with three digits: `2.88 M`.
pub(crate) fn short_number(number: u64) -> String {
    match number {
        0..10_000 => grouped(number),
        _ => size(number).replace('B', ""),
    }
}

/// The last sample of a history, rounded up; NaN is unknown.
pub(crate) fn known(sample: f32, shown: impl Fn(u64) -> String) -> String {
    if sample.is_nan() {
        "–".to_owned()
    } else {
        shown(sample.ceil() as u64)
    }
}

/// How long ago something was.
pub(crate) fn since(time: Timestamp) -> String {
    let millis = Timestamp::now().millis().saturating_sub(time.millis());
    duration(Duration::from_millis(
        u64::try_from(millis).unwrap_or_default(),
    ))
}

/// A time. The page's script shows it in the time zone of the browser; without it, it is in UTC.
pub(crate) fn time(at: Timestamp) -> Markup {
    let Some(time) = DateTime::<Utc>::from_timestamp_millis(at.millis()) else {
        return html! { (at.millis()) " ms" };
    };
    let exact = time.to_rfc3339_opts(SecondsFormat::Millis, true);
    let is_today = time.date_naive() == Utc::now().date_naive();
    let shown = time.format(if is_today { "%H:%M:%S" } else { "%-d %b %H:%M" });
    html! { time datetime=(exact) title=(exact) { (shown) } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_numbers_are_short() {
        assert_eq!(
            [987, 9_999, 48_300, 2_875_292].map(short_number),
            ["987", "9,999", "48.3 k", "2.88 M"]
        );
    }

    #[test]
    fn text_between_backticks_is_code() {
        let shown = with_code("Run `quorate <b>` now.").into_string();
        assert_eq!(shown, "Run <code>quorate &lt;b&gt;</code> now.");
        assert_eq!(with_code("group a`b").into_string(), "group a`b");
    }

    #[test]
    fn an_old_time_shows_its_day() {
        let shown = time(Timestamp::from_millis(1_769_860_800_123)).into_string();
        assert!(
            shown.contains("datetime=\"2026-01-31T12:00:00.123Z\""),
            "{shown}"
        );
        assert!(shown.contains(">31 Jan 12:00<"), "{shown}");
    }
}
