//! Converts certificate subjects to principals (SEC-13).
//!
//! A subject has two text forms. `Display` writes RFC 2253 as Java does, which is the principal in Kafka.
//! [`Subject::normalized`] is the same for every way of writing one subject, so that an ACL matches whether its principal
//! was copied from Kafka, from `keytool` or from `openssl -nameopt RFC2253`.

use std::fmt;

use crate::der::DerElement;

const COMMON_NAME: &str = "2.5.4.3";

/// The attribute types that RFC 2253 writes as keywords.
const KEYWORDS: [(&str, &str); 9] = [
    ("CN", COMMON_NAME),
    ("C", "2.5.4.6"),
    ("L", "2.5.4.7"),
    ("ST", "2.5.4.8"),
    ("STREET", "2.5.4.9"),
    ("O", "2.5.4.10"),
    ("OU", "2.5.4.11"),
    ("DC", "0.9.2342.19200300.100.1.25"),
    ("UID", "0.9.2342.19200300.100.1.1"),
];

/// Keywords that `keytool`, OpenSSL and Windows print. They are parsed, but never written.
const OTHER_KEYWORDS: [(&str, &str); 20] = [
    ("EMAILADDRESS", "1.2.840.113549.1.9.1"),
    ("EMAIL", "1.2.840.113549.1.9.1"),
    ("E", "1.2.840.113549.1.9.1"),
    ("SURNAME", "2.5.4.4"),
    ("SN", "2.5.4.4"),
    ("SERIALNUMBER", "2.5.4.5"),
    ("S", "2.5.4.8"),
    ("TITLE", "2.5.4.12"),
    ("T", "2.5.4.12"),
    ("DESCRIPTION", "2.5.4.13"),
    ("BUSINESSCATEGORY", "2.5.4.15"),
    ("POSTALCODE", "2.5.4.17"),
    ("GIVENNAME", "2.5.4.42"),
    ("GN", "2.5.4.42"),
    ("INITIALS", "2.5.4.43"),
    ("X500UNIQUEIDENTIFIER", "2.5.4.45"),
    ("DNQUALIFIER", "2.5.4.46"),
    ("DNQ", "2.5.4.46"),
    ("PSEUDONYM", "2.5.4.65"),
    ("ORGANIZATIONIDENTIFIER", "2.5.4.97"),
];

/// An X.500 distinguished name. It is a list of relative names, the most specific first, each with one or more attributes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject(Vec<Vec<Attribute>>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Attribute {
    /// The object identifier of the type, in dotted form.
    oid: String,
    /// The value, if it is a valid string.
    text: Option<String>,
    /// The value in DER. Empty if the value was parsed from a string.
    der: Vec<u8>,
}

impl Subject {
    /// Decodes the `Name` of RFC 5280. Returns `None` if it is malformed.
    pub fn from_der(der: &[u8]) -> Option<Self> {
        let mut names = Vec::new();
        for set in DerElement::parse(der)?.children()?.into_iter().rev() {
            let attributes = set.children()?.into_iter().map(|pair| {
                let [oid, value] = pair.children()?[..] else {
                    return None;
                };
                Some(Attribute::from_der(dotted(oid.content)?, value))
            });
            names.push(attributes.collect::<Option<_>>()?);
        }
        Some(Self(names))
    }

    /// Parses RFC 2253, and tolerates keywords in any case, spaces around separators, and quoted values. Returns `None` if
    /// the text is not a subject.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        if !text.contains('=') {
            return None;
        }

        let names = split_unescaped(text, ',').into_iter().map(|name| {
            let attributes = split_unescaped(name, '+').into_iter();
            attributes.map(Attribute::parse).collect::<Option<Vec<_>>>()
        });
        names.collect::<Option<_>>().map(Self)
    }

    /// The most specific common name, which is the last one in the certificate.
    pub fn common_name(&self) -> Option<&str> {
        let mut attributes = self.0.iter().flatten();
        let attribute = attributes.find(|attribute| attribute.oid == COMMON_NAME)?;
        attribute.text.as_deref()
    }

    /// Whether the subject has more than one attribute.
    pub(crate) fn has_several_attributes(&self) -> bool {
        self.0.iter().flatten().count() > 1
    }

    /// A form that does not depend on string encodings or on the order of attributes within a relative name. Values keep
    /// their case.
    pub fn normalized(&self) -> String {
        let names = self.0.iter().map(|name| {
            let mut attributes: Vec<_> = name.iter().map(Attribute::format).collect();
            attributes.sort();
            attributes.join("+")
        });
        names.collect::<Vec<_>>().join(",")
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.0.iter().map(|name| {
            let attributes: Vec<_> = name.iter().map(Attribute::format_like_java).collect();
            attributes.join("+")
        });
        f.write_str(&names.collect::<Vec<_>>().join(","))
    }
}

