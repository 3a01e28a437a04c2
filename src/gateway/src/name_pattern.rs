//! Regular expressions in the syntax of RE2/J, which Kafka uses for subscriptions and for ListTransactions (G7).
//!
//! The `regex` crate has a similar syntax, but it rejects some valid patterns, such as `[\w-.]` and `a{b}`, and gives others
//! another meaning, such as `[a&&b]` and `\<`. A pattern is therefore parsed here, and rewritten with unambiguous constructs.

mod classes;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use quorate_types::{ErrorCode, RequestError};
use regex::bytes::{Regex, RegexBuilder};

pub use crate::name_pattern::classes::Alphabet;
use crate::name_pattern::classes::NamedClass;

/// The maximum length of a pattern in bytes after it has been rewritten. Parsing takes memory in proportion to it, which
/// [`MAX_COMPILED_BYTES`] does not count.
const MAX_REWRITTEN_BYTES: usize = 64 << 10;
/// The same limit for [`Alphabet::Unicode`], whose patterns take about 200 bytes of memory per byte.
const MAX_REWRITTEN_UNICODE_BYTES: usize = 8 << 10;
/// The maximum size of a compiled pattern in bytes.
const MAX_COMPILED_BYTES: usize = 1 << 20;
/// RE2's highest count in a repetition such as `a{2,5}`.
const MAX_REPETITIONS: u32 = 1_000;

/// A pattern that must match a whole name. Names have no control characters, and therefore no line breaks.
#[derive(Debug)]
pub struct NamePattern(Regex);

impl NamePattern {
    /// Compiles a pattern.
    ///
    /// # Errors
    /// `INVALID_REGULAR_EXPRESSION` if the pattern is invalid or too large.
    pub fn new(pattern: &str, alphabet: Alphabet) -> Result<Self, RequestError> {
        let rewriter = Rewriter {
            rest: pattern,
            alphabet,
            output: String::new(),
            previous: Token::Start,
            ignores_case: false,
            open_groups: Vec::new(),
            group_names: BTreeSet::new(),
            may_have_posix_class: true,
        };
        let regex = rewriter.rewrite().and_then(|rewritten| {
            let mut builder = RegexBuilder::new(&format!("^(?:{rewritten})$"));
            builder.unicode(alphabet == Alphabet::Unicode);
            builder.size_limit(MAX_COMPILED_BYTES);
            // The syntax is valid by now, so only the limits on size and nesting can fail.
            builder.build().map_err(|_| PatternError::TooLarge)
        });

        regex.map(Self).map_err(|error| {
            let message =
                format!("the pattern is not a valid regular expression in RE2 syntax: {error}");
            RequestError::new(ErrorCode::InvalidRegularExpression, message)
        })
    }

    /// Whether the pattern matches the whole name. This can take milliseconds.
    pub fn is_match(&self, name: &str) -> bool {
        self.0.is_match(name.as_bytes())
    }
}

#[derive(Debug, Clone, Copy, thiserror::Error)]
enum PatternError {
    #[error("it is too large or too deeply nested; shorten it, or lower its repetition counts")]
    TooLarge,
    #[error("its parentheses are not balanced")]
    Parentheses,
    #[error("a character class has no closing ]")]
    UnclosedClass,
    #[error("a range of characters ends before it starts")]
    ReversedRange,
    #[error("it names an unknown character class")]
    UnknownClass,
    #[error("it has an invalid escape sequence; backreferences are not supported")]
    Escape,
    #[error("a repetition operator has nothing to repeat, or follows another one")]
    MisplacedRepetition,
    #[error("a repetition count is above {MAX_REPETITIONS}, or its minimum is above its maximum")]
    RepetitionCount,
    #[error("a group has invalid flags after (?; lookahead and lookbehind are not supported")]
    Flags,
    #[error("the name of a group is invalid, or is used twice")]
    GroupName,
}

type Parsed<T> = Result<T, PatternError>;

/// What precedes the current position, as far as it matters for a repetition operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Token {
    /// The start of the pattern, of a group or of an alternative.
    Start,
    Operand,
    Repetition,
}

struct Rewriter<'a> {
    rest: &'a str,
    alphabet: Alphabet,
    output: String,
    previous: Token,
    ignores_case: bool,
    /// For each open group, the value of `ignores_case` outside of it.
    open_groups: Vec<bool>,
    group_names: BTreeSet<&'a str>,
    /// Cleared when a search for `:]` has failed. Repeating it for every `[:` would take quadratic time.
    may_have_posix_class: bool,
}

impl<'a> Rewriter<'a> {
    fn rewrite(mut self) -> Parsed<String> {
        while !self.rest.is_empty() {
            self.token()?;
            self.check_size()?;
        }

        if self.open_groups.is_empty() {
            Ok(self.output)
        } else {
            Err(PatternError::Parentheses)
        }
    }

    fn check_size(&self) -> Parsed<()> {
        let limit = match self.alphabet {
            Alphabet::Ascii => MAX_REWRITTEN_BYTES,
            Alphabet::Unicode => MAX_REWRITTEN_UNICODE_BYTES,
        };
        if self.output.len() > limit {
            return Err(PatternError::TooLarge);
        }
        Ok(())
    }

