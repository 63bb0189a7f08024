//! The copy of the repository with all mutants in it, each behind a switch.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use walkdir::{DirEntry, WalkDir};

use super::table::Mutant;

/// True in a process whose environment selects the mutant `NUMBER`.
const IS_ENABLED: &str = "{ static ON: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| \
    std::env::var_os(\"DAGMAR_MUTANT\").is_some_and(|mutant| mutant == \"NUMBER\")); *ON }";

/// The supervisor starts with an empty environment. In the copy it inherits the mutant.
const ENV_CLEAR: (&str, &str) = ("worker/environment/src/host/supervisor.rs", ".env_clear()");
const ENV_FORWARD: &str = ".env_clear().envs(std::env::var_os(\"DAGMAR_MUTANT\")\
    .map(|mutant| (\"DAGMAR_MUTANT\", mutant)))";

/// The edits of one file: mutant, wrong code, and the range of the right code.
type Edits<'a> = Vec<(usize, &'a str, std::ops::Range<usize>)>;

/// Brings the copy up to date. Unchanged files are not written, so that cargo builds only the rest.
pub fn instrument(root: &Path, copy: &Path, mutants: &[Mutant]) -> Result<(), String> {
    let mut edits: BTreeMap<&str, Edits> = BTreeMap::new();
    let mut errors = Vec::new();
    for mutant in mutants {
        for edit in &mutant.edits {
            let text = fs::read_to_string(root.join(&edit.file)).unwrap_or_default();
            match edit.locate(&text) {
                Ok(range) => {
                    edits
                        .entry(&edit.file)
                        .or_default()
                        .push((mutant.number, &edit.wrong, range))
                }
                Err(error) => errors.push(format!("{}: {error}", mutant.name)),
            }
        }
    }

    if !errors.is_empty() {
        return Err(errors.join("\n"));
    }
    copy_tree(root, copy, &edits).map_err(|error| format!("{}: {error}", copy.display()))
}

fn copy_tree(from: &Path, to: &Path, edits: &BTreeMap<&str, Edits>) -> std::io::Result<()> {
    let is_source = |entry: &DirEntry| {
        let name = entry.file_name().to_string_lossy();
        let is_output = || name == "target" || entry.path().join("CACHEDIR.TAG").exists();
        entry.depth() == 0 || !entry.file_type().is_dir() || !(name.starts_with('.') || is_output())
    };

    for entry in WalkDir::new(from).into_iter().filter_entry(is_source) {
        let entry = entry?;
        let path = entry
            .path()
            .strip_prefix(from)
            .unwrap_or(entry.path())
            .to_string_lossy();
        if entry.file_type().is_dir() {
            fs::create_dir_all(to.join(&*path))?;
        } else if entry.file_type().is_file() {
            let mut bytes = fs::read(entry.path())?;
            if let Some(edits) = edits.get(&*path) {
                bytes = insert_switches(&String::from_utf8_lossy(&bytes), edits).into_bytes();
            }
            if path == ENV_CLEAR.0 {
                bytes = String::from_utf8_lossy(&bytes)
                    .replace(ENV_CLEAR.1, ENV_FORWARD)
                    .into_bytes();
            }
            write_if_changed(&to.join(&*path), &bytes)?;
        }
    }

    // The file of a module that has since become a directory would no longer compile.
    for entry in WalkDir::new(to).into_iter().filter_entry(is_source) {
        let entry = entry?;
        let original = from.join(entry.path().strip_prefix(to).unwrap_or(entry.path()));
        if entry.file_type().is_file() && !original.exists() {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn write_if_changed(file: &Path, bytes: &[u8]) -> std::io::Result<()> {
    if fs::read(file).is_ok_and(|current| current == bytes) {
        Ok(())
    } else {
        fs::write(file, bytes)
    }
}

/// The text with `if IS_ENABLED { wrong } else { right }` at each range. Ranges may be nested.
fn insert_switches(text: &str, edits: &Edits) -> String {
    // If two insertions have one position, an end comes before a start, and the longer range
    // starts first and ends last.
    let mut insertions = Vec::new();
    for (number, wrong, range) in edits {
        let right = &text[range.clone()];
        let (open, close) = if right.ends_with([';', '}']) {
            ("", "")
        } else {
            ("(", ")")
        };

        let condition = IS_ENABLED.replace("NUMBER", &number.to_string());
        let prefix = format!("{open}if {condition} {{ {wrong} }} else {{ ");
        let length = range.len() as isize;
        insertions.push(((range.start, 1, -length, *number as isize), prefix));
        insertions.push((
            (range.end, 0, length, -(*number as isize)),
            format!(" }}{close}"),
        ));
    }

    insertions.sort();
    let mut out = String::with_capacity(text.len());
    let mut copied = 0;
    for ((at, ..), insertion) in insertions {
        out.push_str(&text[copied..at]);
        out.push_str(&insertion);
        copied = at;
    }
    out.push_str(&text[copied..]);
    out
}
