//! Files that no run log references: checkpoints, and the files of failed attempts.

use std::collections::BTreeSet;

use dagmar_common::error::Error;
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::Submission;
use dagmar_storage::tree::Tree;

use super::{ClusterBlobs, checkpoints};

const MARKERS_DIR: &str = "kept";

impl ClusterBlobs {
    /// The listings of the checkpoints from which the steps of some runs would continue.
    pub fn current_checkpoints(&self, is_selected: impl Fn(&RunId) -> bool) -> BTreeSet<Digest> {
        checkpoints::current(&self.store, is_selected)
            .into_iter()
            .map(|(listing, _)| listing)
            .collect()
    }

    /// The listings of all checkpoints of a run, and of the files of its failed attempts. Call it
    /// outside the async runtime.
    pub fn checkpoints_of(&self, run: &RunId) -> Result<Vec<Digest>, Error> {
        let listings = checkpoints::history(&self.store, run)?
            .into_iter()
            .chain(self.shared_checkpoints(run)?);
        Ok(listings.collect::<BTreeSet<_>>().into_iter().collect())
    }

    /// Records the checkpoints of a transferred run. Those from this cluster's own leases win.
    pub fn import_checkpoints(&self, submission: &mut Submission) -> Result<(), Error> {
        let run = submission.run.as_str();
        let Some(transfer) = &mut submission.context.transfer else {
            return Ok(());
        };
        for checkpoint in transfer.checkpoints.drain(..) {
            let (Some(key), Some(listing)) = (checkpoint.key, checkpoint.tree) else {
                continue;
            };
            // A record that points to anything but a listing would break every later deletion.
            Tree::load_root(self, listing)?;
            self.runtime.block_on(self.share_checkpoint(run, listing))?;
            checkpoints::save(&self.store, key, run, 0, Some(listing))?;
        }
        Ok(())
    }

    /// Like [`checkpoints_of`](Self::checkpoints_of), for all runs.
    pub fn all_checkpoints(&self) -> Result<Vec<Digest>, Error> {
        let markers = self.all_markers()?;
        let shared = markers
            .iter()
            .filter_map(|name| Digest::from_hex(name.rsplit('/').next()?));
        let listings = checkpoints::all_histories(&self.store)?
            .into_iter()
            .chain(shared);
        Ok(listings.collect::<BTreeSet<_>>().into_iter().collect())
    }

    /// Removes this coordinator's checkpoint records of these runs.
    pub fn remove_local_checkpoints(&self, runs: &BTreeSet<RunId>) -> Result<(), Error> {
        checkpoints::remove_runs(&self.store, runs)
    }

    pub fn remove_shared_checkpoints(&self, runs: &BTreeSet<RunId>) -> Result<(), Error> {
        let Some(store) = self.shared_store() else {
            return Ok(());
        };
        let directories: BTreeSet<String> =
            runs.iter().map(|run| marker_dir(run.as_str())).collect();
        for marker in self.all_markers()? {
            if marker
                .rsplit_once('/')
                .is_some_and(|(dir, _)| directories.contains(dir))
            {
                self.runtime.block_on(store.remove_file(&marker))?;
            }
        }
        Ok(())
    }

    /// The markers of all runs. Few runs have any, so this is cheaper than a request for each run.
    fn all_markers(&self) -> Result<Vec<String>, Error> {
        let Some(store) = self.shared_store() else {
            return Ok(Vec::new());
        };
        let names = self.runtime.block_on(store.list_after(MARKERS_DIR, ""))?;
        Ok(names
            .iter()
            .map(|name| format!("{MARKERS_DIR}/{name}"))
            .collect())
    }

    /// Shares a listing with the other coordinators, since any of them may remove the run.
    pub(crate) async fn share_checkpoint(&self, run: &str, listing: Digest) -> Result<(), Error> {
        let Some(store) = self.shared_store() else {
            return Ok(());
        };
        store
            .put_marker(&format!("{}/{listing}", marker_dir(run)))
            .await
    }

    /// The listings of a run that any coordinator has recorded.
    fn shared_checkpoints(&self, run: &RunId) -> Result<Vec<Digest>, Error> {
        let Some(store) = self.shared_store() else {
            return Ok(Vec::new());
        };
        let names = self
            .runtime
            .block_on(store.list_after(&marker_dir(run.as_str()), ""))?;
        Ok(names
            .iter()
            .filter_map(|name| Digest::from_hex(name))
            .collect())
    }
}

/// The shared store's directory with a marker for each listing of a run.
fn marker_dir(run: &str) -> String {
    format!("{MARKERS_DIR}/{}", Digest::of(run.as_bytes()))
}
