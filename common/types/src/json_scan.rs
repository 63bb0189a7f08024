//! Finds small parts of a JSON text of any size. A tree of the whole text could take 50 times as
//! much memory.

use std::ops::Range;

use serde_json::Value as Json;

use crate::json_list::string_end;
use crate::limits::REFERENCE_BYTES_MAX;
use crate::value::Value;

/// What gives a JSON text its structure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Token {
    ListStart,
    ObjectStart,
    /// The end of a list or an object.
    End,
    Comma,
    /// A string, which may be a key.
    Text,
}

/// The tokens of a text, with their ranges. The text need not be valid.
pub fn tokens(json: &str) -> impl Iterator<Item = (Token, Range<usize>)> {
    let bytes = json.as_bytes();
    let mut position = 0;
    std::iter::from_fn(move || {
        loop {
            let start = position;
            position += 1;
            let token = match bytes.get(start)? {
                b'[' => Token::ListStart,
                b'{' => Token::ObjectStart,
                b']' | b'}' => Token::End,
                b',' => Token::Comma,
                b'"' => {
                    position = bytes.len().min(string_end(bytes, start) + 1);
                    Token::Text
                }
                _ => continue,
            };
            return Some((token, start..position));
        }
    })
}

/// The length of the list or object at the start of a text; None if it does not end.
pub fn collection_length(json: &str) -> Option<usize> {
    let mut depth = 0_usize;
    for (token, range) in tokens(json) {
        match token {
            Token::ListStart | Token::ObjectStart => depth += 1,
            Token::End if depth <= 1 => return Some(range.end),
            Token::End => depth -= 1,
            Token::Comma | Token::Text => {}
        }
    }
    None
}

/// Parses an object, unless it is too long for a reference.
pub fn parse_reference(object: &str) -> Option<Json> {
    if object.len() > REFERENCE_BYTES_MAX {
        return None;
    }
    serde_json::from_str(object).ok()
}

/// The strings that are not inside any object, with their ranges. In `["a", ["b"], {"c": "d"}]`,
/// these are `a` and `b`.
pub fn listed_strings(json: &str) -> impl Iterator<Item = (Range<usize>, String)> {
    let mut remaining = tokens(json);
    // Counts the open brackets from the outermost open object inwards; 0 outside of all objects.
    let mut depth_in_object = 0_usize;
    std::iter::from_fn(move || {
        loop {
            let (token, range) = remaining.next()?;
            let is_in_object = depth_in_object > 0;
            match token {
                Token::ObjectStart => depth_in_object += 1,
                Token::ListStart if is_in_object => depth_in_object += 1,
                Token::End if is_in_object => depth_in_object -= 1,
                Token::Text if !is_in_object => {
                    if let Ok(text) = serde_json::from_str::<String>(&json[range.clone()]) {
                        return Some((range, text));
                    }
                }
                _ => {}
            }
        }
    })
}

/// Builds a copy of a value in which parts are replaced, from left to right.
pub struct Replacer<'a> {
    original: &'a Value,
    /// The result so far.
    text: String,
    /// The offset in `original` at which the last replaced part ends.
    consumed: usize,
}

impl<'a> Replacer<'a> {
    pub fn new(original: &'a Value) -> Self {
        Replacer {
            original,
            text: String::new(),
            consumed: 0,
        }
    }

    /// `range` is a part of the original, after all the parts that were replaced before.
    pub fn replace(&mut self, range: Range<usize>, replacement: &Value) {
        self.text
            .push_str(&self.original.raw_json()[self.consumed..range.start]);
        self.text.push_str(replacement.raw_json());
        self.consumed = range.end;
    }

    /// The length of the result so far.
    pub fn written_bytes(&self) -> usize {
        self.text.len()
    }

    pub fn finish(self) -> Value {
        // Nothing was replaced, so share the original text.
        if self.consumed == 0 {
            return self.original.clone();
        }
        Value::from_raw_json(self.text + &self.original.raw_json()[self.consumed..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_in_objects_are_not_listed() {
        let json = r#"["a]", [1, "b\""], {"key": ["c", {"d": "e"}], "f": "g"}, "h"]"#;
        let strings: Vec<String> = listed_strings(json).map(|(_, text)| text).collect();
        assert_eq!(strings, ["a]", "b\"", "h"]);
    }

    #[test]
    fn an_object_that_is_too_long_for_a_reference_is_not_parsed() {
        let padding = "0, ".repeat(REFERENCE_BYTES_MAX);
        assert_eq!(parse_reference(&format!(r#"{{"k": [{padding}0]}}"#)), None);
        assert!(parse_reference(r#"{"k": [0]}"#).is_some());
    }
}
