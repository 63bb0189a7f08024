//! Packages that a list of requirements names by their paths, such as `./lib` or `-e .`.
//!
//! Such a line stays the same when the package changes, so a fingerprint is added to the
//! environment's identity. It covers the sources of a copied package, but only the location and
//! metadata of an editable one, whose code is imported in place.

use std::fs;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use dagmar_storage::{hash, is_ignored_dir};

use crate::untrusted_files;

/// The files that describe a package to its installer.
const METADATA_FILES: [&str; 3] = ["pyproject.toml", "setup.py", "setup.cfg"];
/// The extensions of source files outside of directories with an `__init__.py`. Other files there
/// may be the data and results of steps.
const SOURCE_EXTENSIONS: [&str; 11] = [
    "py", "pyx", "pxd", "toml", "cfg", "in", "c", "cc", "cpp", "h", "rs",
];
/// Directories that installers write beside the code.
const BUILD_DIRS: [&str; 3] = ["build", "dist", "target"];
/// A larger file is identified by its size and its tail, where a wheel has its checksums.
const HASHED_BYTES_MAX: u64 = 4 << 20;

/// A directory or an archive with a package.
pub struct LocalPackage {
    pub path: PathBuf,
    /// None if the environment has a copy of the package.
    pub link: Option<PackageLink>,
}

/// How an environment points to the directory of an editable package.
pub enum PackageLink {
    Absolute,
    /// By this path in the project of each step.
    Relative(PathBuf),
}

impl LocalPackage {
    /// The package of one line of requirements; None if the line names no path. No environment may
    /// point into the `copy` of a project, which is removed with its step.
    pub fn from_requirement(line: &str, base: &Path, copy: Option<&Path>) -> Option<LocalPackage> {
        let line = line
            .split(['#', ';'])
            .next()?
            .split(" --hash")
            .next()?
            .trim();
        let editable = ["--editable", "-e"]
            .iter()
            .find_map(|flag| line.strip_prefix(flag));
        let requirement = editable.unwrap_or(line);
        let location = requirement
            .split_once(" @")
            .map_or(requirement, |(_, location)| location);
        let name = location
            .split('[')
            .next()?
            .trim_matches([' ', '=', '"', '\'', '\\'])
            .trim_start_matches("file://")
            .trim_start_matches("file:");
        let path = base.join(name);
        let is_path = (editable.is_some() || name.contains(['.', '/'])) && path.exists();
        let is_linked = editable.is_some() && !copy.is_some_and(|copy| path.starts_with(copy));
        is_path.then_some(LocalPackage {
            path,
            link: is_linked.then_some(PackageLink::Absolute),
        })
    }

    /// A text that changes whenever the package has to be installed again.
    pub fn fingerprint(&self) -> io::Result<String> {
        if !self.path.is_dir() {
            return hash_file(&self.path);
        }
        let location = match &self.link {
            None => return hash_sources(&self.path, false),
            Some(PackageLink::Absolute) => self.path.canonicalize()?,
            Some(PackageLink::Relative(path)) => path.clone(),
        };
        let metadata =
            METADATA_FILES.map(|name| hash_file(&self.path.join(name)).unwrap_or_default());
        Ok(format!("{}\n{}", location.display(), metadata.concat()))
    }
}

/// The names and the contents of the sources in a directory.
fn hash_sources(dir: &Path, is_in_package: bool) -> io::Result<String> {
    let is_in_package = is_in_package || dir.join("__init__.py").exists();
    let mut entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    entries.sort_by_cached_key(fs::DirEntry::file_name);
    let mut text = String::new();
    for entry in entries {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_build_output =
            name == "__pycache__" || (!is_in_package && BUILD_DIRS.contains(&&*name));
        if name.starts_with('.') || is_build_output {
            continue;
        }

        let is_code = name
            .rsplit_once('.')
            .is_some_and(|(_, extension)| SOURCE_EXTENSIONS.contains(&extension));
        let hashes = if entry.file_type()?.is_dir() {
            if is_ignored_dir(&path) || path.join("pyvenv.cfg").exists() {
                continue;
            }
            hash_sources(&path, is_in_package)?
        } else if (is_in_package || is_code) && path.is_file() {
            hash_file(&path)?
        } else {
            continue;
        };
        text.extend(hashes.lines().map(|line| format!("/{name}{line}\n")));
    }
    Ok(text)
}

fn hash_file(path: &Path) -> io::Result<String> {
    let mut file = untrusted_files::open(path)?;
    let size = file.metadata()?.len();
    file.seek(SeekFrom::Start(size.saturating_sub(HASHED_BYTES_MAX)))?;
    Ok(format!(" {size} {}\n", hash(file.take(size))?))
}
