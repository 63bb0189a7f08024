//! Makes Python import the project's packages from a fresh directory, although `pip install -e` or
//! `PYTHONPATH` point to the working tree.
//!
//! The fresh directory has the recorded code of a reproduction or a retry. Without this, its steps
//! would import today's code. An entry such as `/home/a/project/src` is replaced by `src` in the
//! fresh directory, and editable packages are shadowed through `PYTHONPATH`.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{env, fs};

use dagmar_worker::executor::process::ExecutorConfig;

const VARIABLE: &str = "PYTHONPATH";

/// Makes steps import from their own directory what they would import from the working tree.
pub(crate) fn redirect(config: &mut ExecutorConfig, working_tree: &Path) {
    let Ok(working_tree) = working_tree.canonicalize() else {
        return;
    };
    let directory = config.directory.clone();
    let editable = editable_dirs();
    let redirect = move |path: &OsStr| redirected(path, &editable, &working_tree, &directory);

    let inherited = env::var_os(VARIABLE).unwrap_or_default();
    let path = redirect(&inherited);
    if path != inherited {
        config.environment.retain(|(name, _)| name != VARIABLE);
        config.environment.push((VARIABLE.into(), path));
    }
    config.pass_env.redirect_python_path = Some(Arc::new(redirect));
}

/// The search path for steps that run in `directory`.
fn redirected(
    original: &OsStr,
    editable: &[PathBuf],
    working_tree: &Path,
    directory: &Path,
) -> OsString {
    let mut paths = Vec::new();
    for path in paths_in(original) {
        paths.push(counterpart(&path, working_tree, directory).unwrap_or(path));
    }
    for path in editable {
        paths.extend(counterpart(path, working_tree, directory));
    }
    env::join_paths(&paths).unwrap_or_else(|_| original.to_owned())
}

/// The copy in `directory` of a directory in the canonical `working_tree`, if it exists.
fn counterpart(path: &Path, working_tree: &Path, directory: &Path) -> Option<PathBuf> {
    // A relative entry already starts at the step's own directory.
    if !path.is_absolute() {
        return None;
    }
    let resolved = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let relative = resolved.strip_prefix(working_tree).ok()?;
    let copy: PathBuf = directory.join(relative).components().collect();
    copy.is_dir().then_some(copy)
}

/// The source directories of the editable packages of the first Python in `PATH`.
fn editable_dirs() -> Vec<PathBuf> {
    let programs = paths_in(&env::var_os("PATH").unwrap_or_default())
        .into_iter()
        .find(|dir| dir.join("python3").exists());
    let libraries = programs
        .into_iter()
        .flat_map(|dir| entries(&dir.with_file_name("lib")));
    let files = libraries.flat_map(|python| entries(&python.join("site-packages")));
    let mut dirs = Vec::new();
    for file in files {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let text = || fs::read_to_string(&file).unwrap_or_default();
        if name.ends_with(".pth") {
            dirs.extend(text().lines().map(|line| PathBuf::from(line.trim_end())));
        } else if name.starts_with("__editable__") && name.ends_with("_finder.py") {
            dirs.extend(mapped_dirs(&text()));
        }
    }
    dirs
}

/// The directories that have the packages in a finder of setuptools, whose line is
/// `MAPPING = {'name': '/path/name'}`.
fn mapped_dirs(finder: &str) -> Vec<PathBuf> {
    let line = finder
        .lines()
        .find(|line| line.starts_with("MAPPING"))
        .unwrap_or_default();
    // Every second piece is inside quotes: a name, its path, the next name, and so on.
    let texts: Vec<&str> = line.split('\'').skip(1).step_by(2).collect();
    let pairs = texts
        .chunks_exact(2)
        .filter(|pair| Path::new(pair[1]).ends_with(pair[0]));
    pairs
        .filter_map(|pair| Some(Path::new(pair[1]).parent()?.to_owned()))
        .collect()
}

fn paths_in(list: &OsStr) -> Vec<PathBuf> {
    if list.is_empty() {
        return Vec::new();
    }
    env::split_paths(list).collect()
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finder_names_the_directories_of_its_packages() {
        let finder = "import sys\nMAPPING: dict[str, str] = {'a': '/p/src/a', 'b': '/p/renamed'}\n";
        assert_eq!(mapped_dirs(finder), [Path::new("/p/src")]);
    }
}
