//! Files that no run log references: checkpoints, and the files of failed attempts.

use std::collections::BTreeSet;

use dagmar_common::data::DataFile;
use dagmar_common::error::Error;
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::Submission;

use super::Blobs;
use crate::grpc::checkpoints;

impl Blobs {
    /// The listings of the checkpoints from which the steps of some runs would continue.
    pub fn current_checkpoints(&self, is_selected: impl Fn(&RunId) -> bool) -> BTreeSet<Digest> {
        checkpoints::of(&self.store, is_selected).into_iter().map(|(listing, _)| listing).collect()
    }

    /// The listings of all checkpoints of a run, and of the files of its failed attempts. Call it
    /// outside the async runtime.
    pub fn all_checkpoints(&self, run: &RunId) -> Result<Vec<Digest>, Error> {
        let listings = checkpoints::ever_of(&self.store, run)?.into_iter().chain(self.marked(run)?);
        Ok(listings.collect::<BTreeSet<_>>().into_iter().collect())
    }

    /// Records the checkpoints of a transferred run. Those from this cluster's own leases win.
    pub fn import_checkpoints(&self, submission: &mut Submission) -> Result<(), Error> {
        let run = submission.run.as_str();
        let Some(transfer) = &mut submission.context.transfer else { return Ok(()) };
        for (key, list) in transfer.checkpoints.drain(..).filter_map(|it| it.key.zip(it.manifest)) {
            // A record that points to anything but a listing would break every later deletion.
            DataFile::listed(&self.read(list)?)?;
            self.runtime.block_on(self.mark_checkpoint(run, list))?;
            checkpoints::keep(&self.store, key, (run, 0), Some(list))?;
        }
        Ok(())
    }

    /// Removes the checkpoint records of these runs.
    pub fn forget_kept(&self, runs: &BTreeSet<RunId>) -> Result<(), Error> {
        checkpoints::forget_runs(&self.store, runs)?;
        let Some(store) = self.shared_results() else { return Ok(()) };
        for run in runs {
            for list in self.marked(run)? {
                let mark = format!("{}/{list}", marks_of(run.as_str()));
                self.runtime.block_on(store.remove_file(&mark))?;
            }
        }
        Ok(())
    }

    /// Shares a listing with the other coordinators, since any of them may remove the run.
    pub(crate) async fn mark_checkpoint(&self, run: &str, list: Digest) -> Result<(), Error> {
        let Some(store) = self.shared_results() else { return Ok(()) };
        store.put_marker(&format!("{}/{list}", marks_of(run))).await
    }

    /// The listings of a run that any coordinator has recorded.
    fn marked(&self, run: &RunId) -> Result<Vec<Digest>, Error> {
        let Some(store) = self.shared_results() else { return Ok(Vec::new()) };
        let names = self.runtime.block_on(store.list_after(&marks_of(run.as_str()), ""))?;
        Ok(names.iter().filter_map(|name| Digest::from_hex(name)).collect())
    }
}

/// The shared store's directory with a marker for each listing of a run.
fn marks_of(run: &str) -> String {
    format!("kept/{}", Digest::of(run.as_bytes()))
}
