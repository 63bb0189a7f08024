//! The checkpoints that the runs of a directory have saved.
//!
//! No run log references a checkpoint. A marker file next to the catalog names its run, its step
//! and its files.

use dagmar_storage::checkpoint::{CheckpointMarker, MARKERS_DIR, run_hash};
use dagmar_storage::markers::MarkerDir;
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::ids::{Digest, Fence, RunId};

use crate::Project;

/// The checkpoints of each step are listed oldest first.
pub fn list(project: &Project) -> Result<Vec<CheckpointMarker>, Error> {
    let names = MarkerDir::next_to(&project.catalog()).list(MARKERS_DIR)?;
    Ok(CheckpointMarker::parse_all(&names))
}

/// Removes the markers of these runs, but not their blobs.
pub fn forget<'a>(
    project: &Project,
    runs: impl IntoIterator<Item = &'a RunId>,
) -> Result<(), Error> {
    let runs: SortedSet<Digest> = runs.into_iter().map(run_hash).collect();
    let directory = MarkerDir::next_to(&project.catalog());
    for marker in list(project)? {
        if runs.contains(&marker.owner.run) {
            directory.remove(&marker.name())?;
        }
    }
    Ok(())
}

/// Removes the markers that the attempt with this fence, or a later one of the run, has written.
pub fn forget_since(project: &Project, run: &RunId, fence: Fence) -> Result<(), Error> {
    let directory = MarkerDir::next_to(&project.catalog());
    for marker in list(project)? {
        if marker.owner.run == run_hash(run) && marker.version.fence >= fence {
            directory.remove(&marker.name())?;
        }
    }
    Ok(())
}
