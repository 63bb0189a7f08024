//! Downloads blobs from a store, and checks each against its hash.
//!
//! A large file is checked against the hash of the whole, because its list of chunks may be forged.
//! Its chunks therefore need no check of their own when they are written to a file, unless the
//! whole turns out to be wrong.
//!
//! A small file, or one chunk of a large file, is stored as one object. A large file is fetched in
//! pieces: its chunks, or byte ranges if it has none.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use futures_util::future::try_join;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::sleep;

use super::chunk_list::{chunk_count, chunk_range};
use super::{
    BlobTransport, Bytes, ChunkList, FileHash, Stored, blocking, for_each_concurrent, hash_of,
    retry, retry_for,
};
use crate::BlobStore;
use crate::blob_store::{HELP_RESUBMIT, HELP_RETRY_STEP};
use crate::disk_space::{Disk, Footprint};

const CONCURRENT_REQUESTS: usize = 32;
/// How many pieces [`read`] requests before its caller needs them.
const READ_AHEAD: usize = 4;
const HASH_BUFFER_BYTES: u64 = 64 << 10;
/// For a blob that arrives corrupt, or is not yet visible in an eventually consistent store.
const ATTEMPTS_MAX: u32 = 5;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(200);
/// A large download that gives up loses what has arrived, so its pieces are tried for longer.
const PIECE_RETRY_PERIOD: Duration = Duration::from_secs(60);

/// Limits the memory of all downloads to files in this process.
static REQUESTS: Semaphore = Semaphore::const_new(CONCURRENT_REQUESTS);

/// Downloads blobs into a local store. After an error, the blobs that have arrived are kept.
pub async fn fetch(
    from: &impl BlobTransport,
    into: &BlobStore,
    blobs: &[Digest],
) -> Result<(), Error> {
    let blobs = Vec::from_iter(SortedSet::from_iter(blobs.iter().copied()));
    let mut writer = into.writer()?;
    let mut arrived = Vec::new();
    let stage = |blob| fetch_to_path(from, into, blob, writer.staged_path(blob));
    let fetched = for_each_concurrent(CONCURRENT_REQUESTS, &blobs, stage, |blob| {
        arrived.push(blob);
        Ok(())
    })
    .await;

    // Commit even after an error, so that the complete blobs need not be downloaded again.
    for blob in arrived {
        writer.add_staged(blob);
    }
    let committed = writer.commit();
    fetched.and(committed)
}

/// Downloads a blob to a path inside a local store, and returns its name.
async fn fetch_to_path(
    from: &impl BlobTransport,
    into: &BlobStore,
    blob: Digest,
    path: PathBuf,
) -> Result<Digest, Error> {
    let write_error = |error| Error::storage("write to", into.root(), &error);
    let request = REQUESTS.acquire().await;
    match find(from, blob).await? {
        Found::Small(bytes) => {
            let written = blocking(move || fs::write(path, bytes)).await?;
            written.map_err(write_error)?;
        }
        Found::Large(large) => {
            // Each piece takes its own permit, so holding this one could cause a deadlock.
            drop(request);
            // Check the free space first. A forged list that repeats one chunk takes little room in
            // the store, but can describe a file of terabytes.
            let mut footprint = Footprint::default();
            footprint.add_entry(large.size);
            Disk::measure(into.root())?.check(footprint)?;
            let file = File::create_new(&path).map_err(write_error)?;
            large.download(from, file, &path).await?;
        }
    }
    Ok(blob)
}

/// Downloads a blob into an empty file that is open for reading and writing. After an error, its
/// content must not be used. `path` is used only in messages.
pub async fn fetch_file(
    from: &impl BlobTransport,
    blob: Digest,
    file: File,
    path: &Path,
) -> Result<(), Error> {
    let request = REQUESTS.acquire().await;
    match find(from, blob).await? {
        Found::Small(bytes) => write_at(Arc::new(file), path, bytes, 0).await,
        Found::Large(large) => {
            // Each piece takes its own permit, so holding this one could cause a deadlock.
            drop(request);
            large.download(from, file, path).await
        }
    }
}

