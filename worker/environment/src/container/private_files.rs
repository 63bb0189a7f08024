//! Files of the host that exist only for one container: its home, its accounts, and the empty
//! directories that hide others.
//!
//! A tmpfs cannot hide a directory. Docker gives it to root with the mode of the hidden directory,
//! which locks other users out of the mounts below it, and Podman copies the hidden files into it.

use std::fs::{self, File};
use std::path::{Component, Path, PathBuf};
use std::{env, io};

use super::mounts::{Mount, Source};
use crate::host::limits::HIDDEN_PATHS_MAX;
use crate::host::remove_dir::remove_all;
use crate::host::run_as::set_mode;
use crate::task::variables;

/// A directory that is removed on drop.
pub struct PrivateFiles(PathBuf);

/// A mount whose source exists on the host.
pub struct Bind {
    pub(crate) source: PathBuf,
    pub(crate) target: PathBuf,
    pub(crate) is_read_only: bool,
}

impl PrivateFiles {
    /// In the scratch directory, which the worker removes even if this process is killed.
    pub fn in_scratch() -> io::Result<Self> {
        let scratch = env::var_os(variables::SCRATCH).map_or_else(env::temp_dir, PathBuf::from);
        PrivateFiles::create(&scratch)
    }

    pub fn create(parent: &Path) -> io::Result<Self> {
        let directory = tempfile::TempDir::with_prefix_in(".dagmar-container-", parent)?;
        Ok(PrivateFiles(directory.keep()))
    }

    pub fn add_directory(&self, name: &str) -> io::Result<PathBuf> {
        let path = self.0.join(name);
        fs::create_dir_all(&path)?;
        set_mode(&path, 0o755)?;
        Ok(path)
    }

    pub fn add_file(&self, name: &str, content: &str) -> io::Result<PathBuf> {
        let path = self.0.join(name);
        fs::write(&path, content)?;
        set_mode(&path, 0o644)?;
        Ok(path)
    }

    /// Creates the sources that the mounts lack.
    pub fn binds(&self, mounts: &[Mount]) -> io::Result<Vec<Bind>> {
        let hidden = mounts
            .iter()
            .filter(|mount| !matches!(mount.source, Source::Host(_)));
        if hidden.count() > HIDDEN_PATHS_MAX {
            return Err(io::Error::other("too many paths have to be hidden"));
        }
        let mut binds = Vec::new();
        for (index, mount) in mounts.iter().enumerate() {
            let source = match &mount.source {
                Source::Host(path) => path.clone(),
                Source::EmptyFile => self.add_file("empty", "")?,
                Source::EmptyDirectory => {
                    let empty = self.add_directory(&format!("empty-{index}"))?;
                    create_mount_points(&empty, &mount.target, mounts)?;
                    empty
                }
            };
            binds.push(Bind {
                source,
                target: mount.target.clone(),
                is_read_only: mount.is_read_only,
            });
        }
        // Apptainer mounts in this order, so a directory would cover earlier mounts below it.
        binds.sort_by_key(|bind| bind.target.components().count());
        Ok(binds)
    }
}

/// Prepares `empty` for the mounts below `hidden`. The engine would create their mount points as
/// root, and no other user could remove them.
fn create_mount_points(empty: &Path, hidden: &Path, mounts: &[Mount]) -> io::Result<()> {
    for mount in mounts {
        let Source::Host(source) = &mount.source else {
            continue;
        };
        let Ok(relative) = mount.target.strip_prefix(hidden) else {
            continue;
        };
        // The broker runs this as root, for a `hidden` that a step has chosen. If that is the empty
        // path, `relative` is absolute, and would name a file of the host.
        let mut parts = relative.components();
        if !parts.all(|part| matches!(part, Component::Normal(_))) {
            continue;
        }
        let point = empty.join(relative);
        if source.is_dir() {
            fs::create_dir_all(point)?;
        } else {
            fs::create_dir_all(point.parent().unwrap_or(empty))?;
            File::options().create(true).append(true).open(point)?;
        }
    }
    Ok(())
}

impl Drop for PrivateFiles {
    fn drop(&mut self) {
        let _ = remove_all(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_created_only_among_the_private_files() {
        let host = tempfile::TempDir::new().unwrap();
        let existing = host.path().join("passwd");
        let missing = host.path().join("missing");
        fs::write(&existing, "accounts").unwrap();
        let files = PrivateFiles::create(host.path()).unwrap();
        let source = files.add_file("passwd", "").unwrap();

        for (hidden, target) in [
            ("", existing.as_path()),
            ("", missing.as_path()),
            ("/state", Path::new("/state/../../missing")),
        ] {
            let file = Mount {
                source: Source::Host(source.clone()),
                target: target.to_owned(),
                is_read_only: true,
            };
            let mounts = [Mount::hiding(hidden.into(), true), file];
            files.binds(&mounts).unwrap();
            assert_eq!(fs::read_to_string(&existing).unwrap(), "accounts");
            assert!(!missing.exists());
        }
    }
}
