//! Rewrites the imports of Python programs and steps to use `dagmar`.

use std::ops::Range;

use super::edits::{Edit, apply};
use super::{Conversion, Note};

const INTERFACE: &str = include_str!("../../../../sdk/python/src/dagmar/__init__.py");
const LEGACY_PACKAGES: [&str; 2] = ["magnus", "runnable"];
/// The package of runnable's plugins.
const PLUGINS: &str = "extensions";
const BYTE_ORDER_MARK: &str = "\u{feff}";

/// Converts the imports of a Python file.
pub fn program(text: &str) -> Conversion {
    let mut conversion = Conversion::default();
    let (mut edits, mut at, mut lines) = (Vec::new(), 0, Vec::new());
    let code = code(text);
    // The names to which the old package is bound.
    let mut packages = Vec::new();
    for (number, line) in (1..).zip(code.split_inclusive('\n')) {
        let start = at + line.len() - line.trim_start().len();
        at += line.len();
        let edits_before = edits.len();
        let mut leave = |text| conversion.left.push(Note { lines: vec![number], text });
        let verb = first_word(line);
        let mut place = start + verb.len();
        let rest = code[place..at].split(';').next().unwrap_or_default();
        let module = first_word(rest);
        match verb {
            "from" | "import" if is_in(module, PLUGINS) => {
                leave(format!("if `{module}` is a part of runnable: `dagmar` has no such module"));
            }
            "from" if LEGACY_PACKAGES.iter().any(|old| is_in(module, old)) => {
                place += rest.len() - rest.trim_start().len();
                let names = Names::after(&code[place + module.len()..]);
                if !names.unknown.is_empty() {
                    let unknown: Vec<_> = names.unknown.iter().map(|it| first_word(it)).collect();
                    leave(format!("`dagmar` has no `{}`", unknown.join("`, `")));
                }
                if !names.offered.is_empty() {
                    edits.push(names.import_from_dagmar(text, start, place, module));
                }
            }
            "from" => {}
            "import" => {
                for part in rest.split_inclusive(',') {
                    match import(part.trim_end_matches(','), place, &mut packages) {
                        Ok(edit) => edits.extend(edit),
                        Err(text) => leave(text),
                    }
                    place += part.len();
                }
            }
            _ => {
                for name in unknown_attributes(line, &packages) {
                    leave(format!("`dagmar` has no `{name}`"));
                }
            }
        }
        if edits.len() > edits_before {
            lines.push(number);
        }
    }
    if !edits.is_empty() {
        let text = "the API comes from `dagmar`".to_owned();
        conversion.translated.push(Note { lines, text });
    }
    conversion.text = apply(text, edits);
    conversion
}

/// Converts one `MODULE` or `MODULE as NAME` of an `import`, and adds its name to `packages`.
fn import<'a>(
    part: &'a str,
    place: usize,
    packages: &mut Vec<&'a str>,
) -> Result<Option<Edit>, String> {
    let (module, name) = (first_word(part), part.split_whitespace().nth(2));
    let Some(old) = LEGACY_PACKAGES.into_iter().find(|old| is_in(module, old)) else {
        return Ok(None);
    };
    let new = match (&module[old.len()..], name) {
        (inner @ ("" | ".sdk"), Some(_)) => format!("dagmar{inner}"),
        // The rest of the program refers to the module by its old name.
        ("", None) => format!("dagmar as {old}"),
        (".sdk", None) => format!("dagmar.sdk, dagmar as {old}"),
        _ => {
            return Err(format!(
                "`{module}` is no part of the API, and `dagmar` has no such module"
            ));
        }
    };
    packages.push(name.unwrap_or(old));
    let place = place + part.len() - part.trim_start().len();
    Ok(Some(Edit { range: place..place + module.len(), new }))
}

/// Each `NAME` of a `PACKAGE.NAME` in a line that `dagmar` does not have.
fn unknown_attributes<'a>(line: &'a str, packages: &[&str]) -> Vec<&'a str> {
    let words = line.split(|one: char| !one.is_alphanumeric() && !"_.".contains(one));
    let dotted = words.filter_map(|word| word.split_once('.'));
    let ours = dotted.filter(|(package, _)| packages.contains(package));
    let names = ours.filter_map(|(_, rest)| rest.split('.').find(|name| *name != "sdk"));
    names.filter(|name| !name.starts_with("__") && !is_exported(name)).collect()
}

