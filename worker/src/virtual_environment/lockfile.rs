//! The lockfiles in TOML: `uv.lock` and `pylock.toml`.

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

        Ok(Requirements {
            content,
            file: Some(file.to_owned()),
            format: Some(self),
            script: None,
            local: self.local_packages(&lock, directory, project),
        })
    }

    /// The packages that have a path. It is relative to the `directory` of the lockfile.
    fn local_packages(self, lock: &Table, directory: &Path, project: &Path) -> Vec<LocalPackage> {
        let list = match self {
            LockFormat::Uv => "package",
            LockFormat::Pylock => "packages",
        };
        let packages = lock
            .get(list)
            .and_then(Value::as_array)
            .into_iter()
            .flatten();
        let local = packages.filter_map(|package| {
            let (path, is_editable) = self.location(package)?;
            let path = without_dots(&directory.join(path));
            let link = match path.strip_prefix(project) {
                _ if !is_editable => None,
                Ok(relative) => Some(PackageLink::Relative(relative.to_owned())),
                Err(_) => Some(PackageLink::Absolute),
            };
            // Skip a missing package. If it is needed, the installer reports the error.
            path.exists().then_some(LocalPackage { path, link })
        });
        local.collect()
    }

    /// The path of a package, and whether it is editable: imported from there instead of copied.
    fn location(self, package: &Value) -> Option<(&str, bool)> {
        match self {
            LockFormat::Uv => {
                let source = package.get("source")?;
                let kinds = [
                    ("editable", true),
                    ("virtual", true),
                    ("directory", false),
                    ("path", false),
                ];
                kinds
                    .into_iter()
                    .find_map(|(key, is_editable)| Some((source.get(key)?.as_str()?, is_editable)))
            }
            LockFormat::Pylock => {
                let source = package
                    .get("directory")
                    .or_else(|| package.get("archive"))?;
                let is_editable = source.get("editable").and_then(Value::as_bool);
                Some((
                    source.get("path")?.as_str()?,
                    is_editable.unwrap_or_default(),
                ))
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
