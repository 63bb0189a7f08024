//! Stores and loads chunk lists. A large file is kept as separate chunks, and the object
//! `chunk-lists/XX/HASH` lists them under the hash of the whole file.
//!
//! Anybody who may upload can claim any list for any hash. The first list is accepted unread, since
//! readers verify the whole file anyway. It is replaced only by a list that has been verified. So a
//! forged list cannot replace the true one, and cannot keep the true one out, unless that
//! repeats too many chunks to be verified.

use std::time::SystemTime;

use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use object_store::path::Path as Key;
use object_store::{Error as StoreError, GetOptions, GetResult, PutMode, PutOptions};
use tokio::sync::Mutex;

use super::blobs::confirms;
use super::{MAX_CONCURRENCY, SharedStore};
use crate::transfer::{
    self, BlobTransport as _, Bytes, ChunkList, LIST_BYTES_MAX, for_each_concurrent, retry,
};

const LISTS_DIR: &str = "chunk-lists";
/// How many chunks are looked up before the result is examined.
const CHECKED_CHUNKS: usize = 256;
/// A list of this size describes a file of 8 GiB.
const SHORT_LIST_BYTES_MAX: u64 = 64 << 10;
/// Verifying a list reads at most 16 GiB more than its distinct chunks hold.
const REPEATED_CHUNKS_MAX: usize = 4_096;

/// This process loads one long list at a time, since each can have 32 MiB. Callers that read many
/// lists must drop each one before they wait for anything else.
static LONG_LIST_LOCK: Mutex<()> = Mutex::const_new(());

impl SharedStore {
    /// The list of a large file. Fails with [`Code::Damaged`] if it is malformed.
    pub async fn chunk_list(&self, file: Digest) -> Result<Option<ChunkList>, Error> {
        retry(|| self.request_chunk_list(file)).await
    }

    /// The distinct chunks of a file. Empty if it has no list, or a malformed one.
    pub async fn chunks_of(&self, file: Digest) -> Result<Vec<Digest>, Error> {
        let list = self.readable_chunk_list(file).await?;
        let chunks = list.iter().flat_map(ChunkList::blobs);
        Ok(chunks.map(|chunk| chunk.blob).collect())
    }

    /// All files that have a list, each with the time when that was stored.
    pub async fn list_chunked(&self) -> Result<Vec<(Digest, SystemTime)>, Error> {
        self.list_by_hash(LISTS_DIR).await
    }

    /// Deletes lists, but not their chunks, which other files may share. Missing lists are ignored.
    pub async fn remove_chunk_lists(&self, files: &[Digest]) -> Result<(), Error> {
        let remove = |file| async move { self.delete(&self.list_key(file)).await };
        for_each_concurrent(MAX_CONCURRENCY, files, remove, Ok).await
    }

    /// The size of a large file, if the store has its list and all of its chunks.
    ///
    /// A list can have 32 MiB. So files that are checked side by side share a `turn`, which admits
    /// one of them at a time to load its list and to look up its chunks.
    pub(super) async fn size_of_chunked(
        &self,
        file: Digest,
        turn: &Mutex<()>,
    ) -> Result<Option<u64>, Error> {
        let key = self.list_key(file);
        let Some(object) = retry(|| self.request_object(&key, GetOptions::new())).await? else {
            return Ok(None);
        };
        let _turn = turn.lock().await;
        let list = match self.load_list(file, object).await {
            Ok(list) => Some(list),
            // The server may have closed the connection during the wait.
            Err(_) => self.readable_chunk_list(file).await?,
        };
        let Some(list) = list else {
            return Ok(None);
        };

        // Stop early, because a forged list can name a million chunks that do not exist.
        for chunks in list.blobs().chunks(CHECKED_CHUNKS) {
            if !self.absent(chunks).await?.is_empty() {
                return Ok(None);
            }
        }
        Ok(Some(list.size()))
    }

    async fn readable_chunk_list(&self, file: Digest) -> Result<Option<ChunkList>, Error> {
        match self.chunk_list(file).await {
            Err(error) if error.code == Code::Damaged => Ok(None),
            result => result,
        }
    }

