//! The files of a project that a pipeline uses as secrets or as data.
//!
//! Snapshots use this to leave out sources of secrets, such as a `.env` file, and the inputs of
//! `file` and `dir` parameters, which are stored separately.

use std::path::{Path, PathBuf};

use dagmar_types::collections::SortedSet;
use dagmar_types::context::RunContext;
use dagmar_types::graph::{Graph, SecretSource};

use crate::data_parameters::data_path;
use crate::{ProjectDir, python_packages};

/// How a run changes which files of its project are listed: its secrets and data are left out, and
/// a few paths are included although git ignores them.
pub struct Exclusions<'a> {
    pub(crate) project: &'a ProjectDir,
    /// The directory of the run, relative to the project. It is included even if it is ignored.
    pub(crate) base_dir: String,
    /// Files such as `uv.lock`, relative to the project. They are included even if ignored.
    pub(crate) uv_files: SortedSet<PathBuf>,
    /// The absolute paths of the files and directories from which steps read secrets.
    secrets: SortedSet<PathBuf>,
    /// The absolute paths of the files and directories that steps get as parameters.
    data: Vec<PathBuf>,
}

impl<'a> Exclusions<'a> {
    pub fn of(project: &'a ProjectDir, graph: &Graph, context: &RunContext) -> Self {
        let base = project.at(&context.base_dir);
        // The default input of a parameter is not code, even if this run uses another input.
        let defaults = graph
            .parameters
            .iter()
            .filter(|parameter| parameter.kind.is_data())
            .filter_map(|parameter| data_path(&base, &parameter.default.as_ref()?.as_text()?));
        let data = defaults
            .chain(context.data_paths.values().cloned())
            .map(|path| project.root().join(path))
            .collect();
        Exclusions {
            project,
            base_dir: context.base_dir.clone(),
            uv_files: python_packages::uv_files(graph),
            secrets: secret_paths(&base, graph),
            data,
        }
    }

    /// Whether a file contains secrets, or is an export of one of this directory's runs.
    pub fn is_private(&self, path: &Path) -> bool {
        self.secrets.iter().any(|secrets| path.starts_with(secrets)) || self.is_exported_run(path)
    }

    fn is_exported_run(&self, path: &Path) -> bool {
        let is_archive = path.extension().is_some_and(|extension| extension == "tar");
        is_archive
            && path
                .file_stem()
                .is_some_and(|run| self.project.state().join("runs").join(run).is_dir())
    }

    pub(crate) fn is_data(&self, path: &Path) -> bool {
        self.data.iter().any(|data| path.starts_with(data))
    }
}

/// The files and directories in which the steps of a graph look up their secrets.
fn secret_paths(project: &ProjectDir, graph: &Graph) -> SortedSet<PathBuf> {
    let all = graph.tasks.iter().flat_map(|task| task.secrets.all());
    let declared = all.filter_map(|(source, name)| match source {
        SecretSource::Dotenv { file } => Some(project.root().join(file)),
        SecretSource::Files { folder } if !folder.is_empty() => {
            let dir = project.root().join(folder);
            // A folder such as `.` also holds the code, so exclude only the secret's own file.
            Some(if project.working_dir().starts_with(&dir) {
                dir.join(name)
            } else {
                dir
            })
        }
        _ => None,
    });
    let paths: SortedSet<PathBuf> = declared.collect();

    // If one of the paths is a link, its target holds the secrets and must be left out too.
    let real = paths.iter().filter_map(|path| path.canonicalize().ok());
    real.chain(paths.clone()).collect()
}
