//! Directories that git and code snapshots ignore.
//!
//! Each contains a `.gitignore` that excludes everything, as virtual environments and caches do.

use std::path::Path;
use std::{fs, io};

use crate::{files, regular_file};

const FILE_NAME: &str = ".gitignore";
/// A larger file certainly has other rules than `*`.
const FILE_BYTES_MAX: u64 = 64 << 10;

pub fn is_ignored_dir(directory: &Path) -> bool {
    // A missing or unreadable `.gitignore` counts as empty, so the directory is not ignored.
    let bytes = regular_file::open(&directory.join(FILE_NAME))
        .and_then(|file| regular_file::read(file, FILE_BYTES_MAX))
        .unwrap_or_default();
    let text = String::from_utf8(bytes).unwrap_or_default();
    let rules: Vec<&str> = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .collect();
    // `*` must be the only rule: another one, such as `!keep.txt`, could include files again.
    !rules.is_empty() && rules.iter().all(|rule| *rule == "*")
}

/// Marks a directory as ignored, unless it has files: it could then be the project itself.
pub fn ignore_if_empty(directory: &Path) -> io::Result<()> {
    let is_new = fs::read_dir(directory)?.next().is_none();
    if is_new {
        let path = directory.join(FILE_NAME);
        fs::write(&path, "*\n")?;
        fs::File::open(&path)?.sync_all()?;
        files::sync_parent(&path)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn only_a_directory_that_excludes_everything_is_ignored() {
        let dir = TempDir::new().unwrap();
        assert!(!is_ignored_dir(dir.path()));
        ignore_if_empty(dir.path()).unwrap();
        assert!(is_ignored_dir(dir.path()));

        for (text, expected) in [
            ("# by a tool\n*\n", true),
            ("*\n!*.py\n", false),
            ("", false),
        ] {
            fs::write(dir.path().join(FILE_NAME), text).unwrap();
            ignore_if_empty(dir.path()).unwrap();
            assert_eq!(is_ignored_dir(dir.path()), expected, "{text:?}");
        }
    }
}
