//! Where in its project a pipeline is compiled.
//!
//! A user can run `dagmar` in any subdirectory, but a run records its files relative to the
//! project's root. This module converts between the two.

use std::path::{Path, PathBuf};

use dagmar_types::graph::ProjectDefaults;
use dagmar_types::project_path;

/// The project of a pipeline. The default value describes a process in the root directory, for which
/// all paths stay as they are given.
#[derive(Clone, Debug, Default)]
pub struct SourceProject {
    pub root: PathBuf,
    /// The directory of this process, relative to `root`. It differs from `defaults.base_dir` if a
    /// run is retried from another directory.
    pub subdirectory: String,
    pub defaults: ProjectDefaults,
}

impl SourceProject {
    /// The name of a file in the record of a run, which is the same from every directory.
    pub fn recorded_name(&self, path: &Path) -> String {
        match path.strip_prefix(&self.root) {
            Ok(inside) if !self.subdirectory.is_empty() => inside.display().to_string(),
            _ => project_path::from_root(&self.subdirectory, &path.to_string_lossy()),
        }
    }

    /// The path from the directory of this process to the pipeline's base directory; empty if they
    /// are the same.
    pub fn path_to_base(&self) -> PathBuf {
        if self.subdirectory == self.defaults.base_dir {
            return PathBuf::new();
        }
        project_path::from_directory(&self.subdirectory, &self.defaults.base_dir).into()
    }
}
