//! Files with lines `NAME=value`, read as python-dotenv reads them.

use std::collections::BTreeMap;

/// The escape sequences that are recognised between double quotes.
const ESCAPES: [(char, char); 7] = [
    ('a', '\x07'),
    ('b', '\x08'),
    ('f', '\x0c'),
    ('n', '\n'),
    ('r', '\r'),
    ('t', '\t'),
    ('v', '\x0b'),
];

/// The size limit for all `${…}` expansions of a file: each line can double the previous one.
const EXPANDED_BYTES_MAX: usize = 1 << 20;

/// Each value or its error, by name. An error never reveals any part of the value.
pub type Values = BTreeMap<String, Result<String, &'static str>>;

/// Reads all values; the last one of a name counts. `lookup_env` looks up environment variables.
pub fn parse(text: &str, lookup_env: &dyn Fn(&str) -> Option<String>) -> Values {
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    let mut values = Values::new();
    let mut rest = text.as_str();
    let mut budget = EXPANDED_BYTES_MAX;
    while !rest.is_empty() {
        let (line, next) = first_line(rest);
        if line.trim_start().starts_with('#') {
            rest = next;
            continue;
        }
        let Some((name, plain)) = line.split_once('=') else {
            rest = next;
            continue;
        };

        let raw = rest[name.len() + 1..].trim_start_matches([' ', '\t']);
        let quote = raw
            .chars()
            .next()
            .filter(|first| ['"', '\''].contains(first));
        let (value, remainder) = match quote {
            None => (Ok(without_comment(plain).to_owned()), next),
            Some(quote) => match parse_quoted(&raw[1..], quote) {
                Some((value, remainder)) => (Ok(value), remainder),
                None => (Err("has an unmatched quote"), next),
            },
        };

        let lookup = |name: &str| {
            values
                .get(name)
                .map_or_else(|| lookup_env(name), |defined| defined.clone().ok())
        };

        let value = match quote {
            Some('\'') => value,
            _ => value.and_then(|value| expand(&value, &lookup, &mut budget)),
        };
        let name = name.trim();
        let bare = ["export ", "set "]
            .iter()
            .find_map(|word| name.strip_prefix(word));
        values.insert(bare.unwrap_or(name).trim().to_owned(), value);
        rest = remainder;
    }
    values
}

fn first_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

fn without_comment(value: &str) -> &str {
    let comment = [" #", "\t#"]
        .iter()
        .filter_map(|mark| value.trim_start().find(mark))
        .min();
    comment.map_or(value, |at| &value.trim_start()[..at]).trim()
}

/// The value up to its closing quote, and the lines that follow.
fn parse_quoted(text: &str, quote: char) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut chars = text.chars();
    loop {
        match chars.next()? {
            '\\' => {
                let next = chars.next()?;
                match ESCAPES
                    .iter()
                    .find(|(letter, _)| quote == '"' && *letter == next)
                {
                    Some((_, escaped)) => value.push(*escaped),
                    None if ['\\', '\'', quote].contains(&next) => value.push(next),
                    None => value.extend(['\\', next]),
                }
            }
            character if character == quote => break,
            character => value.push(character),
        }
    }
    let (end, rest) = first_line(chars.as_str());
    matches!(end.trim_start().chars().next(), None | Some('#')).then_some((value, rest))
}

/// Replaces `${NAME}` and `${NAME:-default}`.
fn expand(
    text: &str,
    lookup: &dyn Fn(&str) -> Option<String>,
    budget: &mut usize,
) -> Result<String, &'static str> {
    let mut value = String::new();
    let mut rest = text;
    while let Some((prefix, inside)) = rest.split_once("${")
        && let Some((inside, remainder)) = inside.split_once('}')
    {
        if *budget == 0 {
            return Err("exceeds the size limit for `${…}` expansions");
        }
        let replacement = match inside.split_once(":-") {
            Some((name, default)) => lookup(name).or_else(|| Some(default.to_owned())),
            None => lookup(inside),
        };
        let replacement = replacement.ok_or(
            "refers to an unset `${…}` variable; use single quotes to keep the text literal",
        )?;
        *budget = budget.saturating_sub(replacement.len());
        value.extend([prefix, &replacement]);
        rest = remainder;
    }
    Ok(value + rest)
}
