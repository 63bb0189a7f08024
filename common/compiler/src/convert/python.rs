//! Rewrites the imports of Python programs and steps to use `dagmar`.
//!
//! For example, `import magnus` becomes `import dagmar as magnus`. There is no Python parser here:
//! statements are found line by line in a copy whose strings and comments are blanked out, and the
//! edits are applied to the original at the same offsets.

use std::ops::Range;

use dagmar_common::graph::is_inside;

use super::edits::{Edit, apply};
use super::{Conversion, ConversionNote};

/// Embedded for its `__all__`, so that there is no second list of the SDK's names to maintain.
const SDK_INIT_SOURCE: &str = include_str!("../../../../sdk/python/src/dagmar/__init__.py");
const LEGACY_PACKAGES: [&str; 2] = ["magnus", "runnable"];
/// The package of runnable's plugins.
const PLUGINS: &str = "extensions";
const BYTE_ORDER_MARK: &str = "\u{feff}";

/// A use of the old packages that cannot be converted.
#[derive(Debug, thiserror::Error)]
enum Unresolved {
    #[error(
        "`{module}` has no equivalent in `dagmar` (ignore this if the module is not from runnable)"
    )]
    Plugin { module: String },
    #[error("`{module}` is not part of the public API and has no equivalent in `dagmar`")]
    PrivateModule { module: String },
    #[error("`dagmar` does not provide `{}`", .names.join("`, `"))]
    UnknownNames { names: Vec<String> },
}

/// Converts the imports of a Python file.
pub fn convert_python(text: &str) -> Conversion {
    let code = blank_non_code(text);
    let mut rewriter = ImportRewriter {
        text,
        code: &code,
        packages: Vec::new(),
        edits: Vec::new(),
    };

    let mut conversion = Conversion::default();
    let mut changed_lines = Vec::new();
    let mut line_start = 0;
    for (number, line) in (1..).zip(code.split_inclusive('\n')) {
        let edits_before = rewriter.edits.len();
        for unresolved in rewriter.convert_line(line, line_start) {
            conversion.unresolved.push(ConversionNote {
                lines: vec![number],
                text: unresolved.to_string(),
            });
        }
        if rewriter.edits.len() > edits_before {
            changed_lines.push(number);
        }
        line_start += line.len();
    }

    if !rewriter.edits.is_empty() {
        conversion.translated.push(ConversionNote {
            lines: changed_lines,
            text: "changed imports to `dagmar`".to_owned(),
        });
    }
    conversion.text = apply(text, rewriter.edits);
    conversion
}

struct ImportRewriter<'a> {
    text: &'a str,
    /// The result of [`blank_non_code`].
    code: &'a str,
    /// The names to which the old package is bound.
    packages: Vec<&'a str>,
    edits: Vec<Edit>,
}

impl<'a> ImportRewriter<'a> {
    fn convert_line(&mut self, line: &'a str, line_start: usize) -> Vec<Unresolved> {
        let start = line_start + line.len() - line.trim_start().len();
        let verb = first_word(line);
        let offset = start + verb.len();
        let rest = &line[offset - line_start..];
        let rest = rest.split(';').next().unwrap_or_default();
        let module = first_word(rest);

        match verb {
            "from" | "import" if is_inside(module, PLUGINS) => {
                let module = module.to_owned();
                vec![Unresolved::Plugin { module }]
            }
            "from" if LEGACY_PACKAGES.iter().any(|old| is_inside(module, old)) => {
                let module_start = offset + rest.len() - rest.trim_start().len();
                self.convert_from(start, module_start, module)
            }
            "from" => Vec::new(),
            "import" => self.convert_import(rest, offset),
            _ => unknown_attributes(line, &self.packages)
                .into_iter()
                .map(|name| Unresolved::UnknownNames {
                    names: vec![name.to_owned()],
                })
                .collect(),
        }
    }

    /// Converts the statement `from MODULE import NAMES` at `start`.
    fn convert_from(&mut self, start: usize, module_start: usize, module: &str) -> Vec<Unresolved> {
        let imported = ImportedNames::parse(&self.code[module_start + module.len()..]);
        if !imported.exported.is_empty() {
            let edit = imported.import_from_dagmar(self.text, start, module_start, module);
            self.edits.push(edit);
        }

        if imported.unknown.is_empty() {
            return Vec::new();
        }
        let names = imported
            .unknown
            .iter()
            .map(|name| first_word(name).to_owned())
            .collect();
        vec![Unresolved::UnknownNames { names }]
    }

    /// Converts the list of modules at `offset`, after the word `import`.
    fn convert_import(&mut self, modules: &'a str, mut offset: usize) -> Vec<Unresolved> {
        let mut unresolved = Vec::new();
        for part in modules.split_inclusive(',') {
            match import(part.trim_end_matches(','), offset, &mut self.packages) {
                Ok(edit) => self.edits.extend(edit),
                Err(reason) => unresolved.push(reason),
            }
            offset += part.len();
        }
        unresolved
    }
}