impl Attribute {
    fn from_der(oid: String, value: DerElement<'_>) -> Self {
        Self {
            oid,
            text: decode_string(value),
            der: value.encoded.to_vec(),
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let (keyword, value) = text.split_once('=')?;
        let oid = parse_type(keyword.trim())?;

        let value = value.trim_start_matches(' ');
        if let Some(digits) = value.strip_prefix('#') {
            let pairs = digits.trim_end().as_bytes().chunks(2);
            let der: Vec<u8> = pairs.map(hex_byte).collect::<Option<_>>()?;
            return Some(Self::from_der(oid, DerElement::parse(&der)?));
        }

        Some(Self {
            oid,
            text: Some(unescape(value)?),
            der: Vec::new(),
        })
    }

    /// Formats the attribute as `TYPE=VALUE`, with the value in hexadecimal unless it is a string.
    fn format(&self) -> String {
        let name = self.keyword().unwrap_or(&self.oid);
        match &self.text {
            Some(text) => format!("{name}={}", escape(text)),
            None => self.format_encoded(name),
        }
    }

    /// Like [`Self::format`], but a string is in hexadecimal too if its type has no keyword.
    fn format_like_java(&self) -> String {
        if self.keyword().is_none() && !self.der.is_empty() {
            self.format_encoded(&self.oid)
        } else {
            self.format()
        }
    }

    fn format_encoded(&self, name: &str) -> String {
        let digits: Vec<_> = self.der.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{name}=#{}", digits.concat())
    }

    fn keyword(&self) -> Option<&str> {
        let entry = KEYWORDS.iter().find(|(_, oid)| *oid == self.oid);
        entry.map(|(keyword, _)| *keyword)
    }
}

/// Decodes an object identifier to its dotted form.
fn dotted(content: &[u8]) -> Option<String> {
    let mut arcs = Vec::new();
    for bytes in content.split_inclusive(|byte| byte & 0x80 == 0) {
        let arc = bytes.iter().try_fold(0u128, |arc, byte| {
            Some(arc.checked_mul(128)? | u128::from(byte & 0x7f))
        })?;
        if arcs.is_empty() {
            // The first number encodes two arcs.
            let first = (arc / 40).min(2);
            arcs.extend([first, arc - 40 * first]);
        } else {
            arcs.push(arc);
        }
    }

    let arcs: Vec<_> = arcs.iter().map(u128::to_string).collect();
    let is_last_arc_complete = *content.last()? < 0x80;
    is_last_arc_complete.then(|| arcs.join("."))
}

/// Decodes an ASN.1 string. Invalid strings are not repaired, because two different subjects could then have the same text.
fn decode_string(value: DerElement<'_>) -> Option<String> {
    const UTF8: u8 = 0x0c;
    const PRINTABLE: u8 = 0x13;
    const T61: u8 = 0x14;
    const IA5: u8 = 0x16;
    const GENERAL: u8 = 0x1b;
    const BMP: u8 = 0x1e;

    let bytes = value.content;
    match value.tag {
        UTF8 => String::from_utf8(bytes.to_vec()).ok(),
        // Java and OpenSSL read these as ISO 8859-1.
        PRINTABLE | T61 | IA5 | GENERAL => Some(bytes.iter().copied().map(char::from).collect()),
        BMP => {
            let units = bytes
                .chunks(2)
                .map(|pair| pair.try_into().ok().map(u16::from_be_bytes));
            String::from_utf16(&units.collect::<Option<Vec<_>>>()?).ok()
        }
        _ => None,
    }
}

fn escape(text: &str) -> String {
    // Leading and trailing spaces, which lie outside of `inner`, must be escaped.
    let leading_spaces = text.len() - text.trim_start_matches(' ').len();
    let inner = leading_spaces..text.trim_end_matches(' ').len();

    let mut escaped = String::new();
    for (index, character) in text.char_indices() {
        if character.is_control() {
            for byte in character.to_string().bytes() {
                escaped.push_str(&format!("\\{byte:02x}"));
            }
            continue;
        }
        if ",=+<>#;\"\\".contains(character) || !inner.contains(&index) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

/// Removes quotes, escapes, and trailing spaces that are not escaped.
fn unescape(value: &str) -> Option<String> {
    let quoted = value.strip_prefix('"');
    let mut rest = match quoted {
        Some(quoted) => quoted.trim_end_matches(' ').strip_suffix('"')?.as_bytes(),
        None => value.as_bytes(),
    };

    let mut bytes = Vec::new();
    let mut len_without_trailing_spaces = 0;
    while let [first, after @ ..] = rest {
        let (byte, length) = match (*first, after.get(..2).and_then(hex_byte)) {
            (b'\\', Some(byte)) => (byte, 3),
            (b'\\', None) => (*after.first()?, 2),
            (byte, _) => (byte, 1),
        };
        bytes.push(byte);
        if *first != b' ' || quoted.is_some() {
            len_without_trailing_spaces = bytes.len();
        }
        rest = &rest[length..];
    }

    bytes.truncate(len_without_trailing_spaces);
    String::from_utf8(bytes).ok()
}

fn hex_byte(digits: &[u8]) -> Option<u8> {
    let [high, low] = *digits else {
        return None;
    };
    let value = char::from(high).to_digit(16)? * 16 + char::from(low).to_digit(16)?;
    value.try_into().ok()
}

/// Parses an attribute type to its object identifier. The type is a keyword, or a dotted form with an optional `OID.` prefix.
fn parse_type(text: &str) -> Option<String> {
    let text = text.to_ascii_uppercase();
    let mut keywords = KEYWORDS.iter().chain(&OTHER_KEYWORDS);
    if let Some((_, oid)) = keywords.find(|(keyword, _)| *keyword == text) {
        return Some((*oid).to_owned());
    }

    let oid = text.strip_prefix("OID.").unwrap_or(&text);
    let is_dotted = oid.contains('.') && oid.split('.').all(|arc| arc.parse::<u128>().is_ok());
    is_dotted.then(|| oid.to_owned())
}

/// Splits at each separator that is neither escaped nor between quotes.
fn split_unescaped(text: &str, separator: char) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut start = 0;
    let mut is_quoted = false;
    let mut characters = text.char_indices();

    while let Some((index, character)) = characters.next() {
        if character == '\\' {
            characters.next();
        } else if character == '"' {
            is_quoted = !is_quoted;
        } else if character == separator && !is_quoted {
            parts.push(&text[start..index]);
            start = index + 1;
        }
    }

    parts.push(&text[start..]);
    parts
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CN: &[u8] = b"\x55\x04\x03";
    const O: &[u8] = b"\x55\x04\x0a";
    const DC: &[u8] = b"\x09\x92\x26\x89\x93\xf2\x2c\x64\x01\x19";
    const UID: &[u8] = b"\x09\x92\x26\x89\x93\xf2\x2c\x64\x01\x01";
    const EMAIL: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x09\x01";

    fn element(tag: u8, content: &[u8]) -> Vec<u8> {
        [&[tag, u8::try_from(content.len()).unwrap()], content].concat()
    }

    fn attribute(oid: &[u8], tag: u8, value: &[u8]) -> Vec<u8> {
        element(0x30, &[element(0x06, oid), element(tag, value)].concat())
    }

    fn utf8(oid: &[u8], value: &str) -> Vec<u8> {
        attribute(oid, 0x0c, value.as_bytes())
    }

    /// The relative names are in the order of a certificate.
    fn subject(names: &[Vec<u8>]) -> Subject {
        let sets: Vec<_> = names.iter().map(|name| element(0x31, name)).collect();
        Subject::from_der(&element(0x30, &sets.concat())).unwrap()
    }

    /// The expected texts are those of Java's `X500Principal.getName`.
    #[test]
    fn a_subject_is_written_as_kafka_writes_it() {
        for (names, text, common_name) in [
            (
                vec![
                    attribute(DC, 0x16, b"com"),
                    utf8(CN, "Users"),
                    utf8(CN, "alice"),
                ],
                "CN=alice,CN=Users,DC=com",
                Some("alice"),
            ),
            (
                vec![utf8(O, "A, B+C=\"#;<>\\"), utf8(CN, " x y ")],
                r#"CN=\ x y\ ,O=A\, B\+C\=\"\#\;\<\>\\"#,
                Some(" x y "),
            ),
            (
                vec![[utf8(CN, "bob"), utf8(UID, "7")].concat()],
                "CN=bob+UID=7",
                Some("bob"),
            ),
            (
                vec![utf8(CN, "bob"), attribute(EMAIL, 0x16, b"b@x")],
                "1.2.840.113549.1.9.1=#1603624078,CN=bob",
                Some("bob"),
            ),
            (vec![attribute(CN, 0x1e, b"\0J\0\xf6")], "CN=Jö", Some("Jö")),
            (vec![attribute(CN, 0x14, b"J\xf6")], "CN=Jö", Some("Jö")),
            (vec![utf8(CN, "a\0b")], r"CN=a\00b", Some("a\0b")),
            (
                vec![attribute(CN, 0x1c, b"\0\0\0a")],
                "CN=#1c0400000061",
                None,
            ),
            (vec![utf8(O, "Example")], "O=Example", None),
            (vec![], "", None),
        ] {
            let subject = subject(&names);
            assert_eq!(subject.to_string(), text);
            assert_eq!(subject.common_name(), common_name, "{text}");
        }
    }

    #[test]
    fn an_unreadable_common_name_is_not_replaced_by_a_less_specific_one() {
        let subject = subject(&[utf8(CN, "Users"), attribute(CN, 0x0c, b"\xff")]);
        assert_eq!(subject.to_string(), "CN=#0c01ff,CN=Users");
        assert_eq!(subject.common_name(), None);
    }

    #[test]
    fn the_spellings_of_other_tools_have_the_same_normal_form() {
        let expected = subject(&[
            utf8(O, "A, Inc."),
            [utf8(CN, "Jö"), utf8(UID, "7")].concat(),
            attribute(EMAIL, 0x16, b"b@x"),
        ]);
        let matches = |text| {
            Subject::parse(text)
                .is_some_and(|subject| subject.normalized() == expected.normalized())
        };

        assert!(matches(
            r"1.2.840.113549.1.9.1=#1603624078,CN=Jö+UID=7,O=A\, Inc."
        ));
        assert!(matches(r#"EMAILADDRESS=b@x, CN=Jö + UID=7, O="A, Inc.""#));
        assert!(matches(r"emailAddress=b@x,UID=7+CN=J\C3\B6,O=A\, Inc."));
        assert!(!matches(r"emailAddress=b@x,CN=jö+UID=7,O=A\, Inc."));
        assert!(!matches(r"emailAddress=b@x,CN=Jö,UID=7,O=A\, Inc."));
        for text in ["alice", "a=b", "CN=a,b", "CN=a\\", "CN=#0c"] {
            assert_eq!(Subject::parse(text), None, "{text}");
        }
    }

    proptest! {
        /// A value that could be read back as something else would let one subject pose as another.
        #[test]
        fn every_value_survives_its_text_form(value in r#"[ a0,+=#"\\\n\x00é]{0,8}"#) {
            let subject = subject(&[utf8(O, "x"), utf8(CN, &value)]);
            let parsed = Subject::parse(&subject.to_string()).unwrap();
            prop_assert_eq!(parsed.common_name(), Some(value.as_str()));
            prop_assert_eq!(parsed.normalized(), subject.normalized());
        }
    }
}
