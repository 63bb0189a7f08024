//! Uploads to a cluster.
//!
//! The caller's thread reads and hashes, and collects blobs in batches. Other threads send those
//! with [`RemoteBlobs`]. What has arrived stays, so an interrupted upload sends only the rest.

use std::collections::HashSet;
use std::fs::File;
use std::io::{ErrorKind, Seek};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use dagmar_proto::v1;
use dagmar_storage::hash_memo::{ChunkListMemo, memo_dir};
use dagmar_storage::transfer::{self, SizedBlob};
use dagmar_storage::tree::{BlobSink, changed_while_stored};
use dagmar_storage::upload::{OnProgress, WriteBlobs, hash_file};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use futures_util::future::try_join_all;

use crate::client::{Client, RemoteBlobs};

const MESSAGE_BYTES: u64 = 1 << 20;
/// A batch ends at this size.
const BATCH_BYTES: u64 = 16 << 20;
/// Each blob of a batch may hold a file descriptor.
const BATCH_BLOBS_MAX: usize = 128;
/// Sending threads. With two, one sends while the other waits for the end of its batch.
const SENDERS: usize = 2;
/// How long an upload of more than one batch's size waits for the store, each time that it stops
/// making progress. A smaller one fails at once, because it is quickly repeated.
const OUTAGE_PATIENCE: Duration = Duration::from_secs(60);
const OUTAGE_PAUSE: Duration = Duration::from_secs(1);

impl Client {
    /// Uploads what `write` produces.
    pub(super) fn upload_blobs(
        &self,
        on_progress: OnProgress<'_>,
        write: WriteBlobs<'_>,
    ) -> Result<(), Error> {
        let upload = Upload {
            client: self,
            on_progress,
            failure: OnceLock::new(),
            queued_bytes: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
        };
        upload.run(write)
    }
}

/// What the threads of an upload share.
struct Upload<'a> {
    client: &'a Client,
    on_progress: OnProgress<'a>,
    /// The first error of a sender.
    failure: OnceLock<Error>,
    queued_bytes: AtomicU64,
    sent_bytes: AtomicU64,
}

impl Upload<'_> {
    fn run(&self, write: WriteBlobs<'_>) -> Result<(), Error> {
        // No buffer: the reader waits for a free sender, which bounds memory and open files.
        let (queue, batches) = crossbeam_channel::bounded::<Vec<Blob>>(0);
        std::thread::scope(|scope| {
            for batches in vec![batches; SENDERS] {
                scope.spawn(move || self.send_batches(&batches));
            }

            let mut sink = Batcher {
                upload: self,
                queue,
                batch: Vec::new(),
                queued: HashSet::new(),
            };
            write(&mut sink)?;
            sink.flush()
        })?;
        self.check_senders()
    }

    /// The loop of a sending thread. After a failure, it discards the remaining batches.
    fn send_batches(&self, batches: &crossbeam_channel::Receiver<Vec<Blob>>) {
        for batch in batches {
            if self.failure.get().is_some() {
                continue;
            }
            if let Err(error) = self.send(&batch) {
                self.failure.get_or_init(|| error);
            }
        }
    }

    fn check_senders(&self) -> Result<(), Error> {
        self.failure
            .get()
            .map_or(Ok(()), |error| Err(error.clone()))
    }

    fn send(&self, batch: &[Blob]) -> Result<(), Error> {
        let batch_bytes: u64 = batch.iter().map(|blob| blob.size).sum();
        self.queued_bytes.fetch_add(batch_bytes, Ordering::Relaxed);

        // Bytes can be sent twice or skipped, but the reports must add up to the size of the batch.
        let reported = AtomicU64::new(0);
        let report = |bytes: u64| {
            self.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
            let before = reported.fetch_add(bytes, Ordering::Relaxed);
            (self.on_progress)(bytes.min(batch_bytes.saturating_sub(before)));
        };
        let sent =
            self.transfer(async |remote| send_missing(&remote.with_progress(&report), batch).await);

        // A wrong hash may mean that a file was edited after it was hashed. If so, name that file.
        sent.map_err(|error| match error.code {
            Code::Damaged => batch
                .iter()
                .find_map(Blob::error_if_changed)
                .unwrap_or(error),
            _ => error,
        })?;
        report(batch_bytes);
        Ok(())
    }

    /// Runs a part of the upload, and repeats it during a short outage of the store.
    fn transfer<T>(
        &self,
        work: impl AsyncFn(RemoteBlobs<'static>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let owner = self.client.pin_owner();
        let mut last_progress = Instant::now();
        loop {
            let sent_before = self.sent_bytes.load(Ordering::Relaxed);
            let result = self
                .client
                .transfer(async |remote| work(remote.with_owner(owner)).await);
            if self.sent_bytes.load(Ordering::Relaxed) > sent_before {
                last_progress = Instant::now();
            }

            let is_outage = result
                .as_ref()
                .is_err_and(|error| error.code == Code::StoreUnavailable);
            let is_large = self.queued_bytes.load(Ordering::Relaxed) > BATCH_BYTES;
            if !is_outage || !is_large || last_progress.elapsed() > OUTAGE_PATIENCE {
                return result;
            }
            std::thread::sleep(OUTAGE_PAUSE);
        }
    }
}

