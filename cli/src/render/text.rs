//! Escaping of untrusted text for terminals, and truncation and padding to a width.
//!
//! Widths are terminal columns, not bytes or characters: `日` takes two, and a combining accent
//! none.

use dagmar_types::step_path::format_step_path;

use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use crate::terminal;

/// Escapes control characters, including line breaks, and expands tabs.
///
/// This serves the layout: the result is one line whose width can be measured. Safety does not depend
/// on it, because [`terminal`] escapes control characters when text is printed.
pub fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\t' => out.push_str("    "),
            _ => escape(character, &mut out),
        }
    }
    out
}

/// A dot path as users write it, escaped.
pub fn step_name(path: &str) -> String {
    escaped(&format_step_path(path))
}

fn escape(character: char, out: &mut String) {
    if terminal::is_control(character) {
        out.extend(character.escape_default());
    } else {
        out.push(character);
    }
}

/// Escapes output of steps like [`escaped`], but keeps its lines and tabs. Returns an incomplete
/// character at the end separately, to be put before the bytes that follow.
pub fn escaped_for_terminal(bytes: &[u8]) -> (String, Vec<u8>) {
    let mut out = String::with_capacity(bytes.len());
    let mut rest = Vec::new();
    for chunk in bytes.utf8_chunks() {
        // More bytes follow, so the previous chunk has ended with an invalid character after all.
        if !rest.is_empty() {
            out.push(char::REPLACEMENT_CHARACTER);
            rest.clear();
        }

        let mut characters = chunk.valid().chars().peekable();
        while let Some(character) = characters.next() {
            match character {
                '\n' | '\t' => out.push(character),
                '\r' if characters.peek() == Some(&'\n') => {}
                _ => escape(character, &mut out),
            }
        }

        match std::str::from_utf8(chunk.invalid()) {
            Ok(_) => {}
            // An error without a length means that further bytes could complete the character.
            Err(error) if error.error_len().is_none() => rest = chunk.invalid().to_vec(),
            Err(_) => out.push(char::REPLACEMENT_CHARACTER),
        }
    }
    (out, rest)
}

pub fn width(text: &str) -> usize {
    UnicodeWidthStr::width(text)
}

/// Truncates text to at most `max` columns.
pub fn truncate(text: &str, max: usize) -> String {
    if width(text) <= max {
        return text.to_owned();
    }
    // One column is reserved for the ellipsis.
    let end = max
        .checked_sub(1)
        .map_or(0, |columns| fitting_bytes(text.chars(), columns));
    format!("{}…", &text[..end])
}

/// Wraps text at spaces into lines that start with `prefix` and have at most `max` columns.
pub fn wrapped(text: &str, prefix: &str, max: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut rest = text;
    // The widest character must fit, or the text would never get shorter.
    let available = max.saturating_sub(width(prefix)).max(3);
    while width(rest) > available {
        let (line, after) = rest.split_at(line_break(rest, available));
        lines.push(format!("{prefix}{line}"));
        rest = after.trim_start();
    }
    lines.push(format!("{prefix}{rest}"));
    lines
}

/// The byte offset after the last word that fits into `columns`. If not even the first word fits,
/// the offset is within that word.
fn line_break(text: &str, columns: usize) -> usize {
    let limit = fitting_bytes(text.chars(), columns);
    if text[limit..].starts_with(' ') {
        return limit;
    }
    // A break in the indentation would give an empty line.
    let indent = text.len() - text.trim_start().len();
    match text[..limit].rfind(' ') {
        Some(space) if space > indent => space,
        _ => limit,
    }
}

/// The length in bytes of as many of `characters` as fit into `columns`.
fn fitting_bytes(characters: impl Iterator<Item = char>, columns: usize) -> usize {
    let mut used = 0;
    let mut bytes = 0;
    for character in characters {
        used += character.width().unwrap_or(0);
        if used > columns {
            break;
        }
        bytes += character.len_utf8();
    }
    bytes
}

/// Truncates text in the middle to at most `max` columns: both ends of a path matter.
pub fn truncate_middle(text: &str, max: usize) -> String {
    if width(text) <= max {
        return text.to_owned();
    }
    let front = truncate(text, max.div_ceil(2));
    let remaining = max.saturating_sub(width(&front));
    let back_start = text.len() - fitting_bytes(text.chars().rev(), remaining);
    front + &text[back_start..]
}

/// Pads text with spaces on the right.
pub fn padded(text: &str, columns: usize) -> String {
    let missing = columns.saturating_sub(width(text));
    format!("{text}{}", " ".repeat(missing))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_character_at_the_end_is_incomplete() {
        let (text, rest) = escaped_for_terminal(b"a\xc3b\xe2\x82");
        assert_eq!(text, "a\u{fffd}b");
        assert_eq!(rest, b"\xe2\x82");
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(escaped("a\u{1b}[2Jb\u{7}\r"), "a\\u{1b}[2Jb\\u{7}\\r");
        assert_eq!(escaped("é😀\t."), "é😀    .");
        assert_eq!(escaped("\u{202e}txt"), "\\u{202e}txt");
        assert_eq!(escaped("\u{9b}2J"), "\\u{9b}2J");
    }

    #[test]
    fn truncation_counts_columns() {
        assert_eq!(truncate("hello", 5), "hello");
        assert_eq!(truncate("hello", 4), "hel…");
        assert_eq!(truncate("日本語", 4), "日…");
        assert_eq!(padded("日", 4), "日  ");
        assert_eq!(
            wrapped("  one two three", "| ", 11),
            ["|   one two", "| three"]
        );
        assert_eq!(wrapped("123456789", "", 3), ["123", "456", "789"]);
        assert_eq!(
            wrapped("1234 56 78 9", "", 3),
            ["123", "4", "56", "78", "9"]
        );
        assert_eq!(truncate_middle("hello", 5), "hello");
        assert_eq!(truncate_middle("one.two.three", 8), "one…hree");
        assert_eq!(truncate_middle("日本語日本語", 7), "日…本語");
    }
}
