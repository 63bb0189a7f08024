//! Splitting a JSON list into the texts of its items, by brackets and strings, without parsing.

/// Counts the items; None if the text is not a list.
pub(crate) fn count(list: &str) -> Option<u32> {
    let mut cursor = first_cursor(list)?;
    let mut items = 0;
    while let Some((_, _, next_cursor)) = next(list, cursor) {
        items += 1;
        cursor = next_cursor;
    }
    Some(items)
}

/// The cursor of the first item.
pub(crate) fn first_cursor(list: &str) -> Option<u32> {
    list.starts_with('[').then_some(1)
}

/// Start and end of the item at `cursor`, and the next cursor; None at the end of the list.
pub(crate) fn next(list: &str, cursor: u32) -> Option<(u32, u32, u32)> {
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
            b']' if position == start => return None,
            b']' => return Some((start as u32, position as u32, position as u32)),
            b',' if depth == 0 => {
                return Some((start as u32, position as u32, position as u32 + 1));
            }
            _ => {}
        }
        position += 1;
    }
    None
}

/// Start and end of the item with this number.
pub(crate) fn nth(list: &str, number: u32) -> Option<(u32, u32)> {
    let mut cursor = first_cursor(list)?;
    for _ in 0..number {
        cursor = next(list, cursor)?.2;
    }
    next(list, cursor).map(|(start, end, _)| (start, end))
}

/// Finds the closing quote of the string that starts at `position`.
fn string_end(bytes: &[u8], mut position: usize) -> usize {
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
        let mut cursor = first_cursor(list).expect("a list");
        let mut items = Vec::new();
        while let Some((start, end, next_cursor)) = next(list, cursor) {
            items.push(&list[start as usize..end as usize]);
            cursor = next_cursor;
        }
        assert_eq!(items, expected);
        assert_eq!(count(list), Some(expected.len() as u32));
        let last = expected.len() as u32;
        let nth =
            |number| nth(list, number).map(|(start, end)| &list[start as usize..end as usize]);
        assert_eq!((0..=last).map_while(nth).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn items_of_every_shape_are_split_correctly() {
        check("[]", &[]);
        check("[1]", &["1"]);
        check("[1, 2.5, null]", &["1", "2.5", "null"]);
        let shapes = [r#""a, ]\"b""#, r#"{"k": [1, 2], "l": "}"}"#, "[[], {}]", r#""\\""#];
        check(&format!("[{}]", shapes.join(", ")), &shapes);
        assert_eq!(count("7"), None);
        assert_eq!(count(r#""[1]""#), None);
    }
}
