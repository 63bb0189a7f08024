//! Packages that a list of requirements names by their paths, such as `./lib` or `-e .`.
//!
//! Such a line stays the same when the package changes, so a fingerprint is added to the
//! environment's identity. It covers the sources of a copied package, but only the location and
//! metadata of an editable one, whose code is imported in place.

use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use dagmar_storage::hash;
use dagmar_storage::local_packages::{PathRequirement, sources_on_disk};

use crate::host::untrusted_files;

/// The files that describe a package to its installer.
const METADATA_FILES: [&str; 3] = ["pyproject.toml", "setup.py", "setup.cfg"];
/// A larger file is identified by its size and its tail, where a wheel has its checksums.
const HASHED_BYTES_MAX: u64 = 4 << 20;

/// A directory or an archive with a package.
pub struct LocalPackage {
    pub(crate) path: PathBuf,
    /// None if the environment has a copy of the package.
    pub(crate) link: Option<PackageLink>,
}

/// How an environment points to the directory of an editable package.
pub enum PackageLink {
    Absolute,
    /// By this path in the project of each step.
    Relative(PathBuf),
}

impl LocalPackage {
    /// The package of one line of requirements; None if the line names no path. An editable
    /// package inside `project_copy` is copied instead of linked, because that directory is removed
    /// with its step while the environment remains.
    pub fn from_requirement(
        line: &str,
        base: &Path,
        project_copy: Option<&Path>,
    ) -> Option<LocalPackage> {
        let requirement = PathRequirement::parse(line)?;
        let path = base.join(requirement.path);
        let is_temporary = project_copy.is_some_and(|copy| path.starts_with(copy));
        let is_linked = requirement.is_editable && !is_temporary;
        path.exists().then_some(LocalPackage {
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
            None => return hash_sources(&self.path),
            Some(PackageLink::Absolute) => self.path.canonicalize()?,
            Some(PackageLink::Relative(path)) => path.clone(),
        };
        let metadata =
            METADATA_FILES.map(|name| hash_file(&self.path.join(name)).unwrap_or_default());
        Ok(format!("{}\n{}", location.display(), metadata.concat()))
    }
}

/// The names and the contents of the sources in a directory.
fn hash_sources(dir: &Path) -> io::Result<String> {
    let mut lines = Vec::new();
    for source in sources_on_disk(dir)? {
        let content = hash_file(&dir.join(&source))?;
        lines.push(format!("/{}{content}", source.display()));
    }
    Ok(lines.concat())
}

fn hash_file(path: &Path) -> io::Result<String> {
    let mut file = untrusted_files::open(path)?;
    let size = file.metadata()?.len();
    file.seek(SeekFrom::Start(size.saturating_sub(HASHED_BYTES_MAX)))?;
    Ok(format!(" {size} {}\n", hash(file.take(size))?))
}
