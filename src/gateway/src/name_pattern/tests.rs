//! The expected results are those of RE2/J 1.8, except for the limits.

use quorate_types::ErrorCode;

use super::{Alphabet, NamePattern};

#[test]
fn a_pattern_matches_whole_names_as_in_re2() {
    // Each pattern with a name that it matches, and one that it does not match.
    let cases = [
        ("orders", "orders", "orders-eu"),
        ("(^a.*)|(^b)", "ab", "bc"),
        ("(a(?i)b|c)d", "Cd", "CD"),
        ("(?is-m:[^a-c])", "D", "B"),
        (r"\Qa.b\E-\d+", "a.b-12", "a-b-12"),
        (r"\Qa.b", "a.b", "a-b"),
        (r"a\\Q|Q", "Q", "aQ"),
        (r"[\w-.]+", "app.eu-1", "a b"),
        (r"[a-z\d-_]+", "eu-1_", "A"),
        ("[]a[]+", "]a[", "b"),
        ("[a&&b~~c]+", "abc", "d"),
        ("[+--]", "-", "."),
        ("[[:^alpha:]x]+", "1x", "y"),
        (r"\p{L}+\p{Pd}\pN", "eu-1", "eu_1"),
        (r"(?i)\p{Lu}\P{Greek}\p{^L}", "ab1", "abc"),
        (r"a|\${EXTRA}", "${EXTRA}", "$"),
        ("a{,2}b{01}", "a{,2}b{01}", "aab"),
        ("a{2}b{1,}c{0,1}?", "aabb", "abb"),
        ("a+(?i)?b", "B", "Ab"),
        (r"\<a\>\é?", "<a>", "a"),
        (r"\141\x62\x{63}[\x{d800}-\x{10ffff}]?", "abc", "abcd"),
        (r"\A(?P<1>a)\b.(?<b>b)\z", "a-b", "a_b"),
    ];
    for alphabet in [Alphabet::Ascii, Alphabet::Unicode] {
        for (text, matching_name, other_name) in cases {
            let pattern = NamePattern::new(text, alphabet).expect(text);
            assert!(pattern.is_match(matching_name), "{text}");
            assert!(!pattern.is_match(other_name), "{text}");
        }
    }
}

#[test]
fn transactional_ids_are_matched_by_character() {
    let pattern = NamePattern::new(r"é.[α-ω]\W", Alphabet::Unicode).unwrap();
    assert!(pattern.is_match("éüβé"));
    assert!(!pattern.is_match("èüβé"));
}

#[test]
fn a_pattern_can_list_a_thousand_names() {
    let names = Vec::from_iter((0..1_000).map(|number| format!("{number}-tenant.orders")));
    let pattern = NamePattern::new(&names.join("|"), Alphabet::Ascii).unwrap();
    assert!(pattern.is_match("999-tenant.orders"));
}

#[test]
fn invalid_and_expensive_patterns_are_refused() {
    let invalid = r"((( a)|(b a\ [a [] [b-a] [a-\d] [[:foo:]] \p{Alpha} \p *a a|+ a** a{2}{3} a{1001} a{2,1} (a)\1 \Z \x6 \u0061
        \x{110000} (?=a) (?<!a) (?x)a (?i-)a (?P<a>b)(?P<a>c) (?P<a.b>c)";
    let expensive = [
        "(a{1000}){1000}".to_owned(),
        r"\W".repeat(16_000),
        format!("[{}]", r"\W".repeat(16_000)),
        "(".repeat(10_000) + &")".repeat(10_000),
    ];
    for pattern in invalid
        .split_whitespace()
        .chain(expensive.iter().map(String::as_str))
    {
        let error = NamePattern::new(pattern, Alphabet::Ascii).expect_err(pattern);
        assert_eq!(error.code, ErrorCode::InvalidRegularExpression);
    }
}
