//! The source of a Python function or a notebook, which is part of its step's definition. What that
//! source imports or reads is not.

use std::ops::Range;
use std::path::{Path, PathBuf};

use dagmar_common::data::FileContent;
use dagmar_common::graph::{Function, PythonFunction, Task, TaskCommand};
use dagmar_storage::BlobSource;
use dagmar_storage::code_snapshot::{TEXT_BYTES_MAX, decode_text};
use dagmar_storage::tree::{ContentReader, Tree};

use super::written_files::{without_dots, working_directory};

/// The name of a task's function or notebook, if it has one in a file.
pub(super) fn name(task: &Task) -> Option<&str> {
    match &task.function {
        Function::Process(TaskCommand::Python(function)) => {
            Some(function.path.as_str()).filter(|path| PythonFunction::is_path(path))
        }
        Function::Process(TaskCommand::Notebook(notebook)) => Some(&notebook.path),
        _ => None,
    }
}

/// Whether the source of a task differs between two snapshots of its project.
pub(super) fn has_changed(task: &Task, snapshots: [&Tree; 2], blobs: &dyn BlobSource) -> bool {
    let Some(name) = name(task) else { return false };
    let directory = working_directory(task);
    if matches!(task.function, Function::Process(TaskCommand::Notebook(_))) {
        let path = without_dots(&directory.join(name));
        let [old, new] = snapshots.map(|it| it.resolve_file(&path).map(|file| file.hash));
        return old != new;
    }
    let (module, function) = name.split_once(':').or(name.rsplit_once('.')).unwrap_or_default();
    let top_level = function.split('.').next().unwrap_or(function);
    let read = |file: &FileContent| {
        let bytes = (file.size <= TEXT_BYTES_MAX).then(|| ContentReader::new(blobs).read(file));
        definition(&decode_text(bytes?.ok()?)?, top_level)
    };
    module_files(snapshots[0], &directory, module).iter().any(|path| {
        match snapshots.map(|snapshot| snapshot.resolve_file(path)) {
            [Some(old), Some(new)] => {
                old.hash != new.hash && read(old).is_none_or(|old| Some(old) != read(new))
            }
            _ => true,
        }
    })
}

/// The file of a module in the step's directory. If there is none, `sys.path` decides, so every
/// file with that name counts.
fn module_files(snapshot: &Tree, directory: &Path, module: &str) -> Vec<PathBuf> {
    let stem = module.replace('.', "/");
    let names = [format!("{stem}/__init__.py"), format!("{stem}.py")];
    let mut nearest = names.iter().map(|name| directory.join(name));
    if let Some(path) = nearest.find(|path| snapshot.resolve_file(path).is_some()) {
        return vec![path];
    }
    let paths = snapshot.files().map(|(path, _)| path);
    paths.filter(|path| names.iter().any(|name| path.ends_with(name))).map(Into::into).collect()
}

/// The text of a top-level function or class, with its decorators. None unless exactly one
/// statement defines the name.
fn definition(source: &str, name: &str) -> Option<String> {
    let lines: Vec<&str> = logical_lines(source)?.into_iter().map(|line| &source[line]).collect();
    let is_indented = |line: &str| line.starts_with([' ', '\t']);
    let starts_with_name = |text: &str| {
        let rest = text.strip_prefix(name);
        rest.is_some_and(|rest| !rest.starts_with(|c: char| c.is_alphanumeric() || c == '_'))
    };
    let defines = |line: &str| {
        let mut words = line.split_whitespace().skip_while(|word| *word == "async");
        matches!(words.next(), Some("def" | "class")) && words.next().is_some_and(starts_with_name)
    };
    let assigns = |line: &str| {
        line.strip_prefix(name).is_some_and(|rest| rest.trim_start().starts_with(['=', ':', ',']))
    };
    let mut bindings = (0..lines.len())
        .filter(|at| !is_indented(lines[*at]) && (defines(lines[*at]) || assigns(lines[*at])));
    let at = bindings.next().filter(|at| defines(lines[*at]) && bindings.next().is_none())?;
    let decorators = lines[..at].iter().rev().take_while(|line| line.starts_with('@')).count();
    let body = lines[at + 1..].iter().take_while(|line| is_indented(line)).count();
    Some(lines[at - decorators..=at + body].join("\n"))
}

/// Splits Python source into statements that may span lines, without blank lines and lines of
/// comments. None if a string or a bracket is not closed.
fn logical_lines(source: &str) -> Option<Vec<Range<usize>>> {
    let bytes = source.as_bytes();
    let (mut lines, mut start, mut at, mut depth) = (Vec::new(), 0, 0, 0_usize);
    while at <= bytes.len() {
        match bytes.get(at) {
            Some(b'#') => at += bytes[at..].iter().take_while(|byte| **byte != b'\n').count() - 1,
            Some(b'\\') => at += if bytes.get(at + 1) == Some(&b'\r') { 2 } else { 1 },
            Some(b'(' | b'[' | b'{') => depth += 1,
            Some(b')' | b']' | b'}') => depth = depth.checked_sub(1)?,
            Some(b'"' | b'\'') => at += string_length(&bytes[at..])? - 1,
            Some(b'\n') | None if depth == 0 => {
                let text = source[start..at].trim_start();
                if !text.is_empty() && !text.starts_with('#') {
                    lines.push(start..at);
                }
                start = at + 1;
            }
            _ => {}
        }
        at += 1;
    }
    (start > bytes.len()).then_some(lines)
}

/// The length of the string literal at the start of `bytes`, with its quotes.
fn string_length(bytes: &[u8]) -> Option<usize> {
    let quote = if bytes.starts_with(&[bytes[0]; 3]) { &bytes[..3] } else { &bytes[..1] };
    let mut at = quote.len();
    while !bytes.get(at..)?.starts_with(quote) {
        at += match bytes.get(at)? {
            b'\\' => 2,
            b'\n' if quote.len() == 1 => return None,
            _ => 1,
        };
    }
    Some(at + quote.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIT: &str = r#"@timed(
unit="s")
async def fit(rows,
rate):
    query = """
def other(): it's \""" text
"""
    return query + '#(' # it's done"#;

    #[test]
    fn a_definition_has_its_decorators_and_its_whole_body() {
        let source =
            format!("import os\n\ndef fitter(): pass\n\n{FIT}\n\n# Next\ndef other():\n  fit()");
        assert_eq!(definition(&source, "fit").as_deref(), Some(FIT));
        assert_eq!(definition(&source, "other").as_deref(), Some("def other():\n  fit()"));
        let commented = "class Model:\n  a = 1\n# why\n  b = 2\n";
        assert_eq!(definition(commented, "Model").unwrap(), "class Model:\n  a = 1\n  b = 2");
    }

    #[test]
    fn a_definition_that_is_not_certain_is_not_isolated() {
        for source in [
            "from models import fit",
            "def fit(): pass\nfit = timed(fit)",
            "def fit(): pass\ndef fit(): return 1",
            "if fast:\n  def fit(): pass",
            "def fit(): return 'open",
            "def fit(: pass",
        ] {
            assert_eq!(definition(source, "fit"), None, "{source}");
        }
    }
}
