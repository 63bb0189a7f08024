//! Keeps steps that run in a copy of the project from importing Python code from the working tree.
//!
//! `PYTHONPATH` and `pip install -e` can name directories of the working tree by absolute path. If
//! all steps share one copy, [`redirect`] points `PYTHONPATH` to the same directories in that copy.
//! If each step has its own copy, [`check_inherited`] refuses a `PYTHONPATH` that leads to the
//! project's files in the working tree.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{env, fs};

use dagmar_agent::executor::process::ExecutorConfig;
use dagmar_storage::tree::Tree;
use dagmar_submission::code_snapshot::python_path_error;
use dagmar_types::context::RunContext;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{self, Task};

use crate::StandaloneBackend;
use crate::embedded::set_variable;

const VARIABLE: &str = "PYTHONPATH";

/// Refuses an inherited `PYTHONPATH` with which isolated steps would import from the working tree.
pub(crate) fn check_inherited(
    backend: &StandaloneBackend,
    graph: &[u8],
    context: &RunContext,
) -> Result<(), Error> {
    let Some(snapshot) = context.code_snapshot else {
        return Ok(());
    };
    let Ok(working_tree) = backend.project.root().canonicalize() else {
        return Ok(());
    };

    for entry in paths_in(&env::var_os(VARIABLE).unwrap_or_default()) {
        let Some(relative) = path_inside(&entry, &working_tree) else {
            continue;
        };
        // Steps may import from a directory that the snapshot omits, such as a virtual environment.
        if Tree::load_root(backend, snapshot)?
            .below(&relative)
            .is_empty()
        {
            continue;
        }
        let graph =
            graph::decode(graph).map_err(|error| Error::from_cause(Code::BadGraph, error))?;
        if graph.tasks.iter().any(inherits_path) {
            return Err(python_path_error(
                &entry.to_string_lossy(),
                &relative,
                &context.base_dir,
            ));
        }
    }
    Ok(())
}

fn inherits_path(task: &Task) -> bool {
    let environment = &task.environment;
    let has_own = environment.env.iter().any(|(name, _)| name == VARIABLE);
    !has_own && environment.pass_env.is_none() && environment.container.is_none()
}

/// Makes steps import from their own directory what they would import from the working tree.
pub(crate) fn redirect(config: &mut ExecutorConfig, working_tree: &Path) {
    let Ok(working_tree) = working_tree.canonicalize() else {
        return;
    };
    let copy_root = config.directory.clone();
    let editable = editable_dirs();
    let redirect = move |path: &OsStr| redirected(path, &editable, &working_tree, &copy_root);

    let inherited = env::var_os(VARIABLE).unwrap_or_default();
    let path = redirect(&inherited);
    if path != inherited {
        set_variable(config, VARIABLE, path);
    }
    config.pass_env.redirect_python_path = Some(Arc::new(redirect));
}

/// The `PYTHONPATH` for steps that run in `copy_root`. The copies of the `editable` directories are
/// appended, so that Python finds them before the originals that `site-packages` points to.
fn redirected(
    original: &OsStr,
    editable: &[PathBuf],
    working_tree: &Path,
    copy_root: &Path,
) -> OsString {
    let mut paths = Vec::new();
    for path in paths_in(original) {
        paths.push(counterpart(&path, working_tree, copy_root).unwrap_or(path));
    }
    for path in editable {
        paths.extend(counterpart(path, working_tree, copy_root));
    }
    env::join_paths(&paths).unwrap_or_else(|_| original.to_owned())
}

/// The copy in `copy_root` of a directory in the canonical `working_tree`, if it exists.
fn counterpart(path: &Path, working_tree: &Path, copy_root: &Path) -> Option<PathBuf> {
    let relative = path_inside(path, working_tree)?;
    // Collecting the components removes the trailing slash that an empty `relative` leaves.
    let copy: PathBuf = copy_root.join(relative).components().collect();
    copy.is_dir().then_some(copy)
}

/// An absolute `path` made relative to the canonical `working_tree`. None if it leads elsewhere, or
/// is relative already.
fn path_inside(path: &Path, working_tree: &Path) -> Option<PathBuf> {
    if !path.is_absolute() {
        return None;
    }
    let resolved = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    Some(resolved.strip_prefix(working_tree).ok()?.to_owned())
}

/// The source directories of the editable packages of the first Python in `PATH`.
fn editable_dirs() -> Vec<PathBuf> {
    let Some(bin) = paths_in(&env::var_os("PATH").unwrap_or_default())
        .into_iter()
        .find(|dir| dir.join("python3").exists())
    else {
        return Vec::new();
    };
    // The packages of `PREFIX/bin/python3` are in `PREFIX/lib/python3.N/site-packages`.
    let files = entries(&bin.with_file_name("lib"))
        .into_iter()
        .flat_map(|library| entries(&library.join("site-packages")));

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

/// The parent directories of the packages in a finder module, which setuptools generates for an
/// editable install. For its line `MAPPING = {'name': '/path/name'}`, that is `/path`.
fn mapped_dirs(finder: &str) -> Vec<PathBuf> {
    let line = finder
        .lines()
        .find(|line| line.starts_with("MAPPING"))
        .unwrap_or_default();
    // Every second piece is inside quotes: a name, its path, the next name, and so on.
    let mut quoted = line.split('\'').skip(1).step_by(2);
    let mut dirs = Vec::new();
    while let Some(package) = quoted.next()
        && let Some(path) = quoted.next().map(Path::new)
    {
        // A search path cannot lead to a package whose directory has another name.
        if path.ends_with(package) {
            dirs.extend(path.parent().map(Path::to_owned));
        }
    }
    dirs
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
