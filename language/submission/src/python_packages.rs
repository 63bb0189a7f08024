//! The Python packages of a submission: those that its project declares, and those that its program
//! has imported.
//!
//! On a cluster, the declared packages become the default environment of steps. The imported ones
//! are only recorded, for a warning if a worker turns out to have other versions.

use std::path::{Path, PathBuf};
use std::{fs, io};

use dagmar_compiler::{DiagnosticCode, Diagnostics};
use dagmar_storage::package_files::{self, UV_LOCK};
use dagmar_storage::regular_file;
use dagmar_storage::tree::stays_inside;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::ClientPython;
use dagmar_types::graph::{CompositeMode, Graph, PythonEnvironment};
use dagmar_types::host_environment::parse_package_entry;
use dagmar_types::script_metadata;
use serde_json::Value as Json;

use crate::uv_workspace;

const PYTHON_VERSION_FILE: &str = ".python-version";

/// The context of a run must have room for their paths.
const PROJECT_MODULES_MAX: usize = 2_000;

/// Starts the last line of a document from `sdk/python/src/dagmar/client/imports.py`.
const IMPORTS_COMMENT: &str = "# dagmar-imports: ";

/// The file that `uv run` would take the packages of a pipeline from: the program itself if it has
/// a PEP 723 header, or else a `uv.lock`, which may be above `root`. The result is relative to
/// `root`.
pub fn declaring_file(root: &Path, pipeline_file: &str) -> Option<String> {
    if pipeline_file.ends_with(".py") {
        let path = Path::new(pipeline_file);
        let inside = path.strip_prefix(root).unwrap_or(path);
        // A path is in the project if a link in the root could point to it without leaving it.
        let is_in_project = stays_inside(Path::new(""), inside);
        if is_in_project && has_header(&root.join(inside)) {
            return Some(inside.to_str()?.trim_start_matches("./").to_owned());
        }
    }
    uv_workspace::lockfile(root)
}

/// Whether a task or a generated section takes its packages from a file.
pub(crate) fn is_used(graph: &Graph, file: &str) -> bool {
    for composite in &graph.composites {
        if let CompositeMode::Dynamic { defaults, .. } = &composite.mode
            && defaults.project.packages_file.as_deref() == Some(file)
        {
            return true;
        }
    }
    let python = Some(PythonEnvironment::from_packages_file(file.to_owned()));
    graph
        .tasks
        .iter()
        .any(|task| task.environment.python == python)
}

/// The error for a `uv.lock` above the project, which no worker would get.
pub(crate) fn outside_project_error(lockfile: &str) -> Diagnostics {
    let directory = lockfile.trim_end_matches(UV_LOCK);
    let message = format!(
        "{lockfile} has the Python packages of this project, but is outside of it, so a cluster \
         would not get it"
    );
    let help = format!(
        "submit the pipeline from {directory}, which uploads the whole uv workspace; or set \
         `python: false` to use the packages of the workers"
    );
    Diagnostics::file_error(DiagnosticCode::File, message, Some(help))
}

fn has_header(script: &Path) -> bool {
    let text = regular_file::open(script).and_then(io::read_to_string);
    text.is_ok_and(|text| script_metadata::extract(&text).is_some())
}

/// The files from which uv builds the environments of a graph. Projects often keep them out of git.
pub(crate) fn uv_files(graph: &Graph) -> SortedSet<PathBuf> {
    let mut files = SortedSet::new();
    for file in graph.tasks.iter().filter_map(package_files::named_by) {
        if file.ends_with(UV_LOCK) {
            files.insert(file.with_file_name(PYTHON_VERSION_FILE));
            files.insert(file);
        } else if package_files::is_script(&file) {
            files.insert(package_files::script_lock(&file));
        }
    }
    files
}

fn imports_report(document: &str) -> Option<Json> {
    let line = document.lines().next_back()?;
    serde_json::from_str(line.strip_prefix(IMPORTS_COMMENT)?).ok()
}

/// The files of the project in `root` that the program of a pipeline document had imported, relative
/// to `root`.
pub(crate) fn project_modules(document: &str, root: &Path) -> Vec<String> {
    let (Some(report), Ok(root)) = (imports_report(document), root.canonicalize()) else {
        return Vec::new();
    };
    let sources = report["sources"].as_array().into_iter().flatten();
    let modules: SortedSet<&str> = sources
        .filter_map(|source| Path::new(source.as_str()?).strip_prefix(&root).ok())
        .filter_map(Path::to_str)
        .collect();
    let modules = modules.into_iter().take(PROJECT_MODULES_MAX);
    modules.map(str::to_owned).collect()
}

/// The Python that has produced a pipeline document, and the packages that it had imported.
pub(crate) fn imported_by(document: &str) -> Option<ClientPython> {
    let report = imports_report(document)?;
    let mut packages = SortedMap::new();
    for (directory, files) in report["modules"].as_object()? {
        let files = files.as_array()?.iter().filter_map(Json::as_str).collect();
        packages.extend(packages_owning(Path::new(directory), &files));
    }
    Some(ClientPython {
        version: report["version"].as_str()?.to_owned(),
        packages: packages.into(),
        includes_tools: report["includes_tools"].as_bool()?,
    })
}

/// The versions, by name, of the packages that have installed any of `files`. The files are
/// relative to `directory`, which is a directory such as `site-packages`.
fn packages_owning(directory: &Path, files: &SortedSet<&str>) -> SortedMap<String, String> {
    let mut packages = SortedMap::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if let Some((name, version)) = parse_package_entry(&entry.file_name().to_string_lossy())
            && owns_any(&entry.path(), &name, files)
        {
            packages.insert(name, version);
        }
    }
    packages
}

/// `metadata_dir` is the `*.dist-info` or `*.egg-info` directory of the package.
fn owns_any(metadata_dir: &Path, package: &str, files: &SortedSet<&str>) -> bool {
    if let Ok(record) = fs::read_to_string(metadata_dir.join("RECORD")) {
        let mut rows = record.lines().filter_map(|row| row.split_once(','));
        return rows.any(|(path, _)| files.contains(path));
    }

    // The packages of a Linux distribution have no list of their files, so compare the names of
    // top-level modules. If those are not listed either, assume one named after the package.
    let modules = fs::read_to_string(metadata_dir.join("top_level.txt"))
        .unwrap_or_else(|_| package.replace('-', "_"));
    let mut imported = files
        .iter()
        .filter_map(|file| file.split(['/', '.']).next());
    imported.any(|name| modules.lines().any(|module| module == name))
}
