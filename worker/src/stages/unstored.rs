//! Finds files that a task wrote in its workspace but did not store as artifacts.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use dagmar_common::data::DataFile;
use dagmar_common::lease::{OutputValue, OutputWay};
use dagmar_common::output::OutputKind;
use dagmar_common::record::words;
use dagmar_common::value::Value;
use dagmar_storage::is_unmodified_input;

use super::put::find;

/// This directory is ignored, as are hidden files.
const CACHE: &str = "__pycache__";
/// How many files are named; the rest are counted.
const NAMED_MAX: usize = 3;
/// The search stops after this many entries.
const VISITED_MAX: usize = 100_000;

/// A note for the run log, largest file first: `model.bin (12.0 MB), plot.png (3.1 kB) and 2 more`.
/// None if there are no such files. Files that match the checkpoint patterns in `checkpointed` are
/// excluded.
pub fn summary(directory: &Path, put: &[DataFile], checkpointed: &[String]) -> Option<OutputValue> {
    let checkpointed =
        checkpointed.iter().filter_map(|pattern| find(pattern, directory, false).ok());
    let checkpointed: Vec<String> = checkpointed.flat_map(|found| found.into_keys()).collect();
    let put =
        put.iter().map(|file| &*file.path).chain(checkpointed.iter().map(String::as_str)).collect();
    let mut left = search(directory, &put);
    left.sort_unstable_by(|(a, one), (b, other)| (Reverse(a), one).cmp(&(Reverse(b), other)));
    let named = left.iter().take(NAMED_MAX);
    let named = named.map(|(size, path)| format!("{path} ({})", words::format_bytes(*size)));
    let mut text = named.collect::<Vec<_>>().join(", ");
    if left.len() > NAMED_MAX {
        text += &format!(" and {} more", left.len() - NAMED_MAX);
    }
    let (name, value) = (OutputKind::UnstoredFiles.key(""), Value::text(&text));
    (!left.is_empty()).then_some(OutputValue { name, value, way: OutputWay::Variable })
}

/// Sizes and paths of unstored files. Uses two threads, because the next step is waiting.
fn search(directory: &Path, put: &BTreeSet<&str>) -> Vec<(u64, String)> {
    let mut one = Search { put, left: Vec::new(), inner: Vec::new(), visited: 0 };
    one.visit(directory, "");
    let inner = one.inner.split_off(one.inner.len().div_ceil(2));
    let mut other = Search { put, left: Vec::new(), inner, visited: 0 };
    std::thread::scope(|scope| {
        if !other.inner.is_empty() {
            scope.spawn(|| other.visit_inner());
        }
        one.visit_inner();
    });
    one.left.append(&mut other.left);
    one.left
}

struct Search<'a> {
    put: &'a BTreeSet<&'a str>,
    /// Sizes and paths.
    left: Vec<(u64, String)>,
    /// Directories still to visit.
    inner: Vec<(PathBuf, String)>,
    visited: usize,
}

impl Search<'_> {
    fn visit_inner(&mut self) {
        while let Some((directory, path)) = self.inner.pop() {
            self.visit(&directory, &path);
        }
    }

    /// Visits a directory. Unreadable entries are skipped, since the step itself succeeded.
    fn visit(&mut self, directory: &Path, path: &str) {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            self.visited += 1;
            if self.visited > VISITED_MAX {
                return;
            }
            let Ok(metadata) = entry.metadata() else { continue };
            let name = entry.file_name();
            let name = name.to_string_lossy();
            if is_unmodified_input(&metadata) || name.starts_with('.') || name == CACHE {
                continue;
            }
            let inner = if path.is_empty() { name.into_owned() } else { format!("{path}/{name}") };
            if metadata.is_dir() {
                self.inner.push((entry.path(), inner));
            } else if metadata.is_file() && !self.put.contains(&*inner) {
                self.left.push((metadata.len(), inner));
            }
        }
    }
}