async fn send_missing(remote: &RemoteBlobs<'_>, batch: &[Blob]) -> Result<(), Error> {
    let digests = Vec::from_iter(batch.iter().map(|blob| blob.digest));
    let missing = remote.pin_and_find_missing(&digests).await?;
    let to_send = batch.iter().filter(|blob| missing.contains(&blob.digest));
    if remote.has_shared_store() {
        try_join_all(to_send.map(|blob| blob.send_to_store(remote))).await?;
    } else if !missing.is_empty() {
        remote.put_whole(to_send.flat_map(Blob::messages)).await?;
    }
    Ok(())
}

struct Blob {
    digest: Digest,
    size: u64,
    content: Content,
}

enum Content {
    Bytes(Bytes),
    /// The blob is the first `size` bytes of the file, which may have grown since it was hashed.
    File(Arc<File>, PathBuf),
}

impl Blob {
    async fn send_to_store(&self, remote: &RemoteBlobs<'_>) -> Result<(), Error> {
        let blob = self.digest;
        match &self.content {
            Content::Bytes(bytes) => transfer::upload_bytes(remote, blob, bytes.clone()).await,
            Content::File(file, path) => {
                let content = SizedBlob {
                    blob,
                    size: self.size,
                };
                let memo = ChunkListMemo::new(memo_dir());
                transfer::upload_hashed(remote, content, file.clone(), path, &memo).await
            }
        }
    }

    fn messages(&self) -> impl Iterator<Item = Result<v1::BlobChunk, Error>> {
        // Even an empty blob needs one message with `is_last`, or it is never committed.
        let offsets = (0..self.size.max(1)).step_by(MESSAGE_BYTES as usize);
        offsets.map(|offset| {
            let end = self.size.min(offset + MESSAGE_BYTES);
            Ok(v1::BlobChunk {
                digest: self.digest.0.to_vec(),
                data: self.read(offset, end)?,
                is_last: end == self.size,
            })
        })
    }

    fn read(&self, start: u64, end: u64) -> Result<Vec<u8>, Error> {
        let (file, path) = match &self.content {
            Content::Bytes(bytes) => return Ok(bytes[start as usize..end as usize].to_vec()),
            Content::File(file, path) => (file, path),
        };
        let mut bytes = vec![0; (end - start) as usize];
        match file.read_exact_at(&mut bytes, start) {
            Ok(()) => Ok(bytes),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                Err(changed_while_stored(path))
            }
            Err(error) => Err(Error::storage("read", path, &error)),
        }
    }

    /// The error for a file that no longer has this content.
    fn error_if_changed(&self) -> Option<Error> {
        let Content::File(file, path) = &self.content else {
            return None;
        };
        file.as_ref().rewind().ok()?;
        let (digest, _) = hash_file(file, path, |_| {}).ok()?;
        (digest != self.digest).then(|| changed_while_stored(path))
    }
}

/// Collects blobs, and hands them to the senders.
struct Batcher<'a> {
    upload: &'a Upload<'a>,
    queue: crossbeam_channel::Sender<Vec<Blob>>,
    batch: Vec<Blob>,
    /// Every blob that has been added to a batch, so that none is sent twice.
    queued: HashSet<Digest>,
}

impl Batcher<'_> {
    fn push(&mut self, blob: Blob) -> Result<(), Error> {
        if !self.queued.insert(blob.digest) {
            (self.upload.on_progress)(blob.size);
            return Ok(());
        }
        self.batch.push(blob);
        let bytes: u64 = self.batch.iter().map(|blob| blob.size).sum();
        let is_full = bytes >= BATCH_BYTES || self.batch.len() == BATCH_BLOBS_MAX;
        if is_full { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), Error> {
        if !self.batch.is_empty() {
            // This fails only if the senders have panicked, which the end of their scope reports.
            let _ = self.queue.send(std::mem::take(&mut self.batch));
        }
        self.upload.check_senders()
    }
}

impl BlobSink for Batcher<'_> {
    fn missing(&mut self, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        self.upload
            .transfer(async |remote| remote.pin_and_find_missing(blobs).await)
    }

    fn put_bytes(&mut self, digest: Digest, bytes: Vec<u8>) -> Result<(), Error> {
        self.push(Blob {
            digest,
            size: bytes.len() as u64,
            content: Content::Bytes(bytes.into()),
        })
    }

    fn put_file(&mut self, file: File, path: &Path) -> Result<(Digest, u64), Error> {
        // Hashing stores nothing, but reports of zero bytes show that the upload is alive.
        let (digest, size) = hash_file(&file, path, |_| (self.upload.on_progress)(0))?;
        self.put_hashed(digest, size, file, path)?;
        Ok((digest, size))
    }

    /// The hash is verified before the blob is stored.
    fn put_hashed(
        &mut self,
        digest: Digest,
        size: u64,
        file: File,
        path: &Path,
    ) -> Result<(), Error> {
        self.push(Blob {
            digest,
            size,
            content: Content::File(Arc::new(file), path.to_owned()),
        })
    }
}