/// Streams a blob without using the disk. Its last piece comes only if the whole matches its hash.
pub fn read<T: BlobTransport>(from: &T, blob: Digest) -> BoxStream<'_, Result<Bytes, Error>> {
    let open = async move {
        let pieces = match find(from, blob).await? {
            Found::Small(bytes) => stream::iter([Ok(bytes)]).boxed(),
            Found::Large(large) => large.stream(from),
        };
        Ok::<_, Error>(pieces)
    };
    stream::once(open).try_flatten().boxed()
}

/// Reads all chunks of a list, and fails unless they make up its file.
pub(crate) async fn verify_list(from: &impl BlobTransport, list: &ChunkList) -> Result<(), Error> {
    let mut pieces = LargeFile::chunked(list.file(), list.clone()).stream(from);
    while pieces.try_next().await?.is_some() {}
    Ok(())
}

/// Like [`BlobTransport::get`], with retries. The bytes of a [`Stored::Whole`] match the hash.
pub async fn get_verified(from: &impl BlobTransport, blob: Digest) -> Result<Stored, Error> {
    let mut wrong_hashes = SortedSet::new();
    for attempt in 1..=ATTEMPTS_MAX {
        if attempt > 1 {
            sleep(ATTEMPT_PAUSE).await;
        }
        match retry(|| from.get(blob)).await {
            Ok(Stored::Whole(bytes)) => {
                let hash = hash_of(bytes.clone()).await?;
                if hash == blob {
                    return Ok(Stored::Whole(bytes));
                }
                wrong_hashes.insert(hash);
            }
            Err(error) if error.code == Code::NotFound && attempt < ATTEMPTS_MAX => {}
            result => return result,
        }
    }
    Err(give_up(from, blob, &wrong_hashes).await)
}

/// Returns the error for an object of which every download had a wrong hash. If the object itself
/// is corrupt, it is deleted, so that an upload can replace it.
pub(super) async fn give_up(
    from: &impl BlobTransport,
    blob: Digest,
    hashes: &SortedSet<Digest>,
) -> Error {
    // A corrupt object has the same wrong hash each time. Otherwise the fault is on the way.
    if hashes.len() > 1 {
        return damaged_in_transit(blob);
    }
    match from.discard_corrupt(blob).await {
        Ok(true) => corrupt(blob, "the corrupt object was deleted"),
        Ok(false) => damaged_in_transit(blob),
        Err(error) => {
            let detail = format!("cannot check or delete the object: {}", error.message);
            corrupt(blob, &detail)
                .with_detail("if its SHA-256 differs from its name, delete it manually first")
        }
    }
}

fn damaged_in_transit(blob: Digest) -> Error {
    let message = format!("blob {blob} keeps being damaged on its way from the store");
    Error::new(Code::StoreUnavailable, message)
        .with_help("check the network and the proxies between this host and the store")
}

enum Found {
    Small(Bytes),
    Large(LargeFile),
}

async fn find(from: &impl BlobTransport, blob: Digest) -> Result<Found, Error> {
    Ok(match get_verified(from, blob).await? {
        Stored::Whole(bytes) => Found::Small(bytes),
        Stored::Chunked(list) => Found::Large(LargeFile::chunked(blob, list)),
        Stored::Oversized { size } => Found::Large(LargeFile {
            blob,
            size,
            list: None,
        }),
    })
}

/// One pass over the pieces of a large file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// Downloads all pieces, without hashing each one.
    First,
    /// Follows a wrong hash of the whole. Verifies each chunk, and keeps those that are intact.
    Repair,
}

enum PieceOutcome {
    /// The piece with this index is in the file.
    Written(usize),
    Corrupt(Error),
}

/// A file that is downloaded in pieces: its chunks if it has a list, or else ranges of one object.
#[derive(Clone)]
struct LargeFile {
    blob: Digest,
    size: u64,
    list: Option<ChunkList>,
}

impl LargeFile {
    fn chunked(blob: Digest, list: ChunkList) -> LargeFile {
        LargeFile {
            blob,
            size: list.size(),
            list: Some(list),
        }
    }

