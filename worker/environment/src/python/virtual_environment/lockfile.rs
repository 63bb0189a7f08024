//! Reads the Python lockfiles `uv.lock` and `pylock.toml`.
//!
//! uv installs from them. The worker only needs their text and the packages that come from local
//! paths, because both decide when a virtual environment has to be rebuilt.

use std::io;
use std::path::{Component, Path, PathBuf};

use dagmar_storage::package_files::{UV_LOCK, UV_PROJECT_FILES};
use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use super::local::{LocalPackage, PackageLink};
use super::read_text;
use super::requirements::Requirements;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockFormat {
    Uv,
    /// PEP 751.
    Pylock,
}

/// A package of a lockfile whose path does not exist on this host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MissingPackage {
    pub(crate) name: String,
    /// As the lockfile has it.
    pub(crate) path: String,
}

struct PackageLocation<'a> {
    path: &'a str,
    /// Whether the package is imported from `path` instead of being copied into the environment.
    is_editable: bool,
}

impl LockFormat {
    /// Both formats prescribe the name of their file. None: a list of requirements.
    pub fn of(file: &Path) -> Option<LockFormat> {
        let name = file.file_name()?.to_str()?;
        if name == UV_LOCK {
            return Some(LockFormat::Uv);
        }
        (name.starts_with("pylock.") && name.ends_with(".toml")).then_some(LockFormat::Pylock)
    }

    pub fn read_requirements(self, file: &Path, project: &Path) -> io::Result<Requirements> {
        let mut content = read_text(file)?;
        let lock: Table = content.parse().map_err(io::Error::other)?;
        let directory = file.parent().unwrap_or(project);
        if self == LockFormat::Uv {
            // These files also affect what uv installs. Each of them may be missing.
            for name in UV_PROJECT_FILES {
                content += &read_text(&directory.join(name)).unwrap_or_default();
            }
        }

        let mut requirements = Requirements {
            content,
            file: Some(file.to_owned()),
            format: Some(self),
            ..Requirements::default()
        };
        self.add_local_packages(&lock, directory, project, &mut requirements);
        Ok(requirements)
    }

    /// Adds the packages that have a path. It is relative to the `directory` of the lockfile.
    fn add_local_packages(
        self,
        lock: &Table,
        directory: &Path,
        project: &Path,
        requirements: &mut Requirements,
    ) {
        let list = match self {
            LockFormat::Uv => "package",
            LockFormat::Pylock => "packages",
        };
        let packages = lock
            .get(list)
            .and_then(Value::as_array)
            .into_iter()
            .flatten();

        for package in packages {
            let Some(location) = self.location(package) else {
                continue;
            };
            let path = without_dots(&directory.join(location.path));
            // Only the installer knows whether a missing package is needed.
            if !path.exists() {
                let name = package.get("name").and_then(Value::as_str);
                requirements.missing.push(MissingPackage {
                    name: name.unwrap_or_default().to_owned(),
                    path: location.path.to_owned(),
                });
                continue;
            }
            let link = match path.strip_prefix(project) {
                _ if !location.is_editable => None,
                Ok(relative) => Some(PackageLink::Relative(relative.to_owned())),
                Err(_) => Some(PackageLink::Absolute),
            };
            requirements.local.push(LocalPackage { path, link });
        }
    }

    /// Returns None for a package that does not come from a local path.
    fn location(self, package: &Value) -> Option<PackageLocation<'_>> {
        match self {
            LockFormat::Uv => {
                let source = package.get("source")?;
                ["editable", "virtual", "directory", "path"]
                    .into_iter()
                    .find_map(|key| {
                        Some(PackageLocation {
                            path: source.get(key)?.as_str()?,
                            is_editable: matches!(key, "editable" | "virtual"),
                        })
                    })
            }
            LockFormat::Pylock => {
                let source = package
                    .get("directory")
                    .or_else(|| package.get("archive"))?;
                let is_editable = source.get("editable").and_then(Value::as_bool);
                Some(PackageLocation {
                    path: source.get("path")?.as_str()?,
                    is_editable: is_editable.unwrap_or_default(),
                })
            }
        }
    }
}

/// Resolves `.` and `..` without following links, as uv does.
fn without_dots(path: &Path) -> PathBuf {
    let mut resolved = PathBuf::new();
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir => {
                resolved.pop();
            }
            other => resolved.push(other),
        }
    }
    resolved
}
