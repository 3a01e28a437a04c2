//! RE2's character classes, in the syntax of the `regex` crate. Named classes are known only as far as ASCII goes, which
//! saves the Unicode tables.

use std::ops::RangeInclusive;

/// A class without any character, which has no syntax of its own.
const NOTHING: &str = "[a&&b]";

/// The Unicode categories and scripts that RE2/J knows and that have no ASCII character.
const NON_ASCII_CLASSES: &str = "\
    Cf Co Cs Lm Lo Lt M Mc Me Mn Nl No Pf Pi So Zl Zp Arabic Armenian Avestan Balinese Bamum Batak Bengali Bopomofo \
    Brahmi Braille Buginese Buhid Canadian_Aboriginal Carian Cham Cherokee Coptic Cuneiform Cypriot Cyrillic Deseret \
    Devanagari Egyptian_Hieroglyphs Ethiopic Georgian Glagolitic Gothic Greek Gujarati Gurmukhi Han Hangul Hanunoo \
    Hebrew Hiragana Imperial_Aramaic Inherited Inscriptional_Pahlavi Inscriptional_Parthian Javanese Kaithi Kannada \
    Katakana Kayah_Li Kharoshthi Khmer Lao Lepcha Limbu Linear_B Lisu Lycian Lydian Malayalam Mandaic Meetei_Mayek \
    Mongolian Myanmar New_Tai_Lue Nko Ogham Ol_Chiki Old_Italic Old_Persian Old_South_Arabian Old_Turkic Oriya Osmanya \
    Phags_Pa Phoenician Rejang Runic Samaritan Saurashtra Shavian Sinhala Sundanese Syloti_Nagri Syriac Tagalog Tagbanwa \
    Tai_Le Tai_Tham Tai_Viet Tamil Telugu Thaana Thai Tibetan Tifinagh Ugaritic Unknown Vai Yi";

/// The characters that the names can have. Patterns for ASCII names compile to much smaller programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Alphabet {
    /// Topic names.
    Ascii,
    /// Transactional IDs. Other characters than ASCII belong to no named class, such as `\pL`, and have no case.
    Unicode,
}

/// A class such as `\d`, `[:alpha:]` or `\p{Lu}`.
#[derive(Debug, Clone, Copy)]
pub(super) struct NamedClass {
    /// Its characters, as the inside of a bracket expression.
    items: &'static str,
    is_negated: bool,
}

impl NamedClass {
    /// Looks up an escape sequence such as `\d`.
    pub(super) fn perl(escape: &str) -> Option<Self> {
        let items = match escape {
            r"\d" | r"\D" => "0-9",
            r"\s" | r"\S" => " ",
            r"\w" | r"\W" => "0-9A-Za-z_",
            _ => return None,
        };
        let is_negated = escape.bytes().any(|byte| byte.is_ascii_uppercase());
        Some(Self { items, is_negated })
    }

    /// Looks up the name in `[:alpha:]` or `[:^alpha:]`.
    pub(super) fn posix(name: &str) -> Option<Self> {
        let negated_name = name.strip_prefix('^');
        let items = match negated_name.unwrap_or(name) {
            "alnum" => "0-9A-Za-z",
            "alpha" => "A-Za-z",
            "ascii" | "print" => " -~",
            "blank" | "space" => " ",
            "cntrl" => NOTHING,
            "digit" => "0-9",
            "graph" => "!-~",
            "lower" => "a-z",
            "punct" => "[:punct:]",
            "upper" => "A-Z",
            "word" => "0-9A-Za-z_",
            "xdigit" => "0-9A-Fa-f",
            _ => return None,
        };
        let is_negated = negated_name.is_some();
        Some(Self { items, is_negated })
    }

    /// Looks up the name in `\p{Lu}` or `\p{^Lu}`. `is_negated` is set for `\P`.
    pub(super) fn unicode(name: &str, is_negated: bool) -> Option<Self> {
        let negated_name = name.strip_prefix('^');
        let items = match negated_name.unwrap_or(name) {
            "Any" => r"[^\x00]",
            "Common" => r" -@\[-`{-~",
            "L" | "Latin" => "A-Za-z",
            "Ll" => "a-z",
            "Lu" => "A-Z",
            "N" | "Nd" => "0-9",
            "P" => r"!-#%-*,-/:;?@\[-\]_{}",
            "Pc" => "_",
            "Pd" => r"\-",
            "Pe" => r")\]}",
            "Po" => r"!-#%-'*,./:;?@\\",
            "Ps" => r"(\[{",
            "S" => r"$+<=>\^`|~",
            "Sc" => "$",
            "Sk" => r"\^`",
            "Sm" => "+<=>|~",
            "Z" | "Zs" => " ",
            "C" | "Cc" => NOTHING,
            name if NON_ASCII_CLASSES.split(' ').any(|class| class == name) => NOTHING,
            _ => return None,
        };
        let is_negated = is_negated != negated_name.is_some();
        Some(Self { items, is_negated })
    }

    /// Returns a bracket expression, which can also be nested in another one.
    pub(super) fn to_regex(self, ignores_case: bool) -> String {
        let items = match self.items {
            "A-Z" | "a-z" if ignores_case => "A-Za-z",
            items => items,
        };
        let negation = if self.is_negated { "^" } else { "" };
        format!("[{negation}{items}]")
    }
}

/// Returns the syntax for a literal character, inside or outside of brackets.
pub(super) fn escape(character: char) -> String {
    regex::escape(character.encode_utf8(&mut [0; 4]))
}

/// Returns a range of code points as the inside of a bracket expression.
pub(super) fn range(codes: RangeInclusive<u32>, ignores_case: bool, alphabet: Alphabet) -> String {
    let mut items = String::new();
    let mut add = |first: u32, last: u32| {
        // A surrogate at either end is replaced by the nearest character inside the range.
        let first = char::from_u32(first).unwrap_or('\u{e000}');
        let last = char::from_u32(last).unwrap_or('\u{d7ff}');
        if first <= last {
            items += &escape(first);
        }
        if first < last {
            items += &format!("-{}", escape(last));
        }
    };

    let (first, last) = codes.into_inner();
    match alphabet {
        Alphabet::Ascii => add(first, last.min(0x7f)),
        Alphabet::Unicode => add(first, last),
    }
    if ignores_case {
        for letters in [0x41..=0x5a, 0x61..=0x7a] {
            let first = first.max(*letters.start());
            let last = last.min(*letters.end());
            if first <= last {
                // The two cases of an ASCII letter differ in one bit.
                add(first ^ 0x20, last ^ 0x20);
            }
        }
    }

    if items.is_empty() {
        NOTHING.to_owned()
    } else {
        items
    }
}