    async fn download(
        &self,
        from: &impl BlobTransport,
        file: File,
        path: &Path,
    ) -> Result<(), Error> {
        let file = Arc::new(file);
        let mut wrong_hashes = SortedSet::new();
        for _ in 0..ATTEMPTS_MAX {
            let (on_written, written) = mpsc::unbounded_channel();
            let pass = if wrong_hashes.is_empty() {
                Pass::First
            } else {
                Pass::Repair
            };
            let writing = self.write_pieces(from, &file, path, pass, on_written);
            let ((), hash) = try_join(writing, self.hash_pieces(&file, path, written)).await?;
            if hash == self.blob {
                return Ok(());
            }
            // Each chunk has matched its own hash, so another attempt would end the same way.
            if pass == Pass::Repair && self.list.is_some() {
                return Err(self.mismatch());
            }
            wrong_hashes.insert(hash);
        }
        Err(give_up(from, self.blob, &wrong_hashes).await)
    }

    /// Writes the pieces in the order of their arrival, and reports the index of each.
    async fn write_pieces(
        &self,
        from: &impl BlobTransport,
        file: &Arc<File>,
        path: &Path,
        pass: Pass,
        on_written: mpsc::UnboundedSender<usize>,
    ) -> Result<(), Error> {
        let indexes = Vec::from_iter(0..chunk_count(self.size));
        let write = |index| async move {
            let _request = REQUESTS.acquire().await;
            if pass == Pass::Repair && self.has_intact_chunk(file, index).await? {
                return Ok(PieceOutcome::Written(index));
            }
            let piece = match pass {
                Pass::First => self.unverified_piece(from, index).await,
                Pass::Repair => self.piece(from, index).await,
            };
            let bytes = match piece {
                Ok(bytes) => bytes,
                Err(error) if error.code == Code::Damaged => {
                    return Ok(PieceOutcome::Corrupt(error));
                }
                Err(error) => return Err(error),
            };
            let offset = chunk_range(self.size, index).start;
            write_at(file.clone(), path, bytes, offset).await?;
            Ok(PieceOutcome::Written(index))
        };

        // Continue after a corrupt chunk, so that the other corrupt ones are deleted too. The
        // upload that repairs the file skips every chunk that exists.
        let mut corruption = None;
        let mut unverified = Vec::new();
        let result = for_each_concurrent(CONCURRENT_REQUESTS, &indexes, write, |piece| {
            match piece {
                PieceOutcome::Written(index) => {
                    // If the receiver has failed, it reports its own error.
                    let _ = on_written.send(index);
                    if pass == Pass::First && self.list.is_some() {
                        unverified.push(index);
                    }
                }
                PieceOutcome::Corrupt(error) => corruption = Some(error),
            }
            Ok(())
        })
        .await;

        let Some(error) = corruption else {
            return result;
        };
        for index in unverified {
            if !self.has_intact_chunk(file, index).await? {
                // A verified download deletes the chunk if it is corrupt in the store.
                let _request = REQUESTS.acquire().await;
                let _ = self.piece(from, index).await;
            }
        }
        Err(error)
    }

    /// Hashes the file as far as it has no gaps, while the rest is still arriving. The pieces are
    /// read back, so that those behind a slow one need not wait in memory.
    async fn hash_pieces(
        &self,
        file: &Arc<File>,
        path: &Path,
        mut written: mpsc::UnboundedReceiver<usize>,
    ) -> Result<Digest, Error> {
        let mut hash = FileHash::default();
        let mut waiting = SortedSet::new();
        let mut next = 0;
        while let Some(index) = written.recv().await {
            waiting.insert(index);
            while waiting.remove(&next) {
                let file = file.clone();
                let range = chunk_range(self.size, next);
                #[cfg(test)]
                super::tests::count_hashed(range.end - range.start);
                let hashed = blocking(move || hash_range(hash, &file, range)).await?;
                hash = hashed.map_err(|error| Error::storage("read", path, &error))?;
                next += 1;
            }
        }
        Ok(hash.digest())
    }

