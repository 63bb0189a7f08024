//! Substitution of `$name` and `${name}`, as in Python's `string.Template`.

use std::sync::LazyLock;

use dagmar_types::collections::SortedMap;
use regex::{Captures, Regex};

/// `$$`, `$name` or `${name}`.
static PLACEHOLDER: LazyLock<Regex> = LazyLock::new(|| {
    let name = "([A-Za-z_][A-Za-z0-9_]*)";
    Regex::new(&format!(r"\$(?:\$|{name}|\{{{name}\}})")).expect("the pattern is valid")
});

/// Replaces each placeholder that has a value in `variables`, and each `$$` by `$`. Everything else
/// stays as it is written. None if the text contains no `$`.
pub(super) fn substitute(text: &str, variables: &SortedMap<String, String>) -> Option<String> {
    if !text.contains('$') {
        return None;
    }
    let filled = PLACEHOLDER.replace_all(text, |found: &Captures<'_>| match name_in(found) {
        Some(name) => variables
            .get(name)
            .map_or(&found[0], String::as_str)
            .to_owned(),
        None => "$".to_owned(),
    });
    Some(filled.into_owned())
}

/// The name in the first `$name` or `${name}` of a text.
pub(super) fn first_placeholder(text: &str) -> Option<&str> {
    PLACEHOLDER
        .captures_iter(text)
        .find_map(|found| name_in(&found))
}

/// None for `$$`.
fn name_in<'t>(found: &Captures<'t>) -> Option<&'t str> {
    Some(found.get(1).or(found.get(2))?.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_with_a_value_are_replaced() {
        let variables = SortedMap::from([("image".to_owned(), "a:1".to_owned())]);
        let check = |text: &str, expected: Option<&str>| {
            assert_eq!(substitute(text, &variables).as_deref(), expected, "{text}");
        };
        check("image", None);
        check("$image/${image}!", Some("a:1/a:1!"));
        check(
            "$images $1 ${image $$image $",
            Some("$images $1 ${image $image $"),
        );
        assert_eq!(first_placeholder("a $1 ${b}c $d"), Some("b"));
        assert_eq!(first_placeholder("a $ 1"), None);
    }
}