    /// Consumes `prefix` if the rest of the pattern starts with it.
    fn take(&mut self, prefix: &str) -> bool {
        let rest = self.rest.strip_prefix(prefix);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn take_char(&mut self) -> Option<char> {
        let mut characters = self.rest.chars();
        let character = characters.next();
        self.rest = characters.as_str();
        character
    }

    /// Consumes the text up to and including `end`, and returns it without `end`.
    fn take_until(&mut self, end: &str) -> Option<&'a str> {
        let (text, rest) = self.rest.split_once(end)?;
        self.rest = rest;
        Some(text)
    }

    fn emit(&mut self, text: &str, token: Token) {
        self.output.push_str(text);
        self.previous = token;
    }

    fn token(&mut self) -> Parsed<()> {
        const VERBATIM_OPERANDS: [(&str, &str); 7] = [
            (".", "."),
            ("^", "^"),
            ("$", "$"),
            (r"\A", "^"),
            (r"\z", "$"),
            (r"\b", r"(?-u:\b)"),
            (r"\B", r"(?-u:\B)"),
        ];

        if let Some((_, operand)) = VERBATIM_OPERANDS.iter().find(|(text, _)| self.take(text)) {
            self.emit(operand, Token::Operand);
        } else if let Some(operator) = self.repetition()? {
            if self.previous != Token::Operand {
                return Err(PatternError::MisplacedRepetition);
            }
            // Laziness does not change what matches. Making every operator lazy keeps a following `?` an operator.
            self.take("?");
            self.emit(&format!("{operator}?"), Token::Repetition);
        } else if self.take("{") {
            // The brace is a literal, but RE2/J does not let it be repeated.
            self.emit(r"\{", Token::Repetition);
        } else if self.take("|") {
            self.emit("|", Token::Start);
        } else if self.take("(") {
            self.group()?;
        } else if self.take(")") {
            self.ignores_case = self.open_groups.pop().ok_or(PatternError::Parentheses)?;
            self.emit(")", Token::Operand);
        } else if self.take("[") {
            self.class()?;
        } else if self.take(r"\Q") {
            let text = self.take_until(r"\E");
            let text = text.unwrap_or_else(|| std::mem::take(&mut self.rest));
            self.allow_repetition();
            text.chars()
                .for_each(|character| self.literal(character.into()));
        } else if let Some(class) = self.class_escape()? {
            self.emit(&class.to_regex(self.ignores_case), Token::Operand);
        } else {
            let character = self.character()?;
            self.literal(character);
        }
        Ok(())
    }

    /// Handles a token that matches nothing by itself, such as `(?i)`. After it, a repetition can be repeated.
    fn allow_repetition(&mut self) {
        if self.previous == Token::Repetition {
            self.previous = Token::Operand;
        }
    }

    /// Consumes a repetition operator. A brace that does not start a well-formed count is a literal.
    fn repetition(&mut self) -> Parsed<Option<&'a str>> {
        let pattern = self.rest;
        if self.take("*") || self.take("+") || self.take("?") {
            return Ok(Some(&pattern[..1]));
        }

        let Some(counts) = pattern.strip_prefix('{') else {
            return Ok(None);
        };
        let rest = counts.trim_start_matches(|character| matches!(character, '0'..='9' | ','));
        let counts = &counts[..counts.len() - rest.len()];
        let (min, max) = match counts.split_once(',') {
            Some((min, "")) => (min, min),
            bounds => bounds.unwrap_or((counts, counts)),
        };
        let (Some(min), Some(max), Some(rest)) = (count(min), count(max), rest.strip_prefix('}'))
        else {
            return Ok(None);
        };
        if min > max || max > MAX_REPETITIONS {
            return Err(PatternError::RepetitionCount);
        }

