//! Dot paths (`square.3.work`), and the form in which users write them (`square[3].work`).

/// Characters that have a meaning in a reference, and their escapes.
const ESCAPES: [(&str, &str); 3] = [(":", "%3A"), ("[", "%5B"), ("]", "%5D")];

/// Converts `square[3].work` to `square.3.work`, and `a%3Ab` to `a:b`; None if an index is not
/// a number.
pub fn parse_step_path(path: &str) -> Option<String> {
    let mut out = String::with_capacity(path.len());
    let mut rest = path;
    while let Some((before, after)) = rest.split_once('[') {
        let (index, rest_of_path) = after.split_once(']')?;
        let index: u32 = index.parse().ok()?;
        if before.is_empty() && out.is_empty() {
            return None;
        }
        out += before;
        out += &format!(".{index}");
        if !rest_of_path.is_empty() && !rest_of_path.starts_with('.') {
            return None;
        }
        rest = rest_of_path;
    }
    out += rest;
    let unescape = |out: String, (symbol, escape): &(&str, &str)| {
        out.replace(escape, symbol).replace(&escape.to_lowercase(), symbol)
    };
    Some(ESCAPES.iter().fold(out, unescape))
}

/// Formats a dot path as a reference: `square.3.work` as `square[3].work`.
pub fn format_step_path(path: &str) -> String {
    let escape_symbol =
        |path: String, (symbol, escape): &(&str, &str)| path.replace(symbol, escape);
    let path = ESCAPES.iter().fold(path.to_owned(), escape_symbol);
    let mut out = String::with_capacity(path.len());
    for (index, part) in path.split('.').enumerate() {
        match index {
            0 => out += part,
            // Odd positions hold frame keys.
            _ if index % 2 == 1 && part.bytes().all(|byte| byte.is_ascii_digit()) => {
                out += &format!("[{part}]");
            }
            _ => out += &format!(".{part}"),
        }
    }
    out
}
