//! The storage operations of garbage collection: listing blobs, reading lists of chunks, and
//! deleting. The methods of [`ClusterBlobs`] block, so call them outside the async runtime.
//!
//! A shared store has a large file as a list of chunks. The list has the name of the file, and each
//! chunk is an ordinary blob.

use std::time::SystemTime;

use dagmar_storage::SharedStore;
use dagmar_storage::transfer::ChunkList;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use futures_util::future::try_join;
use futures_util::{StreamExt as _, stream};

use super::ClusterBlobs;

/// The lists of chunks that are requested at a time.
pub(super) const CONCURRENT_LISTS: usize = 16;

impl ClusterBlobs {
    /// The blobs, chunks and large files that were stored before this time.
    pub fn older_than(&self, cutoff: SystemTime) -> Result<Vec<Digest>, Error> {
        let Some(shared) = &self.shared else {
            return self.local.older_than(cutoff);
        };
        let listed = try_join(shared.store.older_than(cutoff), shared.store.list_chunked());
        let (mut blobs, large_files) = self.runtime.block_on(listed)?;
        for (file, stored_at) in large_files {
            if stored_at < cutoff {
                blobs.push(file);
            }
        }
        Ok(blobs)
    }

    pub fn chunked_files(&self) -> Result<Vec<Digest>, Error> {
        let Some(shared) = &self.shared else {
            return Ok(Vec::new());
        };
        let files = self.runtime.block_on(shared.store.list_chunked())?;
        Ok(files.into_iter().map(|(file, _)| file).collect())
    }

    /// Passes the list of chunks of each file to `visit`, in any order. Files that are not chunked
    /// are skipped.
    pub fn visit_chunk_lists(
        &self,
        files: &[Digest],
        visit: &mut dyn FnMut(&ChunkList),
    ) -> Result<(), Error> {
        let Some(shared) = &self.shared else {
            return Ok(());
        };
        let reads = files.iter().map(|file| read_list(&shared.store, *file));
        let mut lists = stream::iter(reads).buffer_unordered(CONCURRENT_LISTS);
        while let Some(list) = self.runtime.block_on(lists.next()) {
            if let Some(list) = list? {
                visit(&list);
            }
        }
        Ok(())
    }
}

/// A damaged list stops all deletions, since any blob could be one of its chunks.
async fn read_list(store: &SharedStore, file: Digest) -> Result<Option<ChunkList>, Error> {
    match store.chunk_list(file).await {
        Err(error) if error.code == Code::Damaged => Err(error.with_help(format!(
            "restore the object chunk-lists/{file:.2}/{file} of this namespace in {}, \
             or delete it to give up that file",
            store.url()
        ))),
        result => result,
    }
}

/// Deletes the blob or the list of each name, but not the chunks of a list.
pub(super) async fn remove(store: &SharedStore, names: &[Digest]) -> Result<(), Error> {
    try_join(store.remove(names), store.remove_chunk_lists(names)).await?;
    Ok(())
}
