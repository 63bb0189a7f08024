//! The repository's own files, for tests of the documentation and of the source.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// The text of each file by its path from the root. Binary files are empty.
static FILES: LazyLock<BTreeMap<String, String>> = LazyLock::new(|| {
    let mut files = BTreeMap::new();
    collect(&path(""), "", &mut files);
    files
});

/// The absolute path of a file in the repository.
pub fn path(name: &str) -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests.parent().expect("the tests crate is in the repository").join(name)
}

/// Path and text of the files whose path starts with `prefix`, sorted by path.
pub fn files(prefix: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    let files = FILES.iter().filter(move |(path, _)| path.starts_with(prefix));
    files.map(|(path, text)| (path.as_str(), text.as_str()))
}

/// The text of a file, which is empty if the file does not exist.
pub fn text(path: &str) -> &'static str {
    FILES.get(path).map_or("", String::as_str)
}

/// Skips build output, tool caches and the files of runs.
fn collect(directory: &Path, prefix: &str, files: &mut BTreeMap<String, String>) {
    for entry in fs::read_dir(directory).expect("the repository is readable") {
        let entry = entry.expect("the repository is readable");
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        if path.is_symlink() || name == ".git" {
            continue;
        }
        if path.is_file() {
            files.insert(format!("{prefix}{name}"), fs::read_to_string(path).unwrap_or_default());
            continue;
        }
        let is_hidden = name.starts_with('.') && name != ".ci" && name != ".github";
        let is_generated = ["target", "node_modules", "__pycache__"].contains(&name.as_str())
            || ["CACHEDIR.TAG", "pyvenv.cfg"].iter().any(|marker| path.join(marker).exists());
        if !is_hidden && !is_generated {
            collect(&path, &format!("{prefix}{name}/"), files);
        }
    }
}