        self.rest = rest;
        Ok(Some(&pattern[..pattern.len() - rest.len()]))
    }

    /// Handles what follows an opening parenthesis.
    fn group(&mut self) -> Parsed<()> {
        let outer_ignores_case = self.ignores_case;
        if self.take("?P<") || self.take("?<") {
            let name = self.take_until(">").unwrap_or_default();
            let is_word = name
                .bytes()
                .all(|byte| byte == b'_' || byte.is_ascii_alphanumeric());
            if name.is_empty() || !is_word || !self.group_names.insert(name) {
                return Err(PatternError::GroupName);
            }
        } else if self.take("?") {
            self.flags()?;
            if self.take(")") {
                self.allow_repetition();
                return Ok(());
            }
            if !self.take(":") {
                return Err(PatternError::Flags);
            }
        }

        self.open_groups.push(outer_ignores_case);
        self.emit("(?:", Token::Start);
        Ok(())
    }

    /// Consumes flags such as `is-m`. Only `i` has an effect, because the others concern line breaks and laziness.
    fn flags(&mut self) -> Parsed<()> {
        let mut take_flags = || {
            let rest = self.rest.trim_start_matches(['i', 'm', 's', 'U']);
            let flags = &self.rest[..self.rest.len() - rest.len()];
            self.rest = rest;
            (flags, self.take("-"))
        };

        let (set_flags, has_minus) = take_flags();
        let (cleared_flags, has_second_minus) = take_flags();
        if has_second_minus || (has_minus && cleared_flags.is_empty()) {
            return Err(PatternError::Flags);
        }
        self.ignores_case =
            (self.ignores_case || set_flags.contains('i')) && !cleared_flags.contains('i');
        Ok(())
    }

    fn literal(&mut self, code: u32) {
        match char::from_u32(code).filter(char::is_ascii) {
            Some(character) if !self.ignores_case || !character.is_ascii_alphabetic() => {
                self.output.push_str(&classes::escape(character));
            }
            _ => {
                let items = classes::range(code..=code, self.ignores_case, self.alphabet);
                self.output.push_str(&format!("[{items}]"));
            }
        }
        self.previous = Token::Operand;
    }

    /// Handles what follows an opening bracket. The first character can be a closing bracket.
    fn class(&mut self) -> Parsed<()> {
        let opening = if self.take("^") { "[^" } else { "[" };
        self.output.push_str(opening);
        loop {
            let items = self.class_item()?;
            self.output.push_str(&items);
            self.check_size()?;

            if self.take("]") {
                self.emit("]", Token::Operand);
                return Ok(());
            }
        }
    }

    fn class_item(&mut self) -> Parsed<String> {
        if self.may_have_posix_class && self.rest.starts_with("[:") {
            if let Some(text) = self.take_until(":]") {
                let name = text.strip_prefix("[:").unwrap_or_default();
                let class = NamedClass::posix(name).ok_or(PatternError::UnknownClass)?;
                return Ok(class.to_regex(self.ignores_case));
            }
            self.may_have_posix_class = false;
        }
        if let Some(class) = self.class_escape()? {
            return Ok(class.to_regex(self.ignores_case));
        }

        let first = self.character()?;
        let is_range = !self.rest.starts_with("-]") && self.take("-");
        let last = if is_range { self.character()? } else { first };
        if last < first {
            return Err(PatternError::ReversedRange);
        }
        Ok(classes::range(
            first..=last,
            self.ignores_case,
            self.alphabet,
        ))
    }

    /// Consumes a class such as `\d`, `\pL` or `\P{Greek}`.
    fn class_escape(&mut self) -> Parsed<Option<NamedClass>> {
        let is_negated = self.take(r"\P");
        if is_negated || self.take(r"\p") {
            let name = if self.take("{") {
                self.take_until("}")
            } else {
                let letter = self.rest.get(..1);
                self.take_char();
                letter
            };
            let class = name.and_then(|name| NamedClass::unicode(name, is_negated));
            return class.map(Some).ok_or(PatternError::UnknownClass);
        }

        let class = self.rest.get(..2).and_then(NamedClass::perl);
        if class.is_some() {
            self.rest = &self.rest[2..];
        }
        Ok(class)
    }

    /// Consumes a character or an escape sequence for one, and returns its code point, which may be a surrogate.
    fn character(&mut self) -> Parsed<u32> {
        let character = self.take_char().ok_or(PatternError::UnclosedClass)?;
        if character != '\\' {
            return Ok(character.into());
        }

        // A single digit other than 0 would be a backreference.
        let octal_digits = self
            .rest
            .bytes()
            .take(3)
            .take_while(|byte| matches!(byte, b'0'..=b'7'))
            .count();
        if octal_digits > 1 || self.rest.starts_with('0') {
            return self.take_number(octal_digits, 8);
        }

        match self.take_char().ok_or(PatternError::Escape)? {
            'x' if self.take("{") => {
                let length = self.rest.find('}').ok_or(PatternError::Escape)?;
                let code = self.take_number(length, 16)?;
                self.take("}");
                Ok(code)
            }
            'x' => self.take_number(2, 16),
            'a' => Ok(0x07),
            't' => Ok(0x09),
            'n' => Ok(0x0a),
            'v' => Ok(0x0b),
            'f' => Ok(0x0c),
            'r' => Ok(0x0d),
            character if character.is_ascii_alphanumeric() => Err(PatternError::Escape),
            character => Ok(character.into()),
        }
    }

    /// Consumes a code point with exactly `length` digits.
    fn take_number(&mut self, length: usize, radix: u32) -> Parsed<u32> {
        let (digits, rest) = self
            .rest
            .split_at_checked(length)
            .ok_or(PatternError::Escape)?;
        self.rest = rest;
        match u32::from_str_radix(digits, radix) {
            Ok(code) if code <= char::MAX.into() && !digits.starts_with('+') => Ok(code),
            _ => Err(PatternError::Escape),
        }
    }
}

/// Parses the count of a repetition, which has no leading zeros. One that overflows is too high in any case.
fn count(digits: &str) -> Option<u32> {
    let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    let has_leading_zero = digits.len() > 1 && digits.starts_with('0');
    (is_number && !has_leading_zero).then(|| digits.parse().unwrap_or(u32::MAX))
}
