//! Splitting a JSON list into the texts of its items, by brackets and strings, without parsing.
//!
//! A map takes its items one at a time from a list that may be very large. It needs to keep only a
//! *cursor*, the byte offset after the opening bracket or a comma: in `[1, [2, 3]]` the cursors are
//! 1 and 3. The text must be valid JSON, with no whitespace other than spaces after separators.

/// Counts the items; None if the text is not a list.
pub fn count(list: &str) -> Option<u32> {
    first_cursor(list).map(|_| cursors(list).count() as u32)
}

/// The texts of the items; none if the text is not a list.
pub fn items(list: &str) -> impl Iterator<Item = &str> {
    spans(list).map(|item| &list[item.range])
}

/// The cursor of each item.
pub fn cursors(list: &str) -> impl Iterator<Item = u32> {
    spans(list).map(|item| item.cursor)
}

struct ItemSpan {
    cursor: u32,
    range: std::ops::Range<usize>,
}

fn spans(list: &str) -> impl Iterator<Item = ItemSpan> {
    let mut cursor = first_cursor(list);
    std::iter::from_fn(move || {
        let current = cursor?;
        let (start, end, next_cursor) = next(list, current)?;
        cursor = Some(next_cursor);
        Some(ItemSpan {
            cursor: current,
            range: start as usize..end as usize,
        })
    })
}

/// The texts of the values of a JSON object, in order.
pub fn field_values(object: &str) -> impl Iterator<Item = &str> {
    let mut cursor = 1;
    std::iter::from_fn(move || {
        let key = cursor + object.get(cursor..)?.find('"')?;
        let after_colon = string_end(object.as_bytes(), key) + 2;
        let (start, end, next_cursor) = next(object, after_colon as u32)?;
        cursor = next_cursor as usize;
        object.get(start as usize..end as usize)
    })
}

/// The cursor of the first item.
pub fn first_cursor(list: &str) -> Option<u32> {
    list.starts_with('[').then_some(1)
}

/// Start and end of the item at `cursor`, and the next cursor; None at the end of the list.
pub fn next(list: &str, cursor: u32) -> Option<(u32, u32, u32)> {
    let bytes = list.as_bytes();
    let mut position = cursor as usize;
    while bytes.get(position) == Some(&b' ') {
        position += 1;
    }

    let start = position;
    let mut depth = 0_u32;
    while let Some(&byte) = bytes.get(position) {
        match byte {
            b'"' => position = string_end(bytes, position),
            b'[' | b'{' => depth += 1,
            b']' | b'}' if depth > 0 => depth -= 1,
            // After the last item the cursor stays on the closing bracket, so the next call ends
            // here.
            b']' | b'}' if position == start => return None,
            b']' | b'}' => return Some((start as u32, position as u32, position as u32)),
            b',' if depth == 0 => {
                return Some((start as u32, position as u32, position as u32 + 1));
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
