//! Uploads the blobs that a store lacks. A large file is sent as chunks, followed by their list.
//!
//! Bytes are read just before they are sent, and checked against their hash. So a waiting upload
//! holds no memory, and a file that changes cannot be stored under a wrong name. A blob of a
//! local store is not hashed for this check if the store knows that its file has not changed. Nor
//! is anything that the receiver is going to check.
//!
//! Blobs are pinned before the store is asked for them, so that one that is skipped as present
//! cannot be deleted in the meantime.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use futures_util::future::try_join;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::chunk_list::{chunk_count, chunk_range};
use super::{
    BlobTransport, Bytes, CHUNKS_MAX, ChunkList, FileHash, HASHERS, SizedBlob, WHOLE_BYTES_MAX,
    blocking, for_each_concurrent, hash_of, is_outage, retry,
};
use crate::BlobStore;
use crate::blob_source::read_range;
use crate::hash_memo::ChunkListMemo;
use crate::tree::changed_while_stored;

/// Up to this size, sending a blob takes little longer than asking whether it is needed.
const SMALL_BYTES_MAX: u64 = 256 << 10;
/// How many blobs are pinned and asked for with one call.
const BATCH_BLOBS: usize = 1_024;
/// While this many chunks of a file are being sent, as many again are hashed.
const BATCH_CHUNKS: usize = 32;
const CONCURRENT_BLOBS: usize = 32;

/// These two limit the memory of all uploads of the process. Small blobs have their own limit, so
/// that they do not wait behind a large file.
static SMALL_REQUESTS: Semaphore = Semaphore::const_new(64);
static LARGE_REQUEST_BYTES: Semaphore = Semaphore::const_new(64 << 20);

/// Uploads blobs of a local store. When this returns, all of them can be fetched.
pub async fn upload(
    to: &impl BlobTransport,
    from: &BlobStore,
    blobs: &[Digest],
) -> Result<(), Error> {
    let mut sized = Vec::new();
    for blob in SortedSet::from_iter(blobs.iter().copied()) {
        let path = from.path(blob);
        let metadata = fs::metadata(&path).map_err(|error| Error::storage("read", &path, &error));
        let size = metadata?.len();
        sized.push(SizedBlob { blob, size });
    }
    for batch in sized.chunks(BATCH_BLOBS) {
        let needed = pin_and_select(to, batch).await?;
        let send = |blob| send_local(to, from, blob);
        for_each_concurrent(CONCURRENT_BLOBS, &needed, send, Ok).await?;
    }
    Ok(())
}

/// Uploads the start of a file that the caller has hashed and pinned, and has found to be missing.
/// If `memo` has its list, only the chunks that the store lacks are read.
pub async fn upload_hashed(
    to: &impl BlobTransport,
    content: SizedBlob,
    file: Arc<File>,
    path: &Path,
    memo: &ChunkListMemo,
) -> Result<(), Error> {
    send(to, &Source::Open(file, path), content, memo).await
}

/// Uploads a blob from memory, without asking first whether the store has it. Fails with
/// [`Code::Damaged`] unless `blob` is the hash of `bytes`.
pub async fn upload_bytes(
    to: &impl BlobTransport,
    blob: Digest,
    bytes: Bytes,
) -> Result<(), Error> {
    let size = bytes.len() as u64;
    let blobs = [blob];
    retry(|| to.pin(&blobs)).await?;
    let sized = SizedBlob { blob, size };
    send(to, &Source::Memory(bytes), sized, &ChunkListMemo::NONE).await
}

/// Pins blobs, and returns those that have to be sent.
async fn pin_and_select(
    to: &impl BlobTransport,
    blobs: &[SizedBlob],
) -> Result<Vec<SizedBlob>, Error> {
    let digests: Vec<Digest> = blobs.iter().map(|sized| sized.blob).collect();
    retry(|| to.pin(&digests)).await?;

    // Small blobs are normally sent without asking whether the store has them. After a failure,
    // this is probably a repeated upload of which a part has arrived, so ask about all blobs.
    let is_repeated = to.health().is_failing();
    let (mut needed, uncertain): (Vec<SizedBlob>, Vec<SizedBlob>) = blobs
        .iter()
        .partition(|sized| sized.size <= SMALL_BYTES_MAX && !is_repeated);
    if !uncertain.is_empty() {
        let absent = SortedSet::from_iter(retry(|| to.absent(&uncertain)).await?);
        needed.extend(
            uncertain
                .iter()
                .filter(|sized| absent.contains(&sized.blob)),
        );
    }
    Ok(needed)
}

