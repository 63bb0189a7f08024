//! The repository's own files, for tests of the documentation and of the source.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use dagmar_types::collections::SortedMap;
use walkdir::{DirEntry, WalkDir};

/// The text of each file by its path from the root. Binary files are empty.
static FILES: LazyLock<SortedMap<String, String>> = LazyLock::new(read_all);

/// The absolute path of a file in the repository.
pub fn path(name: &str) -> PathBuf {
    let suites = Path::new(env!("CARGO_MANIFEST_DIR"));
    suites
        .ancestors()
        .nth(2)
        .expect("the crate is in the repository")
        .join(name)
}

/// Path and text of the files whose path starts with `prefix`, sorted by path.
pub fn files(prefix: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    let files = FILES
        .iter()
        .filter(move |(path, _)| path.starts_with(prefix));
    files.map(|(path, text)| (path.as_str(), text.as_str()))
}

/// The text of a file, which is empty if the file does not exist.
pub fn text(path: &str) -> &'static str {
    FILES.get(path).map_or("", String::as_str)
}

fn read_all() -> SortedMap<String, String> {
    let root = path("");
    let entries = WalkDir::new(&root)
        .min_depth(1)
        .into_iter()
        .filter_entry(is_source);
    let entries = entries.map(|entry| entry.expect("the repository is readable"));
    let read = |entry: DirEntry| {
        let path = entry
            .path()
            .strip_prefix(&root)
            .expect("it is below the root");
        (
            path.display().to_string(),
            fs::read_to_string(entry.path()).unwrap_or_default(),
        )
    };

    entries
        .filter(|entry| entry.file_type().is_file())
        .map(read)
        .collect()
}

/// False for build output, tool caches and the files of runs.
fn is_source(entry: &DirEntry) -> bool {
    let name = entry.file_name().to_string_lossy();
    if !entry.file_type().is_dir() {
        return name != ".git";
    }
    let is_hidden = name.starts_with('.') && name != ".ci" && name != ".github";
    let is_generated = ["target", "node_modules", "__pycache__"].contains(&&*name)
        || ["CACHEDIR.TAG", "pyvenv.cfg"]
            .iter()
            .any(|marker| entry.path().join(marker).exists());
    !is_hidden && !is_generated
}
