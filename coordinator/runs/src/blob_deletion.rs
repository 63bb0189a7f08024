//! Deletes unreferenced blobs for `dagmar rm` and garbage collection, without breaking the large
//! files that stay.
//!
//! A shared store keeps a large file as a list of chunks. Runs reference only the file, so every
//! chunk looks unreferenced, and several files can share one. Therefore the lists are deleted
//! first, and then only the chunks that no remaining list contains.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use dagmar_daemon::clock;
use dagmar_storage::transfer::CHUNKS_MAX;
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;

use crate::Retention;

/// How many blobs are deleted at a time. Requests that need one of them wait for the batch.
const BATCH_BLOBS: usize = 128;
/// Added to the present time to list all blobs, even if the clock of the store is ahead.
const CLOCK_MARGIN: Duration = Duration::from_secs(3_600);

/// Deletes each of the given blobs unless it is in use, and returns the deleted ones.
type DeleteUnused<'a> = &'a dyn Fn(&[Digest]) -> Result<Vec<Digest>, Error>;

/// Unreferenced blobs, and the progress of their deletion.
#[derive(Default)]
pub(crate) struct Garbage {
    blobs: HashSet<Digest>,
    /// For each large file in the store, those of its chunks that are in `blobs`.
    chunks_by_file: HashMap<Digest, Vec<Digest>>,
    /// All values of `chunks_by_file`.
    chunks: HashSet<Digest>,
    /// The blobs that have been deleted so far, even if [`Self::delete`] has failed since.
    pub(crate) deleted: HashSet<Digest>,
}

impl Garbage {
    /// Call it during a sweep. A list that is stored later has its chunks pinned by its uploader.
    pub fn new(backend: &impl Retention, blobs: HashSet<Digest>) -> Result<Garbage, Error> {
        let mut garbage = Garbage {
            blobs,
            ..Garbage::default()
        };
        if garbage.blobs.is_empty() {
            return Ok(garbage);
        }

        backend.visit_chunk_lists(&backend.chunked_files()?, &mut |list| {
            garbage.add_list(list.file(), list.chunks());
        })?;
        Ok(garbage)
    }

    fn add_list(&mut self, file: Digest, chunks: &[Digest]) {
        let unreferenced = chunks.iter().filter(|chunk| self.blobs.contains(chunk));
        let distinct: HashSet<Digest> = unreferenced.copied().collect();
        self.chunks.extend(&distinct);
        self.chunks_by_file.insert(file, Vec::from_iter(distinct));
    }

    pub fn delete(&mut self, delete_unused: DeleteUnused<'_>) -> Result<(), Error> {
        // Delete files first, then the chunks that no remaining file needs. A blob that is both
        // counts as a chunk: a forged list may be stored under the hash of another file's chunk,
        // and deleting the list would delete that chunk too.
        let files = Vec::from_iter(self.files());
        self.delete_in_batches(&files, delete_unused)?;

        let orphans = self.chunks_only_of(&self.deleted);
        self.delete_in_batches(&orphans, delete_unused)
    }

    fn delete_in_batches(
        &mut self,
        blobs: &[Digest],
        delete_unused: DeleteUnused<'_>,
    ) -> Result<(), Error> {
        for batch in blobs.chunks(BATCH_BLOBS) {
            self.deleted.extend(delete_unused(batch)?);
        }
        Ok(())
    }

    /// The unreferenced chunks that belong to no other files than these.
    fn chunks_only_of(&self, files: &HashSet<Digest>) -> Vec<Digest> {
        let mut exclusive = self.chunks.clone();
        for (file, chunks) in &self.chunks_by_file {
            if !files.contains(file) {
                for chunk in chunks {
                    exclusive.remove(chunk);
                }
            }
        }
        Vec::from_iter(exclusive)
    }

    /// What users count as files: everything but chunks.
    fn files(&self) -> impl Iterator<Item = Digest> {
        self.blobs.difference(&self.chunks).copied()
    }

