//! Moves blobs between a host and a cluster's store.
//!
//! A small file travels as one blob. A large file is cut into chunks, which are blobs too, and the
//! store keeps a [`ChunkList`] under the hash of the whole file. So a failure repeats one chunk,
//! and a changed file shares its unchanged chunks with its predecessor.
//!
//! This module does the chunking, verification, concurrency and retries. A [`BlobTransport`] makes
//! the single requests: to the store itself, to presigned URLs, or to a coordinator. Dropping a
//! transfer's future cancels its requests.

mod chunk_list;
mod download;
mod link_health;
#[cfg(test)]
mod tests;
mod upload;

use std::ops::Range;
use std::time::Duration;

pub use bytes::Bytes;
pub use chunk_list::{CHUNK_BYTES, CHUNKS_MAX, ChunkList, LIST_BYTES_MAX, WHOLE_BYTES_MAX};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, Sha256};
pub(crate) use download::verify_list;
pub use download::{fetch, fetch_file, get_verified, read};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
pub use link_health::LinkHealth;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};
pub use upload::{upload, upload_bytes, upload_hashed};

const FIRST_PAUSE: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Long enough for a dropped connection or a throttled request. Callers wait out real outages.
const RETRY_PERIOD: Duration = Duration::from_secs(3);
/// One stalled attempt can use up the whole period, so a request also gets a minimum of attempts.
const ATTEMPTS_MIN: u32 = 7;
/// It gives up sooner if this many of them were slow, since the caller has waited long enough.
const SLOW_ATTEMPTS_MIN: u32 = 3;
const SLOW_ATTEMPT: Duration = Duration::from_secs(1);

/// Limits how many pieces of files this process has read into memory only to hash them.
static HASHERS: Semaphore = Semaphore::const_new(4);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SizedBlob {
    pub blob: Digest,
    pub size: u64,
}

/// What a store has under a hash.
#[derive(Clone, Debug)]
pub enum Stored {
    Whole(Bytes),
    Chunked(ChunkList),
    /// One object of more than [`WHOLE_BYTES_MAX`], which is read in ranges. A coordinator without a
    /// shared store keeps large files like that.
    Oversized {
        size: u64,
    },
}

/// A route to a store. Each method makes one attempt, and need not verify what it receives.
pub trait BlobTransport: Sync {
    /// What earlier uploads have learned about this route.
    fn health(&self) -> &LinkHealth;

    /// Whether the receiver of [`Self::put`] refuses bytes that have another hash.
    fn verifies_uploads(&self) -> bool {
        false
    }

    /// Protects blobs from garbage collection. An upload calls this before it asks for a blob or
    /// sends it.
    fn pin(&self, _blobs: &[Digest]) -> impl Future<Output = Result<(), Error>> + Send {
        async { Ok(()) }
    }

    /// The blobs for which the store has no ordinary object of that size. A list of chunks does
    /// not count, because it may be forged.
    fn absent(
        &self,
        blobs: &[SizedBlob],
    ) -> impl Future<Output = Result<Vec<Digest>, Error>> + Send;

    /// Stores a blob as one object. Unless the route [verifies uploads](Self::verifies_uploads),
    /// the caller must make sure that `blob` is the hash of `bytes`.
    fn put(&self, blob: Digest, bytes: Bytes) -> impl Future<Output = Result<(), Error>> + Send;

    /// Stores a list whose chunks are stored. Fails unless the store then has this very list.
    fn put_list(&self, list: &ChunkList) -> impl Future<Output = Result<(), Error>> + Send;

    /// Fails with [`Code::NotFound`] if there is neither an object nor a list.
    fn get(&self, blob: Digest) -> impl Future<Output = Result<Stored, Error>> + Send;

    /// Reads a part of a [`Stored::Oversized`] object.
    fn get_range(
        &self,
        blob: Digest,
        range: Range<u64>,
    ) -> impl Future<Output = Result<Bytes, Error>> + Send;

    /// Deletes an object if it does not match its hash, since uploads would skip it as present.
    /// Returns true if it is gone, and false if it is intact.
    fn discard_corrupt(&self, blob: Digest) -> impl Future<Output = Result<bool, Error>> + Send;
}

/// Repeats a request for a few seconds while the store or the coordinator is unavailable.
pub async fn retry<T, F>(attempt: impl FnMut() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    retry_for(RETRY_PERIOD, attempt).await
}

/// Like [`retry`], until `period` has passed since the first failure.
pub async fn retry_for<T, F>(period: Duration, mut attempt: impl FnMut() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut first_failure = None;
    let mut failures = 0;
    let mut slow_failures = 0;
    let mut pause = FIRST_PAUSE;
    let pause_max = period.clamp(FIRST_PAUSE, PAUSE_MAX);
    loop {
        let started_at = Instant::now();
        let error = match attempt().await {
            Err(error) if is_outage(&error) => error,
            result => return result,
        };

        failures += 1;
        if started_at.elapsed() >= SLOW_ATTEMPT {
            slow_failures += 1;
        }
        let has_tried_enough = failures >= ATTEMPTS_MIN || slow_failures >= SLOW_ATTEMPTS_MIN;
        let failing_for = first_failure.get_or_insert_with(Instant::now).elapsed();
        if has_tried_enough && failing_for >= period {
            return Err(error);
        }
        sleep(pause).await;
        pause = pause_max.min(pause * 2);
    }
}

fn is_outage(error: &Error) -> bool {
    matches!(
        error.code,
        Code::StoreUnavailable | Code::Unreachable | Code::Busy
    )
}

/// Runs `work` for up to `limit` items at a time, and passes on the results as they arrive. The
/// first error cancels the rest.
pub(crate) async fn for_each_concurrent<I: Copy, T, F>(
    limit: usize,
    items: &[I],
    work: impl Fn(I) -> F,
    mut on_result: impl FnMut(T) -> Result<(), Error>,
) -> Result<(), Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut running = FuturesUnordered::new();
    for item in items {
        if running.len() == limit
            && let Some(result) = running.next().await
        {
            on_result(result?)?;
        }
        running.push(work(*item));
    }
    while let Some(result) = running.next().await {
        on_result(result?)?;
    }
    Ok(())
}

/// Runs hashing or file I/O on another thread, so that it does not hold up the connections.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| Error::wrap(Code::Internal, "a transfer failed", error))
}

async fn hash_of(bytes: Bytes) -> Result<Digest, Error> {
    #[cfg(test)]
    tests::count_hashed(bytes.len() as u64);
    blocking(move || Digest::of(&bytes)).await
}

/// The hash of a whole file, whose pieces are added in order.
#[derive(Default)]
struct FileHash(Sha256);

impl FileHash {
    async fn add(&mut self, piece: Bytes) -> Result<(), Error> {
        #[cfg(test)]
        tests::count_hashed(piece.len() as u64);
        let mut hash = self.0.clone();
        let update = move || {
            hash.update(&piece);
            hash
        };
        self.0 = blocking(update).await?;
        Ok(())
    }

    fn digest(&self) -> Digest {
        self.0.clone().finish()
    }
}
