//! Substitution of `$name` and `${name}`, as in Python's `string.Template`.

use std::borrow::Cow;
use std::collections::BTreeMap;

/// Replaces all names that have a value; `$$` stands for `$`, and everything else stays. None if
/// there is nothing to replace.
pub(super) fn substitute(text: &str, variables: &BTreeMap<String, String>) -> Option<String> {
    text.contains('$').then(|| {
        replace(text, |name| {
            variables
                .get(name)
                .map(|value| Cow::Borrowed(value.as_str()))
        })
    })
}

/// The first name that has no value.
pub(super) fn first_placeholder(text: &str) -> Option<String> {
    let mut first = None;
    replace(text, |name| {
        first.get_or_insert_with(|| name.to_owned());
        None
    });
    first
}

/// Gives each `$name` in a text its own name as a dummy value, so that a configuration can be read
/// without its environment.
pub(crate) fn placeholders(text: &str) -> BTreeMap<String, String> {
    let mut names = BTreeMap::new();
    replace(text, |name| {
        names.insert(name.to_owned(), name.to_owned());
        None
    });
    names
}

fn replace<'v>(text: &str, mut value_of: impl FnMut(&str) -> Option<Cow<'v, str>>) -> String {
    let mut filled = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(start) = rest.find('$') {
        filled.push_str(&rest[..start]);
        let after = &rest[start + 1..];
        if let Some(text) = after.strip_prefix('$') {
            filled.push('$');
            rest = text;
            continue;
        }

        let (name, length) = match after.strip_prefix('{') {
            Some(inner) => {
                let name = name_at(inner);
                let is_closed = inner[name.len()..].starts_with('}');
                if is_closed {
                    (name, name.len() + 2)
                } else {
                    ("", 0)
                }
            }
            None => (name_at(after), name_at(after).len()),
        };

        match Some(name)
            .filter(|name| !name.is_empty())
            .and_then(&mut value_of)
        {
            Some(value) => filled.push_str(&value),
            None => filled.push_str(&rest[start..start + 1 + length]),
        }
        rest = &after[length..];
    }
    filled + rest
}

/// The name at the start of a text; empty if there is none.
fn name_at(text: &str) -> &str {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        return "";
    }
    let end = text.find(|c| !is_name_char(c)).unwrap_or(text.len());
    &text[..end]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_with_a_value_are_replaced() {
        let variables = BTreeMap::from([("image".to_owned(), "a:1".to_owned())]);
        let check = |text: &str, expected: Option<&str>| {
            assert_eq!(substitute(text, &variables).as_deref(), expected, "{text}");
        };
        check("image", None);
        check("$image/${image}!", Some("a:1/a:1!"));
        check(
            "$images $1 ${image $$image $",
            Some("$images $1 ${image $image $"),
        );
        assert_eq!(first_placeholder("a $1 ${b}c $d").as_deref(), Some("b"));
        assert_eq!(first_placeholder("a $ 1"), None);
    }
}
