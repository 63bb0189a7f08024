//! The tables of mutants, and the search for the code that each row replaces.

use std::fs;
use std::ops::Range;
use std::path::Path;

use serde::Deserialize;

/// A wrong variant of the code, and the test that must kill it.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mutant {
    pub name: String,
    /// The number of its switch: its index among all mutants.
    #[serde(skip)]
    pub number: usize,
    /// The rule that it breaks.
    pub rule: String,
    /// `file.rs::name`
    pub test: String,
    /// The simulator's first seed: one that has killed the mutant before.
    #[serde(default)]
    pub seed: u64,
    pub edits: Vec<Edit>,
}

/// One change to the code.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Edit {
    pub file: String,
    /// The code as it is. `«…»` marks the replaced part if the rest is only there to find it.
    pub right: String,
    /// An expression or statements that replace `right`.
    pub wrong: String,
}

/// Reads the rows of all `*.toml` files in a directory.
pub fn read(dir: &Path) -> Result<Vec<Mutant>, String> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Table {
        mutant: Vec<Mutant>,
    }
    let files = fs::read_dir(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let files = files.filter_map(|file| Some(file.ok()?.path()));
    let mut files: Vec<_> = files
        .filter(|file| file.extension() == Some("toml".as_ref()))
        .collect();
    files.sort();
    let mut mutants: Vec<Mutant> = Vec::new();
    for file in files {
        let describe = |error: &dyn std::fmt::Display| format!("{}: {error}", file.display());
        let text = fs::read_to_string(&file).map_err(|error| describe(&error))?;
        let table: Table = toml::from_str(&text).map_err(|error| describe(&error))?;
        mutants.extend(table.mutant);
    }

    for (number, mutant) in mutants.iter_mut().enumerate() {
        mutant.number = number;
    }
    Ok(mutants)
}

impl Edit {
    /// The unique range of the replaced code in the text of its file. Comments and white space do
    /// not count, so that a row survives a change of them.
    pub fn locate(&self, text: &str) -> Result<Range<usize>, String> {
        let (before, marked) = self.right.split_once('«').unwrap_or(("", &self.right));
        let (marked, after) = marked.split_once('»').unwrap_or((marked, ""));
        let length = |part: &str| {
            part.chars()
                .filter(|character| !character.is_whitespace())
                .count()
        };

        let pattern: Vec<char> = [before, marked, after]
            .iter()
            .flat_map(|part| part.chars())
            .filter(|character| !character.is_whitespace())
            .collect();
        let code = code_characters(text);
        let is_match =
            |window: &[(usize, char)]| window.iter().map(|(_, character)| character).eq(&pattern);
        let matches = code
            .windows(pattern.len().max(1))
            .enumerate()
            .filter(|(_, window)| is_match(window));
        let matches: Vec<usize> = matches.map(|(start, _)| start).collect();
        let [start] = matches[..] else {
            let count = matches.len();
            return Err(format!(
                "the code `{}` occurs {count} times in {}",
                self.right, self.file
            ));
        };

        let first = start + length(before);
        let (end, last) = code[first + length(marked) - 1];
        Ok(code[first].0..end + last.len_utf8())
    }
}

/// Each character of the code with its position, without white space and lines of comments.
fn code_characters(text: &str) -> Vec<(usize, char)> {
    let mut code = Vec::new();
    let mut line_start = 0;
    for line in text.split_inclusive('\n') {
        if !line.trim_start().starts_with("//") {
            let characters = line
                .char_indices()
                .filter(|(_, character)| !character.is_whitespace());
            code.extend(characters.map(|(at, character)| (line_start + at, character)));
        }
        line_start += line.len();
    }
    code
}