/// Blanks out strings, comments and a byte order mark, preserving all offsets.
fn code(text: &str) -> String {
    let mut code = text.replace(BYTE_ORDER_MARK, &" ".repeat(BYTE_ORDER_MARK.len())).into_bytes();
    for place in strings_and_comments(text).into_iter().flatten() {
        if code[place] != b'\n' {
            code[place] = b' ';
        }
    }
    String::from_utf8_lossy(&code).into_owned()
}

fn strings_and_comments(text: &str) -> Vec<Range<usize>> {
    let (mut found, mut at) = (Vec::new(), 0);
    while let Some(begin) = text[at..].find(['#', '"', '\'']).map(|next| at + next) {
        let rest = &text[begin..];
        if rest.starts_with('#') {
            at = begin + rest.find('\n').unwrap_or(rest.len());
            found.push(begin..at);
            continue;
        }
        let quote = &rest[..1];
        let triple = quote.repeat(3);
        let quote = if rest.starts_with(&triple) { &triple } else { quote };
        at = begin + quote.len();
        while at < text.len() && !text[at..].starts_with(quote) {
            // An unterminated single-quoted string ends with its line.
            if quote.len() == 1 && text[at..].starts_with('\n') {
                break;
            }
            let length = if text[at..].starts_with('\\') { 2 } else { 1 };
            at += text[at..].chars().take(length).map(char::len_utf8).sum::<usize>();
        }
        at = (at + quote.len()).min(text.len());
        found.push(begin..at);
    }
    found
}

fn is_in(module: &str, package: &str) -> bool {
    module.strip_prefix(package).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// The names that an import statement takes from a module, as they are written there.
struct Names {
    offered: Vec<String>,
    unknown: Vec<String>,
    /// The length of the statement after the module.
    length: usize,
}

impl Names {
    /// `rest` is the [`code`] after the module.
    fn after(rest: &str) -> Names {
        let names = rest.trim_start().strip_prefix("import").unwrap_or_default().trim_start();
        // Joining continuation lines preserves their length.
        let before = rest.len() - names.len();
        let names = names.replace("\\\n", "  ").replace("\\\r\n", "   ");
        let end = if names.starts_with('(') {
            names.find(')').map_or(names.len(), |bracket| bracket + 1)
        } else {
            names.split(['\n', ';']).next().unwrap_or_default().trim_end().len()
        };
        let names = names[..end].trim_matches(['(', ')']).split(',');
        let names = names.map(|name| name.split_whitespace().collect::<Vec<_>>().join(" "));
        let names = names.filter(|name| !name.is_empty());
        let (offered, unknown) =
            names.partition(|name| name == "*" || is_exported(first_word(name)));
        Names { offered, unknown, length: before + end }
    }

    /// Imports from `dagmar` the names that it exports. The others stay in a separate statement.
    fn import_from_dagmar(&self, text: &str, start: usize, place: usize, module: &str) -> Edit {
        let (end, new) = (place + module.len(), "dagmar".to_owned());
        if self.unknown.is_empty() {
            return Edit { range: place..end, new };
        }
        let indent = &text[text[..start].rfind('\n').map_or(0, |line| line + 1)..start];
        let indent = indent.trim_start_matches(BYTE_ORDER_MARK);
        let (offered, unknown) = (self.offered.join(", "), self.unknown.join(", "));
        let new = format!("{new} import {offered}\n{indent}from {module} import {unknown}");
        Edit { range: place..end + self.length, new }
    }
}

fn first_word(name: &str) -> &str {
    name.split_whitespace().next().unwrap_or_default()
}

/// Whether the package exports this name: in its `__all__`, or as the module `names`.
fn is_exported(name: &str) -> bool {
    let all = INTERFACE.split_once("__all__ = [").map_or("", |(_, rest)| rest);
    let all = all.split(']').next().unwrap_or_default();
    name == "names" || all.split(',').any(|one| one.trim().trim_matches('"') == name)
}
