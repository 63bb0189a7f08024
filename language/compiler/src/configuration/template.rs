//! Substitution of `$name` and `${name}`, as in Python's `string.Template`.

use dagmar_types::collections::SortedMap;

/// Replaces each placeholder that has a value in `variables`, and each `$$` by `$`. Everything else
/// stays as it is written. None if the text contains no `$`.
pub(super) fn substitute(text: &str, variables: &SortedMap<String, String>) -> Option<String> {
    if !text.contains('$') {
        return None;
    }
    let mut filled = String::with_capacity(text.len());
    for piece in pieces(text) {
        filled.push_str(match piece {
            Piece::Literal(literal) => literal,
            Piece::Placeholder { name, written } => {
                variables.get(name).map_or(written, String::as_str)
            }
        });
    }
    Some(filled)
}

/// The name in the first `$name` or `${name}` of a text.
pub(super) fn first_placeholder(text: &str) -> Option<&str> {
    pieces(text).into_iter().find_map(|piece| match piece {
        Piece::Literal(_) => None,
        Piece::Placeholder { name, .. } => Some(name),
    })
}

enum Piece<'t> {
    Literal(&'t str),
    Placeholder {
        name: &'t str,
        /// The whole placeholder, with its `$` and any braces.
        written: &'t str,
    },
}

fn pieces(text: &str) -> Vec<Piece<'_>> {
    let mut found = Vec::new();
    let mut rest = text;
    while let Some(dollar) = rest.find('$') {
        found.push(Piece::Literal(&rest[..dollar]));
        let after_dollar = &rest[dollar + 1..];
        if let Some((name, after_placeholder)) = split_placeholder(after_dollar) {
            let written = &rest[dollar..rest.len() - after_placeholder.len()];
            found.push(Piece::Placeholder { name, written });
            rest = after_placeholder;
        } else {
            // Both `$$` and a lone `$` stand for one dollar sign.
            found.push(Piece::Literal("$"));
            rest = after_dollar.strip_prefix('$').unwrap_or(after_dollar);
        }
    }
    found.push(Piece::Literal(rest));
    found
}

/// Splits a text that starts with `name` or `{name}` into the name and the remaining text.
fn split_placeholder(after_dollar: &str) -> Option<(&str, &str)> {
    let Some(after_brace) = after_dollar.strip_prefix('{') else {
        return split_name(after_dollar);
    };
    let (name, rest) = split_name(after_brace)?;
    Some((name, rest.strip_prefix('}')?))
}

fn split_name(text: &str) -> Option<(&str, &str)> {
    if !text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') {
        return None;
    }
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    Some(text.split_at(end.unwrap_or(text.len())))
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