async fn send_local(
    to: &impl BlobTransport,
    from: &BlobStore,
    sized: SizedBlob,
) -> Result<(), Error> {
    let path = from.path(sized.blob);
    let source = Source::LocalBlob {
        path: &path,
        store: from,
        blob: sized.blob,
        was_intact: from.is_known_intact(sized.blob),
    };
    let sent = send(to, &source, sized, &ChunkListMemo::NONE).await;
    if matches!(&sent, Err(error) if error.code == Code::Damaged) {
        // Reading removes a corrupt local blob, so that it can be stored again.
        from.read(sized.blob)?;
    }
    sent
}

/// Sends a pinned blob of any size.
async fn send(
    to: &impl BlobTransport,
    source: &Source<'_>,
    sized: SizedBlob,
    memo: &ChunkListMemo,
) -> Result<(), Error> {
    let SizedBlob { blob, size } = sized;
    if size <= WHOLE_BYTES_MAX {
        return send_ordinary(to, source, sized, 0).await;
    }
    if let Some(list) = memo.load(blob) {
        send_listed_chunks(to, source, &list).await?;
        return retry(|| to.put_list(&list)).await;
    }

    let check = if source.is_known_intact() {
        FileCheck::Skip
    } else {
        FileCheck::Hash
    };
    let mut list = send_chunks(to, source, sized, check).await?;
    if check == FileCheck::Skip && !source.is_known_intact() {
        // The file was touched during the upload, so the chunks may belong to other content.
        list = send_chunks(to, source, sized, FileCheck::Hash).await?;
    }
    memo.save(&list);
    retry(|| to.put_list(&list)).await
}

async fn send_listed_chunks(
    to: &impl BlobTransport,
    source: &Source<'_>,
    list: &ChunkList,
) -> Result<(), Error> {
    let mut batch = ChunkOffsets::new();
    for (index, &blob) in list.chunks().iter().enumerate() {
        let range = list.range_of(index);
        let size = range.end - range.start;
        batch.insert(SizedBlob { blob, size }, range.start);
        if batch.len() == BATCH_BLOBS || range.end == list.size() {
            send_batch(to, source, &batch).await?;
            batch.clear();
        }
    }
    Ok(())
}

/// Whether a large file is checked against its hash while its chunks are sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FileCheck {
    Hash,
    Skip,
}

/// Chunks of a file, each with an offset at which it occurs.
type ChunkOffsets = SortedMap<SizedBlob, u64>;

/// Sends the chunks that the store lacks, and returns the file's list.
async fn send_chunks(
    to: &impl BlobTransport,
    source: &Source<'_>,
    sized: SizedBlob,
    check: FileCheck,
) -> Result<ChunkList, Error> {
    let SizedBlob { blob, size } = sized;
    if chunk_count(size) > CHUNKS_MAX {
        let message = format!("a file of {size} bytes is larger than the limit of 4 TiB");
        return Err(Error::new(Code::BadProject, message).with_help("split the file"));
    }

    let mut chunker = Chunker {
        source,
        size,
        hash: (check == FileCheck::Hash).then(FileHash::default),
        chunks: Vec::new(),
    };
    let mut batch = chunker.next_batch().await?;
    while !batch.is_empty() {
        let (next, ()) = try_join(chunker.next_batch(), send_batch(to, source, &batch)).await?;
        batch = next;
    }
    if chunker.hash.is_some_and(|hash| hash.digest() != blob) {
        return Err(source.mismatch(blob));
    }
    ChunkList::new(blob, size, chunker.chunks)
}

async fn send_batch(
    to: &impl BlobTransport,
    source: &Source<'_>,
    batch: &ChunkOffsets,
) -> Result<(), Error> {
    let chunks: Vec<SizedBlob> = batch.keys().copied().collect();
    let needed = pin_and_select(to, &chunks).await?;
    let send = |chunk| send_ordinary(to, source, chunk, batch[&chunk]);
    for_each_concurrent(CONCURRENT_BLOBS, &needed, send, Ok).await
}

