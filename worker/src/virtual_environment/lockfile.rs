//! The lockfiles in TOML: `uv.lock` and `pylock.toml`.

use std::io;
use std::path::{Component, Path, PathBuf};

use dagmar_storage::package_files::{UV_LOCK, UV_PROJECT_FILES};
use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use super::local::{LocalPackage, PackageLink};
use super::read_text;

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

    /// Adds what identifies the environment to `text`, and returns the packages that have a path.
    pub fn read(
        self,
        file: &Path,
        project: &Path,
        text: &mut String,
    ) -> io::Result<Vec<LocalPackage>> {
        let content = read_text(file)?;
        let lock: Table = content.parse().map_err(io::Error::other)?;
        *text += &content;
        let directory = file.parent().unwrap_or(project);
        if self == LockFormat::Uv {
            text.extend(
                UV_PROJECT_FILES
                    .iter()
                    .flat_map(|name| read_text(&directory.join(name))),
            );
        }

        let list = if self == LockFormat::Uv {
            "package"
        } else {
            "packages"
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
            // The installer knows best whether a missing one is needed, and says so.
            path.exists().then_some(LocalPackage { path, link })
        });
        Ok(local.collect())
    }

    /// The path of a package, and whether its code stays there.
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
                    .find_map(|(key, stays)| Some((source.get(key)?.as_str()?, stays)))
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
