//! Files with lines `NAME=value`, read as python-dotenv reads them.

use dagmar_types::collections::SortedMap;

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
pub type Values = SortedMap<String, Result<String, &'static str>>;

/// Reads all values; the last one of a name counts. `lookup_env` looks up environment variables.
pub fn parse(text: &str, lookup_env: &dyn Fn(&str) -> Option<String>) -> Values {
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    let mut values = Values::new();
    let mut rest = text.as_str();
    let mut budget = EXPANDED_BYTES_MAX;
    while !rest.is_empty() {
        let (line, next_lines) = first_line(rest);
        let is_comment = line.trim_start().starts_with('#');
        let key = match line.split_once('=') {
            Some((key, _)) if !is_comment => key,
            _ => {
                rest = next_lines;
                continue;
            }
        };

        // A quoted value can span lines, so it is read from `rest` and not from `line`.
        let after_equals = rest[key.len() + 1..].trim_start_matches([' ', '\t']);
        let (mut value, after_value) = parse_value(after_equals);
        let is_literal = after_equals.starts_with('\'');
        if !is_literal {
            // An earlier line of the file takes precedence over the environment.
            let lookup = |name: &str| match values.get(name) {
                Some(defined) => defined.clone().ok(),
                None => lookup_env(name),
            };
            value = value.and_then(|value| expand(&value, &lookup, &mut budget));
        }
        values.insert(variable_name(key).to_owned(), value);
        rest = after_value;
    }
    values
}

/// The name in the text before `=`, such as `export NAME`.
fn variable_name(key: &str) -> &str {
    let key = key.trim();
    let name = ["export ", "set "]
        .iter()
        .find_map(|word| key.strip_prefix(word));
    name.unwrap_or(key).trim()
}

/// The value at the start of `text`, without expansion, and the lines that follow it.
fn parse_value(text: &str) -> (Result<String, &'static str>, &str) {
    let (line, next_lines) = first_line(text);
    let Some(quote @ ('"' | '\'')) = text.chars().next() else {
        return (Ok(without_comment(line).to_owned()), next_lines);
    };
    match parse_quoted(&text[1..], quote) {
        Some((value, after_value)) => (Ok(value), after_value),
        None => (Err("has an unmatched quote"), next_lines),
    }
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

/// The value up to its closing quote, and the lines that follow. None if the quote is not closed,
/// or if more than a comment follows it on its line.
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

/// Replaces `${NAME}` and `${NAME:-default}`, and subtracts the inserted bytes from `budget`.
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
