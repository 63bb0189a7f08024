//! The result cache: small JSON files, by key, that let later runs reuse the results of steps.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use dagmar_common::ids::RunId;
use serde::Deserialize;

use crate::files::{AtomicFile, Durability};

const DIRECTORY: &str = "results";
const NAME_BYTES_MAX: usize = 100;
/// The entry with the salt for hashing secrets. It belongs to no run.
pub const SALT: &str = "salt";

/// Each entry records the run that produced it, and is removed with that run.
#[derive(Clone, Debug)]
pub struct ResultCache {
    directory: PathBuf,
}

impl ResultCache {
    /// The cache next to a blob store. Its directory is created by the first write.
    pub fn next_to(store: &Path) -> ResultCache {
        ResultCache { directory: store.with_file_name(DIRECTORY) }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    pub fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        match fs::read(self.path(name)) {
            Ok(text) => Ok(Some(text)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Replaces an entry. For [`SALT`] the first write wins, so that concurrent writers agree.
    pub fn write(&self, name: &str, text: &[u8]) -> io::Result<()> {
        fs::create_dir_all(&self.directory)?;
        let path = self.path(name);
        if name == SALT {
            let file = AtomicFile::create(&path)?;
            file.as_file().write_all(text)?;
            // A power failure may have left an empty salt, which must be replaced.
            let is_complete =
                || fs::metadata(&path).is_ok_and(|metadata| metadata.len() == text.len() as u64);
            if file.commit_new(Durability::None).is_ok() || is_complete() {
                return Ok(());
            }
        }
        AtomicFile::write(&path, text, Durability::None).map(drop)
    }

    /// Removes the entries of these runs, and returns their names.
    pub fn remove_runs(&self, is_removed: impl Fn(&RunId) -> bool) -> io::Result<Vec<String>> {
        #[derive(Deserialize)]
        struct EntryOwner {
            run: String,
        }
        let entries = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut removed = Vec::new();
        for entry in entries {
            let entry = entry?;
            // Skips the temporary files of concurrent writes.
            if !entry.file_name().to_str().is_some_and(is_valid_entry_name) {
                continue;
            }
            let owner: Option<EntryOwner> = serde_json::from_slice(&fs::read(entry.path())?).ok();
            if owner.is_none_or(|owner| is_removed(&RunId::new(&owner.run))) {
                fs::remove_file(entry.path())?;
                removed.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        Ok(removed)
    }
}

/// Validates an untrusted name, which becomes a file name.
pub fn is_valid_entry_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-';
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_plain)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn entries_are_removed_with_their_run() {
        let dir = TempDir::new().unwrap();
        let cache = ResultCache::next_to(&dir.path().join("catalog"));
        assert_eq!(cache.remove_runs(|_| true).unwrap(), [""; 0]);
        for run in ["one", "two"] {
            cache.write(run, format!("{{\"run\": \"{run}\"}}").as_bytes()).unwrap();
        }
        assert_eq!(cache.remove_runs(|run| run.as_str() == "one").unwrap(), ["one"]);
        assert_eq!(cache.read("one").unwrap(), None);
        assert!(cache.read("two").unwrap().is_some());
    }

    #[test]
    fn concurrent_writers_agree_on_the_salt() {
        for _ in 0..100 {
            let dir = TempDir::new().unwrap();
            let cache = ResultCache::next_to(&dir.path().join("catalog"));
            let salts = std::thread::scope(|scope| {
                let write = |salt: &'static str| {
                    let cache = cache.clone();
                    scope.spawn(move || {
                        cache.write(SALT, salt.as_bytes()).unwrap();
                        cache.read(SALT).unwrap()
                    })
                };
                ["one", "two", "six"].map(write).map(|writer| writer.join().unwrap())
            });
            assert!(salts[0].is_some() && salts.iter().all(|salt| *salt == salts[0]), "{salts:?}");
            assert_eq!(fs::read_dir(&cache.directory).unwrap().count(), 1);
            fs::write(cache.path(SALT), "").unwrap();
            cache.write(SALT, b"new").unwrap();
            assert_eq!(cache.read(SALT).unwrap().unwrap(), b"new");
        }
    }

    #[test]
    fn names_cannot_escape_the_directory() {
        assert!(is_valid_entry_name("latest-0af3"));
        for bad in ["", "../x", "a/b", ".", "a.b", &"a".repeat(101)] {
            assert!(!is_valid_entry_name(bad), "{bad}");
        }
    }
}