/// Sends the small file or chunk that starts at `offset` of the source.
async fn send_ordinary(
    to: &impl BlobTransport,
    source: &Source<'_>,
    sized: SizedBlob,
    offset: u64,
) -> Result<(), Error> {
    // `admit` limits how much is being sent at once. A blob keeps its share of that limit between
    // attempts. Otherwise each failure would let another waiting chunk be sent to the failing
    // store.
    let in_flight = if sized.size > SMALL_BYTES_MAX {
        Some(to.health().admit(sized.size).await)
    } else {
        None
    };
    let attempt = || async {
        let _memory = match &in_flight {
            Some(_) => LARGE_REQUEST_BYTES.acquire_many(sized.size as u32).await,
            None => SMALL_REQUESTS.acquire().await,
        };
        // A store may read a whole body before it refuses it, so test it with an empty one.
        if to.health().is_failing() {
            to.put(Digest::of(b""), Bytes::new()).await?;
            to.health().set_failing(false);
        }

        let bytes = source.read(offset..offset + sized.size).await?;
        if !to.verifies_uploads() {
            source.check(sized.blob, &bytes).await?;
        }

        let started_at = Instant::now();
        let stored = to.put(sized.blob, bytes.clone()).await;
        let duration = started_at.elapsed();
        if stored.is_err() && to.verifies_uploads() {
            // A refusal of wrong bytes must not be taken for an outage.
            source.check(sized.blob, &bytes).await?;
        }
        if stored.as_ref().is_err_and(is_outage) {
            to.health().set_failing(true);
        }
        if let Some(in_flight) = &in_flight {
            in_flight.record_duration(duration);
        }
        stored
    };
    retry(attempt).await
}

/// Hashes a file and its chunks from the same bytes, so its list is true even if the file changes.
struct Chunker<'a> {
    source: &'a Source<'a>,
    size: u64,
    /// None if the hash of the whole file needs no check.
    hash: Option<FileHash>,
    chunks: Vec<Digest>,
}

impl Chunker<'_> {
    /// Hashes the next chunks. The result is empty at the end of the file.
    async fn next_batch(&mut self) -> Result<ChunkOffsets, Error> {
        let mut batch = ChunkOffsets::new();
        for index in (self.chunks.len()..chunk_count(self.size)).take(BATCH_CHUNKS) {
            let _hasher = HASHERS.acquire().await;
            let range = chunk_range(self.size, index);
            let bytes = self.source.read(range.clone()).await?;
            let size = bytes.len() as u64;
            let blob = match &mut self.hash {
                Some(whole) => try_join(hash_of(bytes.clone()), whole.add(bytes)).await?.0,
                None => hash_of(bytes).await?,
            };
            self.chunks.push(blob);
            batch.insert(SizedBlob { blob, size }, range.start);
        }
        Ok(batch)
    }
}

/// Where the bytes of an upload are read from.
enum Source<'a> {
    Memory(Bytes),
    /// A user's file, with its path for messages.
    Open(Arc<File>, &'a Path),
    /// A blob of a local store. It is opened for each read, so that waiting uploads hold no file
    /// descriptors.
    LocalBlob {
        path: &'a Path,
        store: &'a BlobStore,
        blob: Digest,
        /// Whether the store knew the file to be intact when the upload began.
        was_intact: bool,
    },
}

impl Source<'_> {
    /// Whether all bytes that were read so far are known to be right without hashing them.
    fn is_known_intact(&self) -> bool {
        match self {
            Source::LocalBlob {
                store,
                blob,
                was_intact,
                ..
            } => *was_intact && store.is_known_intact(*blob),
            Source::Memory(_) | Source::Open(..) => false,
        }
    }

    async fn read(&self, range: Range<u64>) -> Result<Bytes, Error> {
        let (file, path) = match self {
            Source::Memory(bytes) => {
                return Ok(bytes.slice(range.start as usize..range.end as usize));
            }
            Source::Open(file, path) => (Ok(file.clone()), path),
            Source::LocalBlob { path, .. } => (File::open(path).map(Arc::new), path),
        };
        match blocking(move || read_range(&*file?, range)).await? {
            Ok(bytes) => Ok(bytes.into()),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                Err(changed_while_stored(path))
            }
            Err(error) => Err(Error::storage("read", path, &error)),
        }
    }

    /// Fails unless `bytes`, which were just read, have the hash `blob`.
    async fn check(&self, blob: Digest, bytes: &Bytes) -> Result<(), Error> {
        if self.is_known_intact() || hash_of(bytes.clone()).await? == blob {
            Ok(())
        } else {
            Err(self.mismatch(blob))
        }
    }

    /// The error for bytes that do not have the hash `blob`.
    fn mismatch(&self, blob: Digest) -> Error {
        match self {
            Source::Open(_, path) => changed_while_stored(path),
            Source::Memory(_) | Source::LocalBlob { .. } => Error::new(
                Code::Damaged,
                format!("blob {blob} does not match its hash"),
            ),
        }
    }
}