    /// Reads a list. A malformed one is read a second time, since the fault may be on the way.
    pub(super) async fn request_chunk_list(
        &self,
        file: Digest,
    ) -> Result<Option<ChunkList>, Error> {
        match self.read_list_once(file).await {
            Err(error) if error.code == Code::Damaged => self.read_list_once(file).await,
            result => result,
        }
    }

    async fn read_list_once(&self, file: Digest) -> Result<Option<ChunkList>, Error> {
        let key = self.list_key(file);
        let Some(object) = self.request_object(&key, GetOptions::new()).await? else {
            return Ok(None);
        };
        self.load_list(file, object).await.map(Some)
    }

    async fn load_list(&self, file: Digest, object: GetResult) -> Result<ChunkList, Error> {
        if object.meta.size > LIST_BYTES_MAX as u64 {
            let key = self.list_key(file);
            let message = format!("{key} in {} is too large for a list of chunks", self.url);
            return Err(Error::new(Code::Damaged, message));
        }
        let _turn = if object.meta.size > SHORT_LIST_BYTES_MAX {
            Some(LONG_LIST_LOCK.lock().await)
        } else {
            None
        };
        ChunkList::from_bytes(file, &self.body_of(object).await?)
    }

    /// Stores a list. If the store has a different one for the file, the new list is verified
    /// first.
    pub(super) async fn store_chunk_list(&self, list: &ChunkList) -> Result<(), Error> {
        // Reading first also protects a true list on a server that ignores conditions.
        match self.request_chunk_list(list.file()).await {
            Ok(Some(stored)) if stored == *list => return Ok(()),
            Ok(None) => return self.write_list(list, PutMode::Create).await,
            Err(error) if error.code != Code::Damaged => return Err(error),
            Ok(Some(_)) | Err(_) => {}
        }
        self.check_repetitions(list)?;
        transfer::verify_list(self, list).await?;
        self.write_list(list, PutMode::Overwrite).await
    }

    /// Without this limit, one uploaded chunk and a list that repeats it cause terabytes of reads.
    fn check_repetitions(&self, list: &ChunkList) -> Result<(), Error> {
        if list.chunks().len() - list.blobs().len() <= REPEATED_CHUNKS_MAX {
            return Ok(());
        }
        let key = self.list_key(list.file());
        let message = format!("{key} in {} has another list of chunks", self.url);
        Err(Error::new(Code::Damaged, message)
            .with_detail("the new list repeats too many chunks to be verified")
            .with_help("if the file cannot be downloaded, delete that object and upload again"))
    }

    async fn write_list(&self, list: &ChunkList, mode: PutMode) -> Result<(), Error> {
        let key = self.list_key(list.file());
        let bytes = Bytes::from(list.to_bytes());
        let put = |mode| {
            let options = PutOptions {
                mode,
                extensions: self.transfer_extensions(),
                ..PutOptions::default()
            };
            let request = self.store.put_opts(&key, bytes.clone().into(), options);
            self.while_mounted(async { Ok(request.await) })
        };

        let mut response = put(mode).await?;
        // The user has set `AWS_CONDITIONAL_PUT=disabled` for a server without conditions.
        if matches!(response, Err(StoreError::NotImplemented { .. })) {
            transfer::verify_list(self, list).await?;
            response = put(PutMode::Overwrite).await?;
        }
        match response {
            Ok(response) if confirms(&response, Digest::of(&bytes), &bytes) => return Ok(()),
            Ok(_) | Err(StoreError::AlreadyExists { .. } | StoreError::Precondition { .. }) => {}
            Err(error) => return Err(self.error("writing", &error)),
        }

        // The store gave no checksum, or another upload was faster. If the stored list differs from
        // this one, the caller's next attempt finds out which is true.
        if self.readable_chunk_list(list.file()).await?.as_ref() == Some(list) {
            Ok(())
        } else {
            Err(self.not_stored_intact(list.file()))
        }
    }

    fn list_key(&self, file: Digest) -> Key {
        self.key_by_hash(LISTS_DIR, file)
    }
}
