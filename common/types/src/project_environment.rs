//! The record of a Python environment that the user keeps inside the project, such as `.venv`.
//!
//! No snapshot contains such an environment, so a reproduction builds it again from this record.
//! The record says where each package came from, because an index may have an unrelated package
//! under the name of a private one.
//!
//! A record can come from somebody else's export. Only [`InstalledPackage::requirement`] turns its
//! texts into something that may be given to an installer.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::collections::SortedMap;
use crate::data::is_plain_path;
use crate::graph::PythonPin;

/// The file that makes a directory a virtual environment.
pub const CONFIG_FILE: &str = "pyvenv.cfg";
/// A copy of an environment has new absolute paths in some files. This directory in the copy has
/// those files as they were, so that they can still be compared with a trace. It is below
/// `__pycache__` because that name does not count when a step lists a directory.
pub const ORIGINALS_DIR: &str = "__pycache__/originals";
/// How many environments of a project are recorded and rebuilt.
pub const ENVIRONMENTS_MAX: usize = 8;

const URL_BYTES_MAX: usize = 1_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProjectEnvironment {
    /// The version of Python, such as `3.12.4`.
    pub version: String,
    pub kind: ProjectEnvironmentKind,
    pub activation: Activation,
    /// The packages by their normalized names.
    pub packages: SortedMap<String, InstalledPackage>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProjectEnvironmentKind {
    #[default]
    Venv,
    /// A virtual environment that also sees the packages of the Python from which it was made.
    VenvWithSystemPackages,
    Conda,
}

/// Which of the variables that steps inherited led to the environment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Activation {
    /// The first Python in `PATH` was that of the environment.
    pub path: bool,
    /// `VIRTUAL_ENV` named the environment.
    pub virtual_env: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstalledPackage {
    pub version: String,
    #[serde(default)]
    pub origin: PackageOrigin,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PackageOrigin {
    /// An installer has found the package by its name.
    Index,
    /// A directory or an archive in the project. The path is empty for the project itself.
    Project {
        path: String,
        editable: bool,
    },
    Git(GitOrigin),
    /// A path outside the project, a URL that may hold a token, conda, or an unknown place.
    #[default]
    Other,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GitOrigin {
    pub url: String,
    pub commit: String,
    /// Empty if the package is at the top of the repository.
    pub subdirectory: String,
}

impl InstalledPackage {
    /// The arguments with which `pip install`, started in the project, installs this package from
    /// the place where it came from. None if that place is unknown, or if the record is malformed.
    pub fn requirement(&self, name: &str) -> Option<Vec<String>> {
        if !PythonPin::is_package(name, &self.version) {
            return None;
        }
        match &self.origin {
            PackageOrigin::Index => Some(vec![format!("{name}=={}", self.version)]),
            PackageOrigin::Project { path, editable } => path_requirement(path, *editable),
            PackageOrigin::Git(git) if git.is_valid() => Some(vec![git.requirement()]),
            PackageOrigin::Git(_) | PackageOrigin::Other => None,
        }
    }
}

fn path_requirement(path: &str, is_editable: bool) -> Option<Vec<String>> {
    if !path.is_empty() && !is_plain_path(Path::new(path)) {
        return None;
    }
    let mut arguments = Vec::new();
    if is_editable {
        arguments.push("--editable".to_owned());
    }
    // Without the prefix, the installer would take the path for a name or an option.
    arguments.push(format!("./{path}"));
    Some(arguments)
}

impl GitOrigin {
    /// Whether this names one commit, by a URL that has neither a password nor a query.
    pub fn is_valid(&self) -> bool {
        let is_plain = |text: &str| {
            text.len() <= URL_BYTES_MAX
                && text
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"-._~/:".contains(&byte))
        };
        let mut schemes = ["https://", "ssh://git@", "file:///"].into_iter();
        let Some(address) = schemes.find_map(|scheme| self.url.strip_prefix(scheme)) else {
            return false;
        };
        let is_commit = matches!(self.commit.len(), 40 | 64)
            && self.commit.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_commit && is_plain(address) && !address.starts_with('-') && is_plain(&self.subdirectory)
    }

    /// Leaves out the name of the package, with which older versions of pip refuse a `file` URL.
    fn requirement(&self) -> String {
        let requirement = format!("git+{}@{}", self.url, self.commit);
        if self.subdirectory.is_empty() {
            return requirement;
        }
        format!("{requirement}#subdirectory={}", self.subdirectory)
    }
}

impl ProjectEnvironment {
    /// The packages that `other` lacks or has in another version, each like `six 1.17.0`.
    pub fn packages_missing_in(&self, other: &ProjectEnvironment) -> Vec<String> {
        let mut missing = Vec::new();
        for (name, package) in &self.packages {
            let found = other.packages.get(name);
            if found.is_none_or(|found| found.version != package.version) {
                missing.push(format!("{name} {}", package.version));
            }
        }
        missing
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value as Json, json};

    use super::*;

    const COMMIT: &str = "0123456789012345678901234567890123456789";

    fn requirement(name: &str, version: &str, origin: &Json) -> Option<String> {
        let record = json!({ "version": version, "origin": origin });
        let package: InstalledPackage = serde_json::from_value(record).unwrap();
        Some(package.requirement(name)?.join("|"))
    }

    fn project(path: &str, editable: bool) -> Json {
        json!({ "project": { "path": path, "editable": editable } })
    }

    fn git(url: &str, commit: &str, subdirectory: &str) -> Json {
        json!({ "git": { "url": url, "commit": commit, "subdirectory": subdirectory } })
    }

    #[test]
    fn only_a_package_from_an_index_is_requested_by_its_name() {
        let at_top = format!("git+https://host/a@{COMMIT}");
        let nested = format!("git+ssh://git@host/a@{COMMIT}#subdirectory=py");
        for (origin, expected) in [
            (json!("index"), "a==1+cpu"),
            (project("", true), "--editable|./"),
            (project("--pre", false), "./--pre"),
            (git("https://host/a", COMMIT, ""), &at_top),
            (git("ssh://git@host/a", COMMIT, "py"), &nested),
        ] {
            assert_eq!(requirement("a", "1+cpu", &origin).unwrap(), expected);
        }
    }

    #[test]
    fn unknown_origins_and_forged_records_reach_no_installer() {
        for origin in [
            json!("other"),
            project("../a", false),
            project("/a", true),
            git("https://user:token@host/a", COMMIT, ""),
            git("https://host/a?token=1", COMMIT, ""),
            git("ssh://git@-oProxyCommand/a", COMMIT, ""),
            git("ext::sh", COMMIT, ""),
            git("https://host/a", "abc", ""),
            git("https://host/a", &"z".repeat(40), ""),
            git("https://host/a", COMMIT, "a --pre"),
        ] {
            assert_eq!(requirement("a", "1", &origin), None, "{origin}");
        }
        assert_eq!(requirement("--index-url", "1", &json!("index")), None);
        assert_eq!(requirement("a", "1\n--pre", &json!("index")), None);

        let unlabelled: InstalledPackage = serde_json::from_str(r#"{"version": "1"}"#).unwrap();
        assert_eq!(unlabelled.requirement("a"), None);
    }
}
