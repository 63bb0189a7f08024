//! Reads and writes `.dagmar/registry` and `.dagmar/lineage`.
//!
//! The registry holds a project's aliases and invalidated runs. The lineage files record what
//! removed runs were built from, so that an invalidation can still be followed through them.
//!
//! The registry is one file that is replaced atomically, so only writers need the lock on its
//! directory.

use std::fs::File;

use dagmar_history::Archive;
use dagmar_history::store::LineageFiles;
use dagmar_results::{RegistryChange, ResultRegistry};
use dagmar_runs::results::invalidation;
use dagmar_storage::files;
use dagmar_types::error::{Error, shell_quote};
use dagmar_types::ids::RunId;

use crate::Project;
use crate::directories::{create_in_state, file_names, lock};

const REGISTRY_DIR: &str = "registry";
const REGISTRY_FILE: &str = "current";
const LINEAGE_DIR: &str = "lineage";

pub(crate) fn read(project: &Project) -> Result<ResultRegistry, Error> {
    let path = project.state_dir().join(REGISTRY_DIR).join(REGISTRY_FILE);
    let Some(bytes) = files::read_if_exists(&path)? else {
        return Ok(ResultRegistry::default());
    };
    let name = shell_quote(&path.to_string_lossy());
    ResultRegistry::from_bytes(&bytes, &name).map_err(|error| {
        error.with_help(format!(
            "rm {name}    forgets all aliases and invalidations"
        ))
    })
}

pub(crate) fn change(
    project: &Project,
    changes: impl IntoIterator<Item = RegistryChange>,
) -> Result<(), Error> {
    let directory = create_in_state(project, REGISTRY_DIR)?;
    let _lock = lock(&directory)?;
    let mut registry = read(project)?;
    for change in changes {
        registry.apply(change)?;
    }
    files::replace_durably(&directory.join(REGISTRY_FILE), &registry.to_bytes())
}

/// Marks a run that has just been archived as stale, if it has used an invalidated or stale run.
pub(crate) fn mark_if_stale(project: &Project, run: &RunId) -> Result<(), Error> {
    let registry = read(project)?;
    if !registry.has_marks() {
        return Ok(());
    }
    let Some(archive) = Archive::newest(&project.history(), run)? else {
        return Ok(());
    };
    let changes = invalidation::changes_for_ended_run(&registry, archive.run_log()?)?;
    if changes.is_empty() {
        return Ok(());
    }
    change(project, changes)
}

/// Keeps other processes from removing runs or moving aliases, until the result is dropped.
pub(crate) fn lock_removals(project: &Project) -> Result<Option<File>, Error> {
    // A directory without runs has nothing to protect, and should not become a project.
    if !project.history().runs_dir().is_dir() {
        return Ok(None);
    }
    lock(&create_in_state(project, LINEAGE_DIR)?).map(Some)
}

impl LineageFiles for Project {
    fn lineage_file_names(&self) -> Result<Vec<String>, Error> {
        let directory = self.state_dir().join(LINEAGE_DIR);
        if !directory.try_exists().unwrap_or(true) {
            return Ok(Vec::new());
        }
        file_names(&directory)
    }

    fn read_lineage_file(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        files::read_if_exists(&self.state_dir().join(LINEAGE_DIR).join(name))
    }

    fn write_lineage_file(&self, name: &str, bytes: Vec<u8>) -> Result<(), Error> {
        files::replace_durably(&create_in_state(self, LINEAGE_DIR)?.join(name), &bytes)
    }

    fn remove_lineage_file(&self, name: &str) -> Result<(), Error> {
        files::remove_if_exists(&self.state_dir().join(LINEAGE_DIR).join(name))
    }
}
