//! Retries the deletions that `dagmar rm` had to postpone because the blobs were pinned: an upload
//! or a running step may have been about to use them.
//!
//! Each such removal stores a list of their hashes, which outlives this coordinator. The leader
//! tries them again until each is deleted, or has turned out to belong to another run. Call all of
//! this outside the async runtime.

use std::time::{Duration, Instant};

use dagmar_storage::SharedStore;
use dagmar_types::error::Error;
use dagmar_types::ids::{Digest, Term};
use parking_lot::Mutex;

use super::ClusterBlobs;

const NOTES_DIR: &str = "to-delete";
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// An attempt that fails may have read all runs first.
const ERROR_INTERVAL: Duration = Duration::from_secs(300);

/// Keeps a leader from listing the notes while there are none.
#[derive(Default)]
pub(super) struct DeferredDeletions(Mutex<Schedule>);

#[derive(Default)]
struct Schedule {
    /// The term of the last attempt. Other leaders may have left notes since.
    term: Option<Term>,
    next_attempt: Option<Instant>,
}

impl DeferredDeletions {
    fn retry_after(&self, delay: Duration) {
        let at = Instant::now() + delay;
        let mut schedule = self.0.lock();
        let planned = schedule.next_attempt.unwrap_or(at);
        schedule.next_attempt = Some(planned.min(at));
    }

    /// Returns false if no attempt is due.
    fn begin_attempt(&self, term: Term) -> bool {
        let mut schedule = self.0.lock();
        let is_new_term = schedule.term.replace(term) != Some(term);
        let due = schedule.next_attempt.take_if(|at| *at <= Instant::now());
        is_new_term || due.is_some()
    }
}

impl ClusterBlobs {
    pub fn delete_later(&self, blobs: &[Digest]) -> Result<(), Error> {
        let path = format!("{NOTES_DIR}/{}", unique_name()?);
        let store = self.notes_store()?;
        self.runtime
            .block_on(store.put_bytes(&path, encode_hashes(blobs)))?;
        self.deferred.retry_after(RETRY_INTERVAL);
        Ok(())
    }

    /// On the leader, passes the deferred blobs to `delete` if that is due. `delete` returns those
    /// that have to wait longer.
    pub fn retry_deferred(
        &self,
        delete: impl FnOnce(&[Digest]) -> Result<Vec<Digest>, Error>,
    ) -> Result<(), Error> {
        let Some(term) = self.runtime.block_on(self.leading_term())? else {
            return Ok(());
        };
        if !self.deferred.begin_attempt(term) {
            return Ok(());
        }
        self.process_notes(delete)
            .inspect_err(|_| self.deferred.retry_after(ERROR_INTERVAL))
    }

    fn process_notes(
        &self,
        delete: impl FnOnce(&[Digest]) -> Result<Vec<Digest>, Error>,
    ) -> Result<(), Error> {
        let store = self.notes_store()?;
        let mut notes = Vec::new();
        let mut blobs = Vec::new();
        let read = store.read_by_digest(NOTES_DIR, |name, bytes| {
            notes.push(format!("{NOTES_DIR}/{name}"));
            blobs.extend(decode_hashes(&bytes));
        });
        self.runtime.block_on(read)?;
        if notes.is_empty() {
            return Ok(());
        }

        let waiting = delete(&blobs)?;
        // Nothing was deleted and there are no notes to merge, so the existing note is still right.
        if waiting == blobs && notes.len() == 1 {
            self.deferred.retry_after(RETRY_INTERVAL);
            return Ok(());
        }
        // Write the new note before removing the old ones, so that a crash in between forgets
        // nothing.
        if !waiting.is_empty() {
            self.delete_later(&waiting)?;
        }
        for note in notes {
            self.runtime.block_on(store.remove_file(&note))?;
        }
        Ok(())
    }

    /// The shared store, or else the directory above the blobs.
    fn notes_store(&self) -> Result<SharedStore, Error> {
        if let Some(store) = self.durable_shared_store() {
            return Ok(store.clone());
        }
        let parent = self.local.root().join("..");
        let parent = parent
            .canonicalize()
            .map_err(|error| Error::storage("open", &parent, &error))?;
        SharedStore::open(&format!("file://{}", parent.display()))
    }
}

/// A random name for a file of hashes.
pub(super) fn unique_name() -> Result<Digest, Error> {
    Ok(Digest::of(&dagmar_api::new_request_id()?.0.to_le_bytes()))
}

/// There is no checksum, because a wrong hash matches no blob, and so has no effect.
pub(super) fn encode_hashes(blobs: &[Digest]) -> Vec<u8> {
    blobs.iter().flat_map(|blob| blob.0).collect()
}

pub(super) fn decode_hashes(bytes: &[u8]) -> Vec<Digest> {
    let (hashes, _) = bytes.as_chunks();
    hashes.iter().copied().map(Digest).collect()
}