    /// Streams the pieces in order. This takes no permit from [`REQUESTS`], because a caller that
    /// stops reading would then block all other downloads.
    fn stream<T: BlobTransport>(self, from: &T) -> BoxStream<'_, Result<Bytes, Error>> {
        let count = chunk_count(self.size);
        let file = self.clone();
        let requests = stream::iter(0..count).map(move |index| {
            let file = file.clone();
            async move { file.piece(from, index).await }
        });
        let reader = VerifyingReader {
            file: self,
            pieces: requests.buffered(READ_AHEAD).boxed(),
            remaining: count,
            hash: FileHash::default(),
        };
        stream::try_unfold(reader, |mut reader| async move {
            let piece = reader.next_piece().await?;
            Ok(piece.map(|piece| (piece, reader)))
        })
        .boxed()
    }

    async fn has_intact_chunk(&self, file: &Arc<File>, index: usize) -> Result<bool, Error> {
        let Some(list) = &self.list else {
            return Ok(false);
        };
        let file = file.clone();
        let range = list.range_of(index);
        #[cfg(test)]
        super::tests::count_hashed(range.end - range.start);
        let hashed = blocking(move || hash_range(FileHash::default(), &file, range)).await?;
        Ok(hashed.is_ok_and(|hash| hash.digest() == list.chunks()[index]))
    }

    /// Like [`Self::piece`], but does not hash a chunk that arrives at once and has the right size.
    async fn unverified_piece(
        &self,
        from: &impl BlobTransport,
        index: usize,
    ) -> Result<Bytes, Error> {
        let range = chunk_range(self.size, index);
        if let Some(list) = &self.list
            && let Ok(Stored::Whole(bytes)) = from.get(list.chunks()[index]).await
            && bytes.len() as u64 == range.end - range.start
        {
            return Ok(bytes);
        }
        self.piece(from, index).await
    }

    async fn piece(&self, from: &impl BlobTransport, index: usize) -> Result<Bytes, Error> {
        let range = chunk_range(self.size, index);
        let bytes = match &self.list {
            Some(list) => self.chunk(from, list.chunks()[index]).await?,
            None => {
                let get = || from.get_range(self.blob, range.clone());
                retry_for(PIECE_RETRY_PERIOD, get).await?
            }
        };
        if bytes.len() as u64 != range.end - range.start {
            return Err(self.mismatch());
        }
        Ok(bytes)
    }

    async fn chunk(&self, from: &impl BlobTransport, chunk: Digest) -> Result<Bytes, Error> {
        match retry_for(PIECE_RETRY_PERIOD, || get_verified(from, chunk)).await {
            Ok(Stored::Whole(bytes)) => Ok(bytes),
            Ok(Stored::Chunked(_) | Stored::Oversized { .. }) => Err(self.mismatch()),
            Err(error) => Err(error.with_detail(format!("while reading blob {}", self.blob))),
        }
    }

    fn mismatch(&self) -> Error {
        match self.list {
            Some(_) => corrupt(self.blob, "its list of chunks describes another file"),
            None => corrupt(self.blob, "its content has another hash"),
        }
    }
}

struct VerifyingReader<'a> {
    file: LargeFile,
    pieces: BoxStream<'a, Result<Bytes, Error>>,
    remaining: usize,
    hash: FileHash,
}

impl VerifyingReader<'_> {
    async fn next_piece(&mut self) -> Result<Option<Bytes>, Error> {
        let piece = self.pieces.try_next().await?;
        if let Some(piece) = &piece {
            self.hash.add(piece.clone()).await?;
            self.remaining -= 1;
        }
        if self.remaining == 0 && self.hash.digest() != self.file.blob {
            return Err(self.file.mismatch());
        }
        Ok(piece)
    }
}

fn hash_range(mut hash: FileHash, file: &File, range: Range<u64>) -> io::Result<FileHash> {
    let mut buffer = vec![0; HASH_BUFFER_BYTES as usize];
    for offset in range.clone().step_by(buffer.len()) {
        let part = &mut buffer[..HASH_BUFFER_BYTES.min(range.end - offset) as usize];
        file.read_exact_at(part, offset)?;
        hash.0.update(part);
    }
    Ok(hash)
}

async fn write_at(file: Arc<File>, path: &Path, bytes: Bytes, offset: u64) -> Result<(), Error> {
    let written = blocking(move || file.write_all_at(&bytes, offset)).await?;
    written.map_err(|error| Error::storage("write", path, &error))
}

fn corrupt(blob: Digest, detail: &str) -> Error {
    crate::store_errors::count("reading", Code::Damaged);
    Error::new(
        Code::Damaged,
        format!("blob {blob} is corrupt in the store"),
    )
    .with_detail(detail)
    .with_help(HELP_RESUBMIT)
    .with_help(HELP_RETRY_STEP)
}