    pub fn deleted_files(&self) -> Vec<Digest> {
        self.deleted.difference(&self.chunks).copied().collect()
    }

    /// The blobs that were in use. The chunks of a large file among them are left out.
    pub fn remaining(&self) -> Vec<Digest> {
        let mut remaining = self.chunks_only_of(&self.deleted);
        remaining.extend(self.files());
        remaining.retain(|blob| !self.deleted.contains(blob));
        remaining
    }

    /// What a later attempt has to look at after an error. That includes all chunks, because the
    /// failed batch may have deleted the lists that lead to them.
    pub fn unfinished(&self) -> Vec<Digest> {
        self.blobs.difference(&self.deleted).copied().collect()
    }

    pub fn remaining_file_count(&self) -> usize {
        let remaining = self.files().filter(|file| !self.deleted.contains(file));
        remaining.count()
    }

    /// The blobs whose bytes a deletion may free. A large file is represented by its chunks.
    pub fn contents(&self) -> Vec<Digest> {
        let mut contents = self.chunks_only_of(&self.blobs);
        let is_whole = |file: &Digest| !self.chunks_by_file.contains_key(file);
        contents.extend(self.files().filter(is_whole));
        contents
    }
}

/// Adds the chunks of the large files among `blobs`.
pub(crate) fn add_chunks(
    backend: &impl Retention,
    blobs: &mut HashSet<Digest>,
) -> Result<(), Error> {
    let mut large = backend.chunked_files()?;
    large.retain(|file| blobs.contains(file));
    let mut claimed = 0;
    backend.visit_chunk_lists(&large, &mut |list| {
        claimed += list.chunks().len();
        if claimed < CHUNKS_MAX {
            blobs.extend(list.chunks());
        }
    })?;
    if claimed < CHUNKS_MAX {
        return Ok(());
    }

    // Each forged list can name a million chunks, so of the rest, add only those that exist.
    let stored = backend.blobs_older_than(clock::system(clock::wall()) + CLOCK_MARGIN)?;
    let stored: HashSet<Digest> = stored.into_iter().collect();
    backend.visit_chunk_lists(&large, &mut |list| {
        blobs.extend(list.chunks().iter().filter(|chunk| stored.contains(*chunk)));
    })
}

#[cfg(test)]
mod tests {
    use dagmar_types::error::Code;

    use super::*;

    #[test]
    fn a_failed_batch_does_not_lose_track_of_chunks() {
        let [file, chunk] = [1, 2].map(|byte| Digest([byte; 32]));
        let mut garbage = Garbage {
            blobs: [file, chunk].into(),
            ..Garbage::default()
        };
        garbage.add_list(file, &[chunk]);

        let outage = Error::new(Code::StoreUnavailable, "outage");
        garbage.delete(&|_| Err(outage.clone())).unwrap_err();
        assert!(garbage.unfinished().contains(&chunk));
    }

    #[test]
    fn a_chunk_stays_while_any_list_has_it() {
        let [referenced, pinned, unused, first, second, third] =
            [1, 2, 3, 4, 5, 6].map(|byte| Digest([byte; 32]));
        let mut garbage = Garbage {
            blobs: [pinned, unused, first, second, third].into(),
            ..Garbage::default()
        };
        garbage.add_list(referenced, &[first]);
        garbage.add_list(pinned, &[second]);
        garbage.add_list(unused, &[first, second, third]);
        // This list is forged.
        garbage.add_list(first, &[second]);

        let delete_unused = |blobs: &[Digest]| {
            Ok(blobs
                .iter()
                .copied()
                .filter(|blob| *blob != pinned)
                .collect())
        };
        garbage.delete(&delete_unused).unwrap();
        assert_eq!(garbage.deleted, [unused, third].into());
        assert_eq!(garbage.deleted_files(), [unused]);
        assert_eq!(garbage.remaining_file_count(), 1);
    }
}
