//! Makes text from the source safe to log and to print.

/// The maximum number of characters that are kept.
const MAX_CHARACTERS: usize = 300;

/// Shortens text to 300 characters, and replaces those that could control a terminal or change the direction of a line.
pub fn printable(text: &str) -> String {
    let is_unsafe = |character: char| {
        character.is_control()
            || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };

    let mut characters = text.chars();
    let mut result: String = characters
        .by_ref()
        .take(MAX_CHARACTERS)
        .map(|character| {
            if is_unsafe(character) {
                '\u{fffd}'
            } else {
                character
            }
        })
        .collect();
    if characters.next().is_some() {
        result.push_str("...");
    }
    result
}
