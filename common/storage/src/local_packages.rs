//! Python packages that are installed from a path, such as `./lib` or `-e .`.
//!
//! Their sources decide both when a worker builds a new environment and when a result is outdated.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use dagmar_common::script_metadata;

use crate::is_ignored_dir;
use crate::package_files::{UV_LOCK, is_script};
use crate::tree::Tree;

const INIT_FILE: &str = "__init__.py";
/// The extensions of source files outside of directories with an `__init__.py`. Other files there
/// may be the data and results of steps.
const SOURCE_EXTENSIONS: [&str; 11] = [
    "py", "pyx", "pxd", "toml", "cfg", "in", "c", "cc", "cpp", "h", "rs",
];
/// Directories that installers write beside the code.
const BUILD_DIRS: [&str; 3] = ["build", "dist", "target"];

/// A line of requirements that names a local package, provided that its path exists.
pub struct PathRequirement<'a> {
    pub path: &'a str,
    pub is_editable: bool,
}

impl<'a> PathRequirement<'a> {
    pub fn parse(line: &'a str) -> Option<Self> {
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
        let path = location
            .split('[')
            .next()?
            .trim_matches([' ', '=', '"', '\'', '\\'])
            .trim_start_matches("file://")
            .trim_start_matches("file:");
        let is_editable = editable.is_some();
        (is_editable || path.contains(['.', '/'])).then_some(PathRequirement { path, is_editable })
    }
}

/// Finds the paths of the packages of which an environment may have copies. Some do not exist.
pub struct CopiedPackages<'a> {
    /// The directory to which requirements are relative.
    pub base: &'a Path,
    /// Whether steps run in copies of the project, for which `-e` installs a copy too.
    pub is_project_copied: bool,
}

impl CopiedPackages<'_> {
    pub fn in_requirement(&self, line: &str) -> Option<PathBuf> {
        let requirement = PathRequirement::parse(line)?;
        let is_copied = !requirement.is_editable || self.is_project_copied;
        is_copied.then(|| self.base.join(requirement.path))
    }

    /// TOML is scanned as lock tools write it: parsing a file of a user could take a large multiple
    /// of its size from a coordinator's memory.
    pub fn in_file(&self, file: &Path, text: &str, found: &mut dyn FnMut(PathBuf)) {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        if is_script(file) {
            let header = script_metadata::extract(text).unwrap_or_default();
            for line in header.lines() {
                for path in toml_paths(line) {
                    found(file.with_file_name(path));
                }
                for part in line.split(['"', '\'']).skip(1).step_by(2) {
                    if let Some(path) = self.in_requirement(part) {
                        found(path);
                    }
                }
            }
        } else if name == UV_LOCK || (name.starts_with("pylock.") && name.ends_with(".toml")) {
            let lines = text
                .lines()
                .filter(|line| !line.contains("editable = true"));
            for path in lines.flat_map(toml_paths) {
                found(file.with_file_name(path));
            }
        } else {
            for path in text.lines().filter_map(|line| self.in_requirement(line)) {
                found(path);
            }
        }
    }
}

/// The strings under the keys `path` and `directory` in a line of TOML.
fn toml_paths(line: &str) -> impl Iterator<Item = &str> {
    line.match_indices('=').filter_map(move |(at, _)| {
        let key = line[..at].trim_end_matches([' ', '\t', '"', '\'']);
        if !key.ends_with("path") && !key.ends_with("directory") {
            return None;
        }
        let value = line[at + 1..].trim_start();
        let quote = ['"', '\'']
            .into_iter()
            .find(|quote| value.starts_with(*quote))?;
        value.split(quote).nth(1)
    })
}

/// The sources of the package in a directory: sorted, and relative to it.
pub fn sources_on_disk(package: &Path) -> io::Result<Vec<PathBuf>> {
    list_sources(package, false)
}

fn list_sources(dir: &Path, is_in_package: bool) -> io::Result<Vec<PathBuf>> {
    let is_in_package = is_in_package || dir.join(INIT_FILE).exists();
    let mut entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    entries.sort_by_cached_key(fs::DirEntry::file_name);

    let mut sources = Vec::new();
    for entry in entries {
        let path = entry.path();
        let name = PathBuf::from(entry.file_name());
        if is_skipped(&name.to_string_lossy(), is_in_package) {
            continue;
        }
        if entry.file_type()?.is_dir() {
            if !is_ignored_dir(&path) && !path.join("pyvenv.cfg").exists() {
                for source in list_sources(&path, is_in_package)? {
                    sources.push(name.join(source));
                }
            }
        } else if (is_in_package || is_code(&name)) && path.is_file() {
            sources.push(name);
        }
    }
    Ok(sources)
}

/// The sources of a package in a snapshot, or its archive, as seen from the root.
pub fn sources_in_tree(tree: &Tree, package: &Path) -> Vec<PathBuf> {
    let Some(target) = tree.follow_links(package) else {
        return Vec::new();
    };
    if tree.resolve_file(&target).is_some() {
        return vec![package.to_owned()];
    }

    let mut sources = Vec::new();
    for entry in tree.below(&target) {
        if let Ok(relative) = entry.path.strip_prefix(&target)
            && tree.resolve_file(&entry.path).is_some()
            && is_source_in_tree(tree, &target, relative)
        {
            sources.push(package.join(relative));
        }
    }
    sources
}

fn is_source_in_tree(tree: &Tree, package: &Path, relative: &Path) -> bool {
    let mut dir = package.to_owned();
    let mut is_in_package = false;
    for name in relative {
        is_in_package = is_in_package || tree.get(&dir.join(INIT_FILE)).is_some();
        if is_skipped(&name.to_string_lossy(), is_in_package) {
            return false;
        }
        dir.push(name);
    }
    is_in_package || is_code(relative)
}

fn is_skipped(name: &str, is_in_package: bool) -> bool {
    let is_build_output = name == "__pycache__" || (!is_in_package && BUILD_DIRS.contains(&name));
    name.starts_with('.') || is_build_output
}

fn is_code(file: &Path) -> bool {
    let extension = file.extension().and_then(|extension| extension.to_str());
    extension.is_some_and(|extension| SOURCE_EXTENSIONS.contains(&extension))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_format_names_its_copied_packages_but_not_the_linked_ones() {
        let packages = CopiedPackages {
            base: Path::new("app"),
            is_project_copied: false,
        };
        for (file, text) in [
            ("requirements.txt", "idna\n-e .\n./lib[fast]  # ours"),
            (
                "app/uv.lock",
                "source = { editable = '.' }\nsource = { directory = \"lib\" }",
            ),
            (
                "app/pylock.toml",
                "directory = { path = '.', editable = true }\ndirectory = { path = 'lib' }",
            ),
            (
                "app/a.py",
                "# /// script\n# tool.uv.sources.lib.path='lib'\n# ///",
            ),
            (
                "a.py",
                "# /// script\n# dependencies = ['lib @ ./lib']\n# ///",
            ),
        ] {
            let mut found = Vec::new();
            packages.in_file(Path::new(file), text, &mut |path| found.push(path));
            assert_eq!(found, [Path::new("app/lib")], "{file}");
        }
    }
}
