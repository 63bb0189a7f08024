//! Splits a JSON list into the texts of its items, without parsing the items.
//!
//! A map step of a pipeline takes its items one at a time from a list that may be very large. To
//! remember its place, it keeps only a cursor: the byte offset just after the opening bracket or
//! a comma. For example, the two items of `[1, [2, 3]]` have the cursors 1 and 3.
//!
//! We only track brackets and strings, and validate nothing. The text must be valid JSON, with no
//! whitespace other than spaces after separators.

use std::ops::Range;

/// Counts the items; None if the text is not a list.
pub fn count(list: &str) -> Option<u32> {
    first_cursor(list).map(|_| cursors(list).count() as u32)
}

/// The texts of the items; none if the text is not a list.
pub fn items(list: &str) -> impl Iterator<Item = &str> {
    cursors_and_spans(list).map(|(_, span)| &list[span.range()])
}

/// The cursor of each item.
pub fn cursors(list: &str) -> impl Iterator<Item = u32> {
    cursors_and_spans(list).map(|(cursor, _)| cursor)
}

/// The position of an item in its list, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct ItemSpan {
    pub start: u32,
    /// The offset of the comma or the closing bracket that follows the item.
    pub end: u32,
    /// The cursor of the following item. After the last item, it points at the closing bracket, for
    /// which [`next`] returns None.
    pub next_cursor: u32,
}

impl ItemSpan {
    pub fn range(self) -> Range<usize> {
        self.start as usize..self.end as usize
    }
}

fn cursors_and_spans(list: &str) -> impl Iterator<Item = (u32, ItemSpan)> {
    let mut next_cursor = first_cursor(list);
    std::iter::from_fn(move || {
        let cursor = next_cursor?;
        let span = next(list, cursor)?;
        next_cursor = Some(span.next_cursor);
        Some((cursor, span))
    })
}

/// The texts of the values of a JSON object, in order.
pub fn field_values(object: &str) -> impl Iterator<Item = &str> {
    let mut cursor = "{".len();
    std::iter::from_fn(move || {
        let rest = object.get(cursor..)?;
        let key_start = cursor + rest.find('"')?;
        let colon = string_end(object.as_bytes(), key_start) + 1;
        let value = next(object, colon as u32 + 1)?;
        cursor = value.next_cursor as usize;
        object.get(value.range())
    })
}

/// The cursor of the first item.
pub fn first_cursor(list: &str) -> Option<u32> {
    list.starts_with('[').then_some(1)
}

/// The item at `cursor`; None at the end of the list.
///
/// This also works inside an object, where it finds the text up to the end of the current field.
pub fn next(list: &str, cursor: u32) -> Option<ItemSpan> {
    let bytes = list.as_bytes();
    let mut position = cursor as usize;
    while bytes.get(position) == Some(&b' ') {
        position += 1;
    }

    let start = position;
    let mut depth = 0_u32;
    while let Some(&byte) = bytes.get(position) {
        match byte {
            // Skip strings, because they may contain brackets and commas.
            b'"' => position = string_end(bytes, position),
            b'[' | b'{' => depth += 1,
            b']' | b'}' if depth > 0 => depth -= 1,
            // The list is empty, or the cursor was already past its last item.
            b']' | b'}' if position == start => return None,
            // We are outside any nested list or object, so this ends the item.
            b']' | b'}' | b',' if depth == 0 => {
                let end = position as u32;
                return Some(ItemSpan {
                    start: start as u32,
                    end,
                    next_cursor: if byte == b',' { end + 1 } else { end },
                });
            }
            _ => {}
        }
        position += 1;
    }
    None
}

/// Finds the closing quote of the string that starts at `position`.
pub(crate) fn string_end(bytes: &[u8], mut position: usize) -> usize {
    position += 1;
    while let Some(&byte) = bytes.get(position) {
        match byte {
            // Skip the escaped character, which may be a quote.
            b'\\' => position += 1,
            b'"' => return position,
            _ => {}
        }
        position += 1;
    }
    position
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(list: &str, expected: &[&str]) {
        assert_eq!(items(list).collect::<Vec<_>>(), expected);
        assert_eq!(count(list), Some(expected.len() as u32));
    }

    #[test]
    fn objects_are_split_into_their_values() {
        let object = r#"{"a": 1.10, "b\": ,": {"c": [1, 2]}, "d": "}"}"#;
        let values: Vec<_> = field_values(object).collect();
        assert_eq!(values, ["1.10", r#"{"c": [1, 2]}"#, r#""}""#]);
        assert_eq!(field_values("{}").count(), 0);
    }

    #[test]
    fn items_of_every_shape_are_split_correctly() {
        check("[]", &[]);
        check("[1]", &["1"]);
        check("[1, 2.5, null]", &["1", "2.5", "null"]);
        let shapes = [
            r#""a, ]\"b""#,
            r#"{"k": [1, 2], "l": "}"}"#,
            "[[], {}]",
            r#""\\""#,
        ];
        check(&format!("[{}]", shapes.join(", ")), &shapes);
        assert_eq!(count("7"), None);
        assert_eq!(count(r#""[1]""#), None);
    }
}
