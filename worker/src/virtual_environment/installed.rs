//! Fingerprints of the packages that are installed in a virtual environment.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io::Read;
use std::path::{Path, PathBuf};

use dagmar_common::ids::Digest;
use dagmar_storage::hash;

use crate::untrusted_files;

/// Hashes by package. Another version of a package has another one.
pub type Packages = BTreeMap<String, Digest>;

/// The file in which an installer records the hash of each file of a package.
const RECORD: &str = "RECORD";
/// Only this much of such a file is hashed. Real ones have a few megabytes at most.
const RECORD_BYTES_MAX: u64 = 64 << 20;

/// The directories of packages in a virtual environment.
pub fn site_packages_dirs(environment: &Path) -> Vec<PathBuf> {
    let libraries = entries(&environment.join("lib")).into_iter();
    let names = ["site-packages", "dist-packages"];
    libraries.flat_map(|python| names.map(|name| python.join(name))).collect()
}

/// Fingerprints packages by the names and sizes of their files and by the installer's record, so
/// that identical packages match across machines.
pub fn fingerprint_by_content(dirs: &[PathBuf]) -> Packages {
    fingerprint(dirs, &|path, metadata| {
        let inside = dirs.iter().find_map(|dir| path.strip_prefix(dir).ok())?;
        if metadata.is_dir() {
            // The name of a metadata directory contains the version.
            return (inside.components().count() == 1).then(|| format!("{}\n", inside.display()));
        }
        let record = path.ends_with(RECORD).then(|| untrusted_files::open(path).ok()).flatten();
        let recorded = record.and_then(|file| hash(file.take(RECORD_BYTES_MAX)).ok());
        let recorded = recorded.map(|hash| hash.to_string()).unwrap_or_default();
        Some(format!("{} {} {recorded}\n", inside.display(), metadata.len()))
    })
}

fn fingerprint(dirs: &[PathBuf], line: &dyn Fn(&Path, &Metadata) -> Option<String>) -> Packages {
    let line = |path: PathBuf| line(&path, &fs::metadata(&path).ok()?);
    let mut packages: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let all = dirs.iter().flat_map(|dir| entries(dir));
    for package in all.filter(|path| !path.ends_with("__pycache__")) {
        // `six.py` and `six-1.16.dist-info` belong together.
        let name = package.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let name = name.split(['-', '.']).next().unwrap_or_default();
        let inside = if package.is_dir() { entries(&package) } else { Vec::new() };
        let lines: Vec<_> = inside.into_iter().chain([package]).filter_map(line).collect();
        if !lines.is_empty() {
            packages.entry(name.to_owned()).or_default().extend(lines);
        }
    }
    let hashed = packages.into_iter().map(|(name, lines)| {
        let lines: String = lines.into_iter().collect();
        (name, Digest::of(lines.as_bytes()))
    });
    hashed.collect()
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    entries.filter_map(|entry| Some(entry.ok()?.path())).collect()
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn another_version_of_a_package_has_another_fingerprint() {
        let directory = TempDir::new().unwrap();
        let dir = directory.path().join("lib/python3/site-packages");
        let [before, after] = ["1.0", "2.0"].map(|version| {
            let _ = fs::remove_dir_all(&dir);
            let info = dir.join(format!("tiny-{version}.dist-info"));
            fs::create_dir_all(&info).unwrap();
            fs::write(info.join(RECORD), format!("tiny.py,sha256={version},9")).unwrap();
            fs::write(dir.join("tiny.py"), "V = 1").unwrap();
            fs::write(dir.join("same.py"), "").unwrap();
            fingerprint_by_content(&site_packages_dirs(directory.path()))
        });
        let changed = after.iter().filter(|(name, hash)| before.get(*name) != Some(*hash));
        assert_eq!(changed.map(|(name, _)| &**name).collect::<Vec<_>>(), ["tiny"]);
    }
}
