//! What tasks get from the project in which their pipeline is submitted.
//!
//! A pipeline may be submitted from a subdirectory, while workers start at the root of the project.
//! So its paths are rebased onto that root: from `ml/`, `.env` becomes `ml/.env`.

use bincode::{Decode, Encode};

use super::{CompositeMode, Graph, PythonEnvironment, SecretSource};
use crate::project_path;

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ProjectDefaults {
    /// The directory in the project at which the paths of the pipeline start; empty for the root.
    pub base_dir: String,
    /// The file that lists the packages for tasks that do not choose their own Python environment:
    /// a `uv.lock`, or a script with inline dependencies (PEP 723). It is relative to `base_dir`.
    pub packages_file: Option<String>,
}

impl PythonEnvironment {
    /// The environment of a [`ProjectDefaults::packages_file`].
    pub fn from_packages_file(file: String) -> Self {
        let mut environment = PythonEnvironment::default();
        if file.ends_with(".py") {
            environment.requirements = file;
        } else {
            environment.lockfile = file;
        }
        environment
    }
}

impl Graph {
    /// Makes the tasks of a newly compiled graph run in `base_dir` instead of the project's root.
    pub fn rebase_tasks(&mut self, base_dir: &str) {
        if base_dir.is_empty() {
            return;
        }
        for task in &mut self.tasks {
            let environment = &mut task.environment;
            let own = environment.working_dir.as_deref().unwrap_or_default();
            environment.working_dir = Some(project_path::from_root(base_dir, own));
            base_dir.clone_into(&mut environment.base_dir);
        }
        for composite in &mut self.composites {
            if let CompositeMode::Dynamic { defaults, .. } = &mut composite.mode {
                base_dir.clone_into(&mut defaults.project.base_dir);
            }
        }
    }

    /// Rebases the paths of the files and folders from which secrets are read. This is separate
    /// from [`Self::rebase_tasks`], because a generated section inherits these paths already
    /// rebased.
    pub fn rebase_secret_files(&mut self, base_dir: &str) {
        for task in &mut self.tasks {
            rebase_source(&mut task.secrets.source, base_dir);
            for (source, _) in &mut task.secrets.other_sources {
                rebase_source(source, base_dir);
            }
        }
        for composite in &mut self.composites {
            if let CompositeMode::Dynamic { defaults, .. } = &mut composite.mode {
                rebase_source(&mut defaults.secrets, base_dir);
            }
        }
    }
}

fn rebase_source(source: &mut SecretSource, base_dir: &str) {
    // An empty folder stands for the worker's credentials directory, which is not in the project.
    if let SecretSource::Dotenv { file: path } | SecretSource::Files { folder: path } = source
        && !path.is_empty()
    {
        *path = project_path::from_root(base_dir, path);
    }
}
