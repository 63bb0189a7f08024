//! The Python packages of a submission: those that its project declares, and those that its program
//! has imported.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use dagmar_common::context::ClientPython;
use dagmar_common::graph::Graph;
use dagmar_common::host_environment::parse_package_entry;
use dagmar_common::{project_path, script_metadata};
use dagmar_storage::regular_file;
use dagmar_storage::tree::stays_inside;
use serde_json::Value as Json;

const UV_LOCK: &str = "uv.lock";
const PYTHON_VERSION_FILE: &str = ".python-version";

/// Starts the last line of a document from `sdk/python/src/dagmar/client/imports.py`.
const IMPORTS_COMMENT: &str = "# dagmar-imports: ";

/// The file that `uv run` would take the packages of a pipeline from: the program itself if it has
/// a PEP 723 header, or else the project's `uv.lock`. Both names are relative to `root`.
pub fn declaring_file<'a>(root: &Path, pipeline_file: &'a str) -> Option<&'a str> {
    if pipeline_file.ends_with(".py") {
        let path = Path::new(pipeline_file);
        let inside = path.strip_prefix(root).unwrap_or(path);
        if stays_inside(Path::new(""), inside) && has_header(&root.join(inside)) {
            return inside.to_str().map(|name| name.trim_start_matches("./"));
        }
    }
    root.join(UV_LOCK).is_file().then_some(UV_LOCK)
}

fn has_header(script: &Path) -> bool {
    let text = regular_file::open(script).and_then(io::read_to_string);
    text.is_ok_and(|text| script_metadata::extract(&text).is_some())
}

/// The files from which uv builds the environments of a graph. Projects often keep them out of git.
pub(crate) fn uv_files(graph: &Graph) -> BTreeSet<PathBuf> {
    let mut files = BTreeSet::new();
    for task in &graph.tasks {
        let Some(python) = &task.environment.python else {
            continue;
        };
        let base_dir = &task.environment.base_dir;
        if Path::new(&python.lockfile).ends_with(UV_LOCK) {
            let lockfile = PathBuf::from(project_path::from_root(base_dir, &python.lockfile));
            files.insert(lockfile.with_file_name(PYTHON_VERSION_FILE));
            files.insert(lockfile);
        } else if python.requirements.ends_with(".py") {
            let script = project_path::from_root(base_dir, &python.requirements);
            files.insert(format!("{script}.lock").into());
        }
    }
    files
}

/// The Python that has produced a pipeline document, and the packages that it had imported.
pub(crate) fn imported_by(document: &str) -> Option<ClientPython> {
    let line = document.lines().next_back()?;
    let report: Json = serde_json::from_str(line.strip_prefix(IMPORTS_COMMENT)?).ok()?;

    let mut packages = BTreeMap::new();
    for (directory, files) in report["modules"].as_object()? {
        let files = files.as_array()?.iter().filter_map(Json::as_str).collect();
        add_owners(Path::new(directory), &files, &mut packages);
    }
    Some(ClientPython {
        version: report["version"].as_str()?.to_owned(),
        packages,
        includes_tools: report["includes_tools"].as_bool()?,
    })
}

/// Adds the packages in a directory that have installed one of its `files`.
fn add_owners(directory: &Path, files: &BTreeSet<&str>, packages: &mut BTreeMap<String, String>) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if let Some((name, version)) = parse_package_entry(&entry.file_name().to_string_lossy())
            && owns_any(&entry.path(), &name, files)
        {
            packages.insert(name, version);
        }
    }
}

fn owns_any(metadata: &Path, package: &str, files: &BTreeSet<&str>) -> bool {
    if let Ok(record) = fs::read_to_string(metadata.join("RECORD")) {
        let mut rows = record.lines().filter_map(|row| row.split_once(','));
        return rows.any(|(path, _)| files.contains(path));
    }

    // The packages of a Linux distribution have no list of their files.
    let modules = fs::read_to_string(metadata.join("top_level.txt"))
        .unwrap_or_else(|_| package.replace('-', "_"));
    let mut imported = files
        .iter()
        .filter_map(|file| file.split(['/', '.']).next());
    imported.any(|name| modules.lines().any(|module| module == name))
}
