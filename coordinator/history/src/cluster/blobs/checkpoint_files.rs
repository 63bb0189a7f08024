//! Files that no run log references: checkpoints, and the files of failed attempts.
//!
//! Each such tree of files has a marker file, whose name holds the run and the root of the tree.
//! Markers are in the shared store, where the next leader finds them, or else beside the blobs.
//! Call all of this outside the async runtime.

use dagmar_run_log::Submission;
use dagmar_storage::checkpoint::{
    self, CheckpointMarker, CheckpointOwner, CheckpointStore, CheckpointVersion, run_hash,
};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::ids::{Digest, RunId};

use super::ClusterBlobs;
use crate::sweep::UnloggedTree;

/// Holds a marker `RUN/ROOT` for each tree of a failed attempt, with a hash for the run.
const FAILED_FILES_DIR: &str = "kept";

impl ClusterBlobs {
    pub fn checkpoints(&self) -> Result<Vec<CheckpointMarker>, Error> {
        let names = self.list_markers(checkpoint::MARKERS_DIR)?;
        Ok(CheckpointMarker::parse_all(&names))
    }

    /// Commits or discards the checkpoint of a running step, which may upload a freed piece again.
    pub fn replace_checkpoint(
        &self,
        owner: CheckpointOwner,
        version: CheckpointVersion,
        root: Option<Digest>,
    ) -> Result<(), Error> {
        // The sweep begins before the markers are read, so it sees the pins of later checkpoints.
        let sweep = self.begin_checkpoint_sweep()?;
        owner.replace_with(self, version, root, |pieces| sweep.free(pieces))
    }

    /// Takes the checkpoints out of the submission of a transferred run, and commits them. Their
    /// version is below that of any lease, so they never replace a checkpoint that a worker of this
    /// cluster has written.
    pub fn import_checkpoints(&self, submission: &mut Submission) -> Result<(), Error> {
        let run = run_hash(&submission.run);
        let Some(transfer) = &mut submission.context.transfer else {
            return Ok(());
        };
        let version = CheckpointVersion::outside_of_leases();
        for checkpoint in transfer.checkpoints.drain(..) {
            if let Some(step) = checkpoint.key {
                CheckpointOwner { run, step }.replace(self, version, checkpoint.tree)?;
            }
        }
        Ok(())
    }

    pub fn register_failed_files(&self, run: &RunId, roots: &[Digest]) -> Result<(), Error> {
        for root in roots {
            self.add_marker(&format!("{FAILED_FILES_DIR}/{}/{root}", run_hash(run)))?;
        }
        Ok(())
    }

    /// The checkpoints and the files of failed attempts, of all runs. Few runs have any, so listing
    /// all is cheaper than a request for each run.
    pub fn unlogged_trees(&self) -> Result<Vec<UnloggedTree>, Error> {
        let mut trees = Vec::from_iter(self.checkpoints()?.iter().map(UnloggedTree::from));
        let names = self.list_markers(FAILED_FILES_DIR)?;
        trees.extend(names.iter().filter_map(|name| parse_failed_files(name)));
        Ok(trees)
    }

    /// Removes the markers of these runs.
    pub fn forget_unlogged_trees(&self, runs: &SortedSet<RunId>) -> Result<(), Error> {
        let runs: SortedSet<Digest> = runs.iter().map(run_hash).collect();
        for tree in self.unlogged_trees()? {
            if runs.contains(&tree.run) {
                self.remove_marker(&tree.marker)?;
            }
        }
        Ok(())
    }
}

fn parse_failed_files(name: &str) -> Option<UnloggedTree> {
    let (run, root) = name.split_once('/')?;
    Some(UnloggedTree {
        run: Digest::from_hex(run)?,
        root: Digest::from_hex(root)?,
        marker: format!("{FAILED_FILES_DIR}/{name}"),
    })
}

impl CheckpointStore for ClusterBlobs {
    fn list_markers(&self, directory: &str) -> Result<Vec<String>, Error> {
        match self.durable_shared_store() {
            Some(store) => self.runtime.block_on(store.list_after(directory, "")),
            None => self.local.list_markers(directory),
        }
    }

    fn add_marker(&self, name: &str) -> Result<(), Error> {
        match self.durable_shared_store() {
            Some(store) => self.runtime.block_on(store.put_marker(name)),
            None => self.local.add_marker(name),
        }
    }

    fn remove_marker(&self, name: &str) -> Result<(), Error> {
        match self.durable_shared_store() {
            Some(store) => self.runtime.block_on(store.remove_marker(name)),
            None => self.local.remove_marker(name),
        }
    }

    fn free_blobs(&self, blobs: &[Digest]) -> Result<(), Error> {
        self.begin_checkpoint_sweep()?.free(blobs)
    }
}
