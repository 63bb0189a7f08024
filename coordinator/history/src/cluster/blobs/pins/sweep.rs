//! Deletes the blobs that garbage collection, `dagmar rm` or the commit of a checkpoint has found
//! unreferenced, unless they are pinned. Call all of this outside the async runtime.
//!
//! Only the leader sweeps. It records each batch in the store before deleting it, so that a new
//! leader knows which deletions may still take effect. The parent module explains the protocol.

use dagmar_raft::member::Tenure;
use dagmar_raft_io::handle::leader_changed_error;
use dagmar_state_machine::State;
use dagmar_storage::SharedStore;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RunId, Term};
use dagmar_types::time::WallTime;
use tokio::time::{Instant, sleep_until};

use super::table::PinTable;
use super::{BATCH_TIMEOUT, Pins, announcement_path, withdraw};
use crate::cluster::blobs::deferred::{encode_hashes, unique_name};
use crate::cluster::blobs::{ClusterBlobs, list_and_delete};
use crate::sweep::Sweep;

/// The pieces of a checkpoint that are announced and deleted at a time.
const BATCH_PIECES: usize = 128;
const PAUSED_MESSAGE: &str =
    "files cannot be deleted while a retry or a deployment is being prepared";

pub struct ClusterSweep<'a> {
    blobs: &'a ClusterBlobs,
    pins: &'a Pins,
    /// Identifies this sweep in the [`PinTable`].
    id: u64,
    /// The Raft term in which the sweep began. It must not delete from the store in a later term,
    /// because another leader may have granted pins in between.
    term: Term,
    /// A run with a lease from an earlier leader, which may have pinned any blob there.
    inherited_run: Option<RunId>,
}

impl ClusterBlobs {
    /// Begins a sweep that spares only what is pinned from now on.
    pub(crate) fn begin_checkpoint_sweep(&self) -> Result<ClusterSweep<'_>, Error> {
        let pins = self.required_pins()?;
        let term = self.runtime.block_on(pins.confirm_term())?;
        self.runtime.block_on(pins.read_announcements(term))?;
        let id = pins.table().begin_checkpoint_sweep();
        Ok(ClusterSweep {
            blobs: self,
            pins,
            id,
            term,
            inherited_run: None,
        })
    }

    pub fn begin_sweep(&self) -> Result<ClusterSweep<'_>, Error> {
        let pins = self.required_pins()?;
        let namespace = pins.driver.namespace().clone();
        let find_inherited = move |state: &State, tenure: Tenure| {
            let view = state.within(&namespace);
            view.run_leased_before(tenure.first_index).cloned()
        };

        self.runtime.block_on(async {
            let driver = pins.driver.cluster();
            let (tenure, inherited_run) = driver.read_as_leader(find_inherited).await?;
            // Read the announcements of earlier leaders before this sweep writes its own. Otherwise
            // the first pin of this term would mistake ours for theirs, and wait needlessly.
            pins.read_announcements(tenure.term).await?;
            pins.release_ended().await?;
            Ok(ClusterSweep {
                blobs: self,
                pins,
                id: pins.wait_for(PAUSED_MESSAGE, PinTable::begin_sweep).await?,
                term: tenure.term,
                inherited_run,
            })
        })
    }
}

impl Sweep for ClusterSweep<'_> {
    fn obstacle(&self) -> Option<String> {
        if let Some(run) = &self.inherited_run {
            return Some(format!(
                "a step of {run} started under an earlier leader, and may need any file until it ends"
            ));
        }
        let has_overflowed = self.pins.table().has_overflowed(self.id);
        has_overflowed.then(|| "live runs and uploads use too many files to tell which".to_owned())
    }

    fn unused(&self, blobs: &[Digest], _since: WallTime) -> Result<Vec<Digest>, Error> {
        if self.inherited_run.is_some() {
            return Ok(Vec::new());
        }
        Ok(self.pins.table().unpinned(self.id, blobs))
    }

    fn delete_unused(&self, blobs: &[Digest], since: WallTime) -> Result<Vec<Digest>, Error> {
        if self.unused(blobs, since)?.is_empty() {
            return Ok(Vec::new());
        }
        self.delete_unpinned(blobs)
    }
}

impl ClusterSweep<'_> {
    /// Deletes the pieces of a replaced checkpoint.
    pub fn free(&self, pieces: &[Digest]) -> Result<(), Error> {
        for batch in pieces.chunks(BATCH_PIECES) {
            self.delete_unpinned(batch)?;
        }
        Ok(())
    }

    fn delete_unpinned(&self, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        let begin = |table: &mut PinTable| table.begin_batch(self.id, blobs);
        let runtime = &self.blobs.runtime;
        let batch = runtime.block_on(self.pins.wait_for(PAUSED_MESSAGE, begin))?;

        let deleted = self.delete(&batch);
        self.pins.table().end_batch(self.id);
        deleted?;
        Ok(batch)
    }

    fn delete(&self, batch: &[Digest]) -> Result<(), Error> {
        if let Some(shared) = &self.blobs.shared {
            let deletion = self.announce_and_delete(&shared.store, batch);
            self.blobs.runtime.block_on(deletion)?;
        }
        self.blobs.local.remove(batch)
    }

    async fn announce_and_delete(
        &self,
        store: &SharedStore,
        batch: &[Digest],
    ) -> Result<(), Error> {
        let name = unique_name()?;
        let hashes = encode_hashes(batch);
        store.put_bytes(&announcement_path(name), hashes).await?;

        // If this coordinator still leads after the announcement, every successor will find it.
        let deadline = Instant::now() + BATCH_TIMEOUT;
        if self.pins.confirm_term().await.ok() != Some(self.term) {
            withdraw(store, name).await;
            return Err(leader_changed_error());
        }

        // The deadline is checked first, so that a process that was suspended sends nothing more.
        let deleted = tokio::select! {
            biased;
            () = sleep_until(deadline) => Err(timeout_error(store)),
            deleted = list_and_delete::remove(store, batch) => deleted,
        };
        // After an error, a DELETE may still reach the store. Keep the announcement, and delay pins
        // on these blobs, until that request can no longer take effect.
        match deleted {
            Ok(()) => withdraw(store, name).await,
            Err(_) => self.pins.let_settle(store, name, batch),
        }
        deleted
    }
}

impl Drop for ClusterSweep<'_> {
    fn drop(&mut self) {
        let mut table = self.pins.table();
        // A batch is still open only after a panic.
        table.end_batch(self.id);
        table.end_sweep(self.id);
    }
}

fn timeout_error(store: &SharedStore) -> Error {
    let message = format!(
        "{} did not delete a batch of files within {} seconds",
        store.url(),
        BATCH_TIMEOUT.as_secs()
    );
    Error::new(Code::StoreUnavailable, message).with_help("dagmar doctor    checks the store")
}
