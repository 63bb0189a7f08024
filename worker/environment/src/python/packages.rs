//! Installed Python packages, read from the names of their metadata directories.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use dagmar_types::collections::SortedMap;
use dagmar_types::host_environment::parse_package_entry;

use crate::host::untrusted_files;

/// Further packages are ignored, because a step can fill a directory with any number of names.
pub const PACKAGES_MAX: usize = 10_000;
const METADATA_BYTES_MAX: u64 = 1 << 20;

/// Versions by normalized name. The first directory wins, as for an import.
pub fn installed(dirs: &[PathBuf]) -> SortedMap<String, String> {
    let mut packages = SortedMap::new();
    let found = dirs
        .iter()
        .flat_map(|dir| entries_where(dir, |name| name.as_bytes().ends_with(b"-info")))
        .filter_map(|path| read_entry(&path));
    for (name, version) in found.take(PACKAGES_MAX) {
        packages.entry(name).or_insert(version);
    }
    packages
}

/// The directories of packages in a virtual environment.
pub fn site_dirs(environment: &Path) -> Vec<PathBuf> {
    let libraries = entries(&environment.join("lib")).into_iter();
    libraries
        .map(|python| python.join("site-packages"))
        .filter(|dir| dir.is_dir())
        .collect()
}

/// The paths in a directory, sorted; none if it cannot be read.
pub fn entries(dir: &Path) -> Vec<PathBuf> {
    entries_where(dir, |_| true)
}

fn entries_where(dir: &Path, is_wanted: impl Fn(&OsStr) -> bool) -> Vec<PathBuf> {
    let names = fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.file_name());
    let mut names = Vec::from_iter(names.filter(|name| is_wanted(name)));
    // Comparing whole paths is many times slower.
    names.sort_unstable();
    names.into_iter().map(|name| dir.join(name)).collect()
}

/// The name and the version of a package, if the path is that of its metadata.
pub fn read_entry(path: &Path) -> Option<(String, String)> {
    let entry = path.file_name()?.to_str()?;
    parse_package_entry(entry).or_else(|| {
        // Debian and `setup.py develop` leave the version out of the name.
        let name = entry.strip_suffix(".egg-info")?;
        let metadata = untrusted_files::read(&path.join("PKG-INFO"), METADATA_BYTES_MAX).ok()?;
        let metadata = String::from_utf8_lossy(&metadata);
        let version = metadata
            .lines()
            .find_map(|line| line.strip_prefix("Version: "))?;
        parse_package_entry(&format!("{name}-{version:.64}.egg-info"))
    })
}
