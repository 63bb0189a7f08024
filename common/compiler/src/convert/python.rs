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
        let statement_start = line_start + leading_whitespace(line);
        let keyword = first_word(line);
        let rest_start = statement_start + keyword.len();
        let rest = &line[rest_start - line_start..];
        let rest = rest.split(';').next().unwrap_or_default();
        let module = first_word(rest);

        match keyword {
            "from" | "import" if is_inside(module, PLUGINS) => {
                let module = module.to_owned();
                vec![Unresolved::Plugin { module }]
            }
            "from" if LEGACY_PACKAGES.iter().any(|old| is_inside(module, old)) => {
                let module_start = rest_start + leading_whitespace(rest);
                self.convert_from(statement_start, module_start, module)
            }
            "from" => Vec::new(),
            "import" => self.convert_import(rest, rest_start),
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
            if let Err(reason) = self.convert_module(part.trim_end_matches(','), offset) {
                unresolved.push(reason);
            }
            offset += part.len();
        }
        unresolved
    }

    /// Converts one `MODULE` or `MODULE as NAME` of an `import`, and records the name it binds.
    fn convert_module(&mut self, part: &'a str, offset: usize) -> Result<(), Unresolved> {
        let module = first_word(part);
        let alias = part.split_whitespace().nth(2);
        let Some(old) = LEGACY_PACKAGES
            .into_iter()
            .find(|old| is_inside(module, old))
        else {
            return Ok(());
        };

        let new = match (&module[old.len()..], alias) {
            (submodule @ ("" | ".sdk"), Some(_)) => format!("dagmar{submodule}"),
            // The rest of the program refers to the module by its old name.
            ("", None) => format!("dagmar as {old}"),
            (".sdk", None) => format!("dagmar.sdk, dagmar as {old}"),
            _ => {
                let module = module.to_owned();
                return Err(Unresolved::PrivateModule { module });
            }
        };

        self.packages.push(alias.unwrap_or(old));
        let module_start = offset + leading_whitespace(part);
        self.edits.push(Edit {
            range: module_start..module_start + module.len(),
            replacement: new,
        });
        Ok(())
    }
}

/// Each `NAME` of a `PACKAGE.NAME` or `PACKAGE.sdk.NAME` in a line that `dagmar` does not have.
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
        let length = if rest.starts_with('#') {
            rest.find('\n').unwrap_or(rest.len())
        } else {
            string_length(rest)
        };
        at = start + length;
        found.push(start..at);
    }
    found
}

/// The length in bytes, with quotes, of the string literal at the start of `text`.
fn string_length(text: &str) -> usize {
    let is_triple_quoted = text.starts_with("\"\"\"") || text.starts_with("'''");
    let (quote, body) = text.split_at(if is_triple_quoted { 3 } else { 1 });

    let mut is_escaped = false;
    for (at, c) in body.char_indices() {
        if is_escaped {
            is_escaped = false;
        } else if c == '\\' {
            is_escaped = true;
        } else if body[at..].starts_with(quote) {
            return quote.len() + at + quote.len();
        } else if c == '\n' && !is_triple_quoted {
            // The string is unterminated, and ends with its line.
            return quote.len() + at + 1;
        }
    }
    text.len()
}

/// The names that an import statement takes from a module, as they are written there.
struct ImportedNames {
    /// The names that `dagmar` exports too.
    exported: Vec<String>,
    unknown: Vec<String>,
    /// The length of the statement after the module.
    length: usize,
}

impl ImportedNames {
    /// `rest` is the result of [`blank_non_code`] after the module.
    fn parse(rest: &str) -> ImportedNames {
        let after_keyword = rest
            .trim_start()
            .strip_prefix("import")
            .unwrap_or_default()
            .trim_start();
        let list_start = rest.len() - after_keyword.len();

        // Replace line continuations by as many spaces, so that offsets stay valid.
        let joined = after_keyword.replace("\\\n", "  ").replace("\\\r\n", "   ");
        let list = if joined.starts_with('(') {
            joined.split_inclusive(')').next().unwrap_or_default()
        } else {
            joined
                .split(['\n', ';'])
                .next()
                .unwrap_or_default()
                .trim_end()
        };

        let names = list
            .trim_matches(['(', ')'])
            .split(',')
            .map(|name| name.split_whitespace().collect::<Vec<_>>().join(" "))
            .filter(|name| !name.is_empty());
        let (exported, unknown) =
            names.partition(|name| name == "*" || is_exported(first_word(name)));
        ImportedNames {
            exported,
            unknown,
            length: list_start + list.len(),
        }
    }

    /// Imports from `dagmar` the names that it exports. The others stay in a separate statement.
    fn import_from_dagmar(
        &self,
        text: &str,
        statement_start: usize,
        module_start: usize,
        module: &str,
    ) -> Edit {
        let module_end = module_start + module.len();
        if self.unknown.is_empty() {
            return Edit {
                range: module_start..module_end,
                replacement: "dagmar".to_owned(),
            };
        }

        let line_start = text[..statement_start].rfind('\n').map_or(0, |at| at + 1);
        let indent = text[line_start..statement_start].trim_start_matches(BYTE_ORDER_MARK);
        let exported = self.exported.join(", ");
        let unknown = self.unknown.join(", ");
        let new = format!("dagmar import {exported}\n{indent}from {module} import {unknown}");
        Edit {
            range: module_start..module_end + self.length,
            replacement: new,
        }
    }
}

fn leading_whitespace(text: &str) -> usize {
    text.len() - text.trim_start().len()
}

fn first_word(text: &str) -> &str {
    text.split_whitespace().next().unwrap_or_default()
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
