//! Detects packages that were removed from an environment, or changed, after it was built.
//!
//! Steps share an environment and can write to it, as with `pip uninstall`. The builder saves these
//! hashes, and a mismatch causes a rebuild. The check is shallow: it catches accidents, not
//! tampering.

use std::fs;
use std::io::Read;
use std::path::Path;

use dagmar_storage::hash;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::Digest;

use crate::host::untrusted_files;
use crate::python::packages::{entries, site_dirs};

/// The file in which an installer records the hash of each file of a package.
const RECORD: &str = "RECORD";
/// Only this much of such a file is hashed. Real ones have a few megabytes at most.
const RECORD_BYTES_MAX: u64 = 64 << 20;

/// A hash for each entry of the site directories, by name.
pub type PackageHashes = SortedMap<String, String>;

/// Covers the names and sizes of the files at the top of each package, and the installer's record.
pub fn hashes(environment: &Path) -> PackageHashes {
    let mut hashes = PackageHashes::new();
    for package in site_dirs(environment).iter().flat_map(|dir| entries(dir)) {
        if package.ends_with("__pycache__") {
            continue;
        }
        // A package is a directory, or a single file such as `six.py`.
        let files = entries(&package).into_iter().chain([package.clone()]);
        let lines: String = files.filter_map(|file| describe(&file)).collect();
        hashes.insert(name_of(&package), Digest::of(lines.as_bytes()).to_string());
    }
    hashes
}

/// The line that is hashed for a file; None for a directory.
fn describe(file: &Path) -> Option<String> {
    let size = fs::metadata(file)
        .ok()
        .filter(|metadata| !metadata.is_dir())?
        .len();
    let record = if file.ends_with(RECORD)
        && let Ok(opened) = untrusted_files::open(file)
        && let Ok(digest) = hash(opened.take(RECORD_BYTES_MAX))
    {
        digest.to_string()
    } else {
        String::new()
    };
    Some(format!("{} {size} {record}\n", name_of(file)))
}

fn name_of(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}
