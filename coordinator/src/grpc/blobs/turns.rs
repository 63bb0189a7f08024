//! Mutual exclusion between deleting blobs and starting runs, so that no run starts without its
//! files.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::Blobs;
use dagmar_runs::blobs::each_of_project;

/// Longer than a client takes between querying for missing blobs and submitting.
const REMEMBERED_FOR: Duration = Duration::from_secs(3 * 3600);

#[derive(Default)]
pub struct Turns {
    /// Counts started runs. The lock is fair: a run waits for at most one batch of deletions.
    begun: RwLock<AtomicU64>,
    removed: Mutex<Vec<(Instant, Vec<Digest>)>>,
}

/// Held while a run starts. No `rm` deletes a blob meanwhile.
pub type RunStartGuard<'a> = RwLockReadGuard<'a, AtomicU64>;

impl Blobs {
    /// Blocks deletions while a run with this code snapshot starts. Fails if the snapshot has lost
    /// files since its upload. Call it outside the async runtime.
    pub fn lock_for_run_start(&self, snapshot: Option<Digest>) -> Result<RunStartGuard<'_>, Error> {
        let turn = self.turns.begun.blocking_read();
        turn.fetch_add(1, Ordering::Relaxed);
        if self.recently_removed().is_empty() {
            return Ok(turn);
        }
        let mut named = HashSet::new();
        if let Some(project) = snapshot {
            each_of_project(project, &|blob| self.read(blob), &mut |blob| _ = named.insert(blob))?;
        }
        let mut doubtful: Vec<Digest> = Vec::new();
        for (_, blobs) in self.recently_removed().iter() {
            doubtful.extend(blobs.iter().filter(|blob| named.remove(*blob)));
        }
        if self.sizes(&doubtful)?.len() == doubtful.len() {
            return Ok(turn);
        }
        Err(Error::new(Code::FilesMissing, "files of this project have just been removed")
            .with_detail("a removed run had the same files")
            .with_help("the same again    sends the files again"))
    }

    /// Blocks runs from starting, and returns how many have started so far. Call it outside the
    /// async runtime.
    pub fn lock_for_deletion(&self) -> (RwLockWriteGuard<'_, AtomicU64>, u64) {
        let turn = self.turns.begun.blocking_write();
        let begun = turn.load(Ordering::Relaxed);
        (turn, begun)
    }

    /// Recently deleted blobs that a client may still believe to exist, with their deletion times.
    pub(crate) fn recently_removed(&self) -> MutexGuard<'_, Vec<(Instant, Vec<Digest>)>> {
        let mut removed = self.turns.removed.lock().unwrap_or_else(PoisonError::into_inner);
        removed.retain(|(at, blobs)| !blobs.is_empty() && at.elapsed() < REMEMBERED_FOR);
        removed
    }
}
