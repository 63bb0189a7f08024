//! Python packages that are installed from a path, such as `./lib` or `-e .`.
//!
//! Their sources decide both when a worker builds a new environment and when a result is outdated.

use std::path::{Path, PathBuf};
use std::{fs, io};

use dagmar_types::script_metadata;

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
    /// Finds `./lib` in lines such as `./lib[extra]`, `-e ./lib` and `name @ file:./lib`.
    pub fn parse(line: &'a str) -> Option<Self> {
        // Cut off a comment, an environment marker (`; python_version < "3.12"`) and hashes.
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
        let without_extras = location.split('[').next()?;
        let path = without_extras
            .trim_matches([' ', '=', '"', '\'', '\\'])
            .trim_start_matches("file://")
            .trim_start_matches("file:");
        let is_editable = editable.is_some();
        (is_editable || path.contains(['.', '/'])).then_some(PathRequirement { path, is_editable })
    }
}

/// Finds the local packages that an installer copies into an environment, where they become
/// outdated when their sources change. The paths are guessed from text, so some of them may not
/// exist.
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

    /// Calls `found` with the packages in a script, a lockfile or a list of requirements.
    ///
    /// TOML is only scanned line by line, in the layout that lock tools write. Parsing a user's
    /// file could take a large multiple of its size from a coordinator's memory.
    pub fn in_file(&self, file: &Path, text: &str, found: &mut dyn FnMut(PathBuf)) {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        if is_script(file) {
            self.in_script(file, text, found);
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

    fn in_script(&self, script: &Path, text: &str, found: &mut dyn FnMut(PathBuf)) {
        let header = script_metadata::extract(text).unwrap_or_default();
        for line in header.lines() {
            for path in toml_paths(line) {
                found(script.with_file_name(path));
            }
            // Any string may be a requirement, as in `dependencies = ["./lib"]`.
            let quoted_strings = line.split(['"', '\'']).skip(1).step_by(2);
            for path in quoted_strings.filter_map(|string| self.in_requirement(string)) {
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
    let is_below_init_file = false;
    list_sources(package, is_below_init_file)
}

/// `is_below_init_file` says whether an enclosing directory has an `__init__.py`. If so, files of
/// any type count as sources, since they may be package data.
fn list_sources(dir: &Path, is_below_init_file: bool) -> io::Result<Vec<PathBuf>> {
    let is_below_init_file = is_below_init_file || dir.join(INIT_FILE).exists();
    let mut entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    entries.sort_by_cached_key(fs::DirEntry::file_name);

    let mut sources = Vec::new();
    for entry in entries {
        let path = entry.path();
        let name = PathBuf::from(entry.file_name());
        if is_skipped(&name.to_string_lossy(), is_below_init_file) {
            continue;
        }
        if entry.file_type()?.is_dir() {
            if !is_ignored_dir(&path) && !path.join("pyvenv.cfg").exists() {
                for source in list_sources(&path, is_below_init_file)? {
                    sources.push(name.join(source));
                }
            }
        } else if (is_below_init_file || is_code(&name)) && path.is_file() {
            sources.push(name);
        }
    }
    Ok(sources)
}

/// The sources of a package in a snapshot, relative to the root of the snapshot. If `package` is a
/// file, such as a wheel, that file is the only source.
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
    let mut is_below_init_file = false;
    for name in relative {
        is_below_init_file = is_below_init_file || tree.get(&dir.join(INIT_FILE)).is_some();
        if is_skipped(&name.to_string_lossy(), is_below_init_file) {
            return false;
        }
        dir.push(name);
    }
    is_below_init_file || is_code(relative)
}

fn is_skipped(name: &str, is_below_init_file: bool) -> bool {
    let is_build_output =
        name == "__pycache__" || (!is_below_init_file && BUILD_DIRS.contains(&name));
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
