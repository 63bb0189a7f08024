//! The tables of mutants, and the search for the code that each row replaces.

use std::fs;
use std::ops::Range;
use std::path::Path;

use serde::Deserialize;

/// A wrong variant of the code, and the test that must notice it.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mutant {
    pub name: String,
    /// The number of its switch: its place among all mutants.
    #[serde(skip)]
    pub number: usize,
    /// The rule that it breaks.
    pub rule: String,
    /// `file.rs::name`
    pub test: String,
    /// The simulated life with which the test begins: one that has noticed the mutant before.
    #[serde(default)]
    pub seed: u64,
    pub edits: Vec<Edit>,
}

/// One place of a mutant.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Edit {
    pub file: String,
    /// The code as it is. `«…»` marks the replaced part if the rest is only there to find it.
    pub right: String,
    /// An expression or statements for the place of `right`.
    pub wrong: String,
}

/// Reads the rows of all `*.toml` files in a folder.
pub fn read(folder: &Path) -> Result<Vec<Mutant>, String> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Table {
        mutant: Vec<Mutant>,
    }
    let files = fs::read_dir(folder).map_err(|why| format!("{}: {why}", folder.display()))?;
    let files = files.filter_map(|file| Some(file.ok()?.path()));
    let mut files: Vec<_> =
        files.filter(|file| file.extension() == Some("toml".as_ref())).collect();
    files.sort();
    let mut mutants: Vec<Mutant> = Vec::new();
    for file in files {
        let failed = |why: &dyn std::fmt::Display| format!("{}: {why}", file.display());
        let text = fs::read_to_string(&file).map_err(|why| failed(&why))?;
        let table: Table = toml::from_str(&text).map_err(|why| failed(&why))?;
        mutants.extend(table.mutant);
    }
    for (number, mutant) in mutants.iter_mut().enumerate() {
        mutant.number = number;
    }
    Ok(mutants)
}

impl Edit {
    /// The only place of the replaced code in the text of its file. Comments and white space do
    /// not count, so that a row survives a change of them.
    pub fn place(&self, text: &str) -> Result<Range<usize>, String> {
        let (before, marked) = self.right.split_once('«').unwrap_or(("", &self.right));
        let (marked, after) = marked.split_once('»').unwrap_or((marked, ""));
        let length = |part: &str| part.chars().filter(|symbol| !symbol.is_whitespace()).count();
        let wanted: Vec<char> = [before, marked, after]
            .iter()
            .flat_map(|part| part.chars())
            .filter(|symbol| !symbol.is_whitespace())
            .collect();
        let code = code_of(text);
        let found = |window: &[(usize, char)]| window.iter().map(|(_, symbol)| symbol).eq(&wanted);
        let places =
            code.windows(wanted.len().max(1)).enumerate().filter(|(_, window)| found(window));
        let places: Vec<usize> = places.map(|(place, _)| place).collect();
        let [place] = places[..] else {
            let times = places.len();
            return Err(format!("the code `{}` stands {times} times in {}", self.right, self.file));
        };
        let first = place + length(before);
        let (end, last) = code[first + length(marked) - 1];
        Ok(code[first].0..end + last.len_utf8())
    }
}

/// Each character of the code with its position, without white space and lines of comments.
fn code_of(text: &str) -> Vec<(usize, char)> {
    let mut code = Vec::new();
    let mut begins = 0;
    for line in text.split_inclusive('\n') {
        if !line.trim_start().starts_with("//") {
            let symbols = line.char_indices().filter(|(_, symbol)| !symbol.is_whitespace());
            code.extend(symbols.map(|(at, symbol)| (begins + at, symbol)));
        }
        begins += line.len();
    }
    code
}
