//! The copy of the repository with all mutants in it, each behind a switch.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use walkdir::{DirEntry, WalkDir};

use super::table::Mutant;

/// True in a process whose environment selects the mutant `NUMBER`.
const LIVES: &str = "{ static LIVES: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| \
    std::env::var_os(\"DAGMAR_MUTANT\").is_some_and(|living| living == \"NUMBER\")); *LIVES }";

/// The supervisor starts with an empty environment. In the copy it learns of the mutant, too.
const CLEARED: (&str, &str) = ("worker/src/supervisor.rs", ".env_clear()");
const HANDED_ON: &str = ".env_clear().envs(std::env::var_os(\"DAGMAR_MUTANT\")\
    .map(|living| (\"DAGMAR_MUTANT\", living)))";

/// The edits of one file: mutant, wrong code, and the place of the right code.
type Edits<'a> = Vec<(usize, &'a str, std::ops::Range<usize>)>;

/// Brings the copy up to date. Unchanged files are not written, so that cargo builds only the rest.
pub fn weave(root: &Path, copy: &Path, mutants: &[Mutant]) -> Result<(), String> {
    let mut edits: BTreeMap<&str, Edits> = BTreeMap::new();
    let mut faults = Vec::new();
    for mutant in mutants {
        for edit in &mutant.edits {
            let text = fs::read_to_string(root.join(&edit.file)).unwrap_or_default();
            match edit.place(&text) {
                Ok(place) => {
                    edits.entry(&edit.file).or_default().push((mutant.number, &edit.wrong, place))
                }
                Err(why) => faults.push(format!("{}: {why}", mutant.name)),
            }
        }
    }
    if !faults.is_empty() {
        return Err(faults.join("\n"));
    }
    copy_tree(root, copy, &edits).map_err(|why| format!("{}: {why}", copy.display()))
}

fn copy_tree(from: &Path, to: &Path, edits: &BTreeMap<&str, Edits>) -> std::io::Result<()> {
    let is_source = |entry: &DirEntry| {
        let name = entry.file_name().to_string_lossy();
        let is_output = || name == "target" || entry.path().join("CACHEDIR.TAG").exists();
        entry.depth() == 0 || !entry.file_type().is_dir() || !(name.starts_with('.') || is_output())
    };
    for entry in WalkDir::new(from).into_iter().filter_entry(is_source) {
        let entry = entry?;
        let path = entry.path().strip_prefix(from).unwrap_or(entry.path()).to_string_lossy();
        if entry.file_type().is_dir() {
            fs::create_dir_all(to.join(&*path))?;
        } else if entry.file_type().is_file() {
            let mut bytes = fs::read(entry.path())?;
            if let Some(edits) = edits.get(&*path) {
                bytes = woven(&String::from_utf8_lossy(&bytes), edits).into_bytes();
            }
            if path == CLEARED.0 {
                bytes = String::from_utf8_lossy(&bytes).replace(CLEARED.1, HANDED_ON).into_bytes();
            }
            write(&to.join(&*path), &bytes)?;
        }
    }
    Ok(())
}

fn write(file: &Path, bytes: &[u8]) -> std::io::Result<()> {
    if fs::read(file).is_ok_and(|before| before == bytes) { Ok(()) } else { fs::write(file, bytes) }
}

/// The text with a choice at each place: `if LIVES { wrong } else { right }`. Places may lie within
/// one another.
fn woven(text: &str, edits: &Edits) -> String {
    // If two insertions have one position, an end comes before a beginning, and the longer place
    // begins first and ends last.
    let mut inserted = Vec::new();
    for (number, wrong, place) in edits {
        let right = &text[place.clone()];
        let (open, close) = if right.ends_with([';', '}']) { ("", "") } else { ("(", ")") };
        let lives = LIVES.replace("NUMBER", &number.to_string());
        let begins = format!("{open}if {lives} {{ {wrong} }} else {{ ");
        let length = place.len() as isize;
        inserted.push(((place.start, 1, -length, *number as isize), begins));
        inserted.push(((place.end, 0, length, -(*number as isize)), format!(" }}{close}")));
    }
    inserted.sort();
    let (mut out, mut copied) = (String::with_capacity(text.len()), 0);
    for ((at, ..), insertion) in inserted {
        out.push_str(&text[copied..at]);
        out.push_str(&insertion);
        copied = at;
    }
    out.push_str(&text[copied..]);
    out
}