/// Converts one `MODULE` or `MODULE as NAME` of an `import`, and adds its name to `packages`.
fn import<'a>(
    part: &'a str,
    offset: usize,
    packages: &mut Vec<&'a str>,
) -> Result<Option<Edit>, Unresolved> {
    let module = first_word(part);
    let name = part.split_whitespace().nth(2);
    let Some(old) = LEGACY_PACKAGES
        .into_iter()
        .find(|old| is_inside(module, old))
    else {
        return Ok(None);
    };

    let new = match (&module[old.len()..], name) {
        (inner @ ("" | ".sdk"), Some(_)) => format!("dagmar{inner}"),
        // The rest of the program refers to the module by its old name.
        ("", None) => format!("dagmar as {old}"),
        (".sdk", None) => format!("dagmar.sdk, dagmar as {old}"),
        _ => {
            let module = module.to_owned();
            return Err(Unresolved::PrivateModule { module });
        }
    };

    packages.push(name.unwrap_or(old));
    let offset = offset + part.len() - part.trim_start().len();
    Ok(Some(Edit {
        range: offset..offset + module.len(),
        replacement: new,
    }))
}

/// Each `NAME` of a `PACKAGE.NAME` in a line that `dagmar` does not have.
fn unknown_attributes<'a>(line: &'a str, packages: &[&str]) -> Vec<&'a str> {
    let words = line.split(|c: char| !c.is_alphanumeric() && !"_.".contains(c));
    let dotted = words.filter_map(|word| word.split_once('.'));
    let legacy = dotted.filter(|(package, _)| packages.contains(package));
    let names = legacy.filter_map(|(_, rest)| rest.split('.').find(|name| *name != "sdk"));
    names
        .filter(|name| !name.starts_with("__") && !is_exported(name))
        .collect()
}

/// Blanks out strings, comments and a byte order mark, preserving all offsets.
fn blank_non_code(text: &str) -> String {
    let mut code = text
        .replace(BYTE_ORDER_MARK, &" ".repeat(BYTE_ORDER_MARK.len()))
        .into_bytes();
    for offset in strings_and_comments(text).into_iter().flatten() {
        if code[offset] != b'\n' {
            code[offset] = b' ';
        }
    }
    String::from_utf8_lossy(&code).into_owned()
}

fn strings_and_comments(text: &str) -> Vec<Range<usize>> {
    let mut found = Vec::new();
    let mut at = 0;
    while let Some(start) = text[at..].find(['#', '"', '\'']).map(|next| at + next) {
        let rest = &text[start..];
        if rest.starts_with('#') {
            at = start + rest.find('\n').unwrap_or(rest.len());
            found.push(start..at);
            continue;
        }

        let quote = &rest[..1];
        let triple = quote.repeat(3);
        let quote = if rest.starts_with(&triple) {
            &triple
        } else {
            quote
        };

        at = start + quote.len();
        while at < text.len() && !text[at..].starts_with(quote) {
            // An unterminated single-quoted string ends with its line.
            if quote.len() == 1 && text[at..].starts_with('\n') {
                break;
            }
            let length = if text[at..].starts_with('\\') { 2 } else { 1 };
            at += text[at..]
                .chars()
                .take(length)
                .map(char::len_utf8)
                .sum::<usize>();
        }
        at = (at + quote.len()).min(text.len());
        found.push(start..at);
    }
    found
}

/// The names that an import statement takes from a module, as they are written there.
struct ImportedNames {
    exported: Vec<String>,
    unknown: Vec<String>,
    /// The length of the statement after the module.
    length: usize,
}

impl ImportedNames {
    /// `rest` is the result of [`blank_non_code`] after the module.
    fn parse(rest: &str) -> ImportedNames {
        let names = rest
            .trim_start()
            .strip_prefix("import")
            .unwrap_or_default()
            .trim_start();

        // Replace line continuations by as many spaces, so that offsets stay valid.
        let before = rest.len() - names.len();
        let names = names.replace("\\\n", "  ").replace("\\\r\n", "   ");
        let end = if names.starts_with('(') {
            names.find(')').map_or(names.len(), |bracket| bracket + 1)
        } else {
            names
                .split(['\n', ';'])
                .next()
                .unwrap_or_default()
                .trim_end()
                .len()
        };

        let names = names[..end]
            .trim_matches(['(', ')'])
            .split(',')
            .map(|name| name.split_whitespace().collect::<Vec<_>>().join(" "))
            .filter(|name| !name.is_empty());
        let (exported, unknown) =
            names.partition(|name| name == "*" || is_exported(first_word(name)));
        ImportedNames {
            exported,
            unknown,
            length: before + end,
        }
    }

    /// Imports from `dagmar` the names that it exports. The others stay in a separate statement.
    fn import_from_dagmar(&self, text: &str, start: usize, offset: usize, module: &str) -> Edit {
        let end = offset + module.len();
        let new = "dagmar".to_owned();
        if self.unknown.is_empty() {
            return Edit {
                range: offset..end,
                replacement: new,
            };
        }

        let indent = &text[text[..start].rfind('\n').map_or(0, |line| line + 1)..start];
        let indent = indent.trim_start_matches(BYTE_ORDER_MARK);
        let exported = self.exported.join(", ");
        let unknown = self.unknown.join(", ");
        let new = format!("{new} import {exported}\n{indent}from {module} import {unknown}");
        Edit {
            range: offset..end + self.length,
            replacement: new,
        }
    }
}

fn first_word(name: &str) -> &str {
    name.split_whitespace().next().unwrap_or_default()
}

/// Whether the package exports this name: in its `__all__`, or as the module `names`.
fn is_exported(name: &str) -> bool {
    let all = SDK_INIT_SOURCE
        .split_once("__all__ = [")
        .map_or("", |(_, rest)| rest)
        .split(']')
        .next()
        .unwrap_or_default();
    name == "names"
        || all
            .split(',')
            .any(|entry| entry.trim().trim_matches('"') == name)
}
