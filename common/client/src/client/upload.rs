//! Uploads to a coordinator (decision 0056).
//!
//! The caller's thread reads and hashes, while other threads send. Small blobs travel in batches,
//! which are committed one by one. A large blob travels alone, and continues at an offset.

use std::collections::HashSet;
use std::fs::File;
use std::io::{ErrorKind, Seek};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_proto::convert::{digest_bytes, digests};
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_client::BlobServiceClient;
use dagmar_storage::tree::{BlobSink, changed_while_stored};
use dagmar_storage::upload::{OnProgress, WriteBlobs, hash_file};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::blobs::{DIGESTS_PER_REQUEST, LOOKUP_TIMEOUT};
use super::{RETRIES_MAX, malformed_error};
use crate::Client;
use crate::connection::Connection;

const CHUNK_BYTES: u64 = 1 << 20;
/// Chunks buffered for the network.
const CHUNKS_MAX: usize = 4;
/// A batch ends at this size, and a larger blob is resumable.
const BATCH_BYTES: u64 = 16 << 20;
/// Each blob of a batch may hold a file descriptor.
const BATCH_BLOBS_MAX: usize = 128;
/// Sending threads. With two, one sends while the coordinator commits the other's batch.
const SENDERS: usize = 2;
/// Time limit of one stream. A broken connection is noticed much earlier.
const STREAM_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
/// Attempts for one upload, in case `rm` deletes some of its blobs meanwhile.
const ROUNDS_MAX: u32 = 3;

impl Client {
    /// Uploads what `write` produces, and repeats that if the coordinator has meanwhile deleted a
    /// blob that `write` relied on.
    pub(super) fn upload_in_rounds(
        &self,
        on_progress: OnProgress<'_>,
        write: WriteBlobs<'_>,
    ) -> Result<(), Error> {
        for _ in 0..ROUNDS_MAX {
            let upload = Upload {
                client: self,
                on_progress,
                failure: OnceLock::new(),
                has_recent_deletions: AtomicBool::new(false),
            };
            let blobs = upload.run(write)?;
            if !upload.has_recent_deletions.into_inner() || self.find_missing(&blobs)?.is_empty() {
                break;
            }
        }
        // Blobs may be missing even after the last round. The coordinator then refuses the
        // submission that refers to them, so no error is needed here.
        Ok(())
    }

    fn find_missing(&self, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        let mut missing = Vec::new();
        for blobs in blobs.chunks(DIGESTS_PER_REQUEST) {
            let response = self.call_with_retries(RETRIES_MAX, || {
                let mut service = BlobServiceClient::new(self.connection());
                let request = v1::FindMissingBlobsRequest {
                    digests: digest_bytes(blobs.to_vec()),
                };
                self.wait_with_timeout(LOOKUP_TIMEOUT, service.find_missing_blobs(request))
            })?;
            missing.extend(digests(&response.digests).map_err(malformed_error)?);
        }
        Ok(missing)
    }
}

/// What the threads of an upload share.
struct Upload<'a> {
    client: &'a Client,
    on_progress: OnProgress<'a>,
    /// The first error of a sender.
    failure: OnceLock<Error>,
    /// Whether the coordinator has reported deletions, so that blobs found present may be gone.
    has_recent_deletions: AtomicBool,
}

impl Upload<'_> {
    /// Runs one round. Returns the blobs that `write` relies on: those that it wrote or asked about.
    fn run(&self, write: WriteBlobs<'_>) -> Result<Vec<Digest>, Error> {
        // No buffer: the reader waits for a free sender, which bounds memory and open files.
        let (queue, batches) = crossbeam_channel::bounded::<Vec<Blob>>(0);
        let blobs = std::thread::scope(|scope| {
            for batches in vec![batches; SENDERS] {
                scope.spawn(move || self.send_batches(&batches));
            }

            let mut sink = Batcher {
                upload: self,
                queue,
                batch: Vec::new(),
                queued: HashSet::new(),
                queried: Vec::new(),
            };
            write(&mut sink)?;
            sink.flush()?;
            Ok::<_, Error>(sink.queried.into_iter().chain(sink.queued).collect())
        })?;
        self.check_senders()?;
        Ok(blobs)
    }

    /// The loop of a sending thread. After a failure, it discards the remaining batches.
    fn send_batches(&self, batches: &crossbeam_channel::Receiver<Vec<Blob>>) {
        for batch in batches {
            if self.failure.get().is_some() {
                continue;
            }
            if let Err(error) = self.send(batch) {
                self.failure.get_or_init(|| error);
            }
        }
    }

    fn check_senders(&self) -> Result<(), Error> {
        self.failure
            .get()
            .map_or(Ok(()), |error| Err(error.clone()))
    }

    fn send(&self, batch: Vec<Blob>) -> Result<(), Error> {
        let digests: Vec<Digest> = batch.iter().map(|blob| blob.digest).collect();
        let missing = self.client.find_missing(&digests)?;
        let (to_send, present): (Vec<_>, Vec<_>) = batch
            .into_iter()
            .partition(|blob| missing.contains(&blob.digest));
        (self.on_progress)(present.iter().map(|blob| blob.size).sum());
        let sent = self
            .client
            .call_with_retries(RETRIES_MAX, || match &to_send[..] {
                [] => Ok(()),
                [blob] if blob.size > BATCH_BYTES => self.put_resumable(blob),
                blobs => self.put_whole(blobs),
            });
        // A wrong hash may mean that a file was edited after it was hashed. If so, name that file.
        sent.map_err(|error| match error.code {
            Code::Damaged => to_send
                .iter()
                .find_map(Blob::error_if_changed)
                .unwrap_or(error),
            _ => error,
        })
    }

    fn put_whole(&self, blobs: &[Blob]) -> Result<(), Error> {
        let chunks = blobs
            .iter()
            .flat_map(|blob| self.parts(blob, 0))
            .map(|part| {
                let part = part?;
                Ok(v1::BlobChunk {
                    digest: part.digest,
                    data: part.data,
                    is_last: part.is_last,
                })
            });
        self.send_stream(chunks, async |mut service, chunks| {
            service.put_blobs(chunks).await
        })
    }

    fn put_resumable(&self, blob: &Blob) -> Result<(), Error> {
        let mut service = BlobServiceClient::new(self.client.connection());
        let request = v1::GetUploadOffsetRequest {
            digest: blob.digest.0.to_vec(),
        };
        let offset = self
            .client
            .wait_with_timeout(LOOKUP_TIMEOUT, service.get_upload_offset(request))?
            .offset
            .min(blob.size);
        (self.on_progress)(offset);
        let send_from = |offset| {
            let parts = self.parts(blob, offset);
            self.send_stream(parts, async |mut service, parts| {
                service.put_blob_parts(parts).await
            })
        };

        match send_from(offset) {
            // The earlier part was corrupt, and has been discarded.
            Err(error) if error.code == Code::Damaged && offset > 0 => send_from(0),
            // Another upload is writing the partial blob, so send a copy that does not use it.
            Err(error) if error.code == Code::Busy => self.put_whole(std::slice::from_ref(blob)),
            sent => sent,
        }
    }

    /// The parts of a blob from an offset; at least one.
    fn parts(&self, blob: &Blob, from: u64) -> impl Iterator<Item = Result<v1::BlobPart, Error>> {
        // Even with no bytes left, one part must carry `is_last`, or the blob is never committed.
        (from..blob.size.max(from + 1))
            .step_by(CHUNK_BYTES as usize)
            .map(move |offset| {
                let end = blob.size.min(offset + CHUNK_BYTES);
                let digest = blob.digest.0.to_vec();
                let data = blob.read(offset, end)?;
                (self.on_progress)(end - offset);
                Ok(v1::BlobPart {
                    digest,
                    offset,
                    data,
                    is_last: end == blob.size,
                })
            })
    }

    /// Makes a client-streaming call, and feeds it `messages` as fast as the network takes them.
    fn send_stream<M>(
        &self,
        messages: impl Iterator<Item = Result<M, Error>>,
        call: impl AsyncFnOnce(
            BlobServiceClient<Connection>,
            ReceiverStream<M>,
        ) -> Result<tonic::Response<v1::PutBlobsResponse>, tonic::Status>,
    ) -> Result<(), Error> {
        let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
        let mut read_error = None;
        let produce = async {
            for message in messages {
                let message = match message {
                    Ok(message) => message,
                    Err(error) => {
                        read_error = Some(error);
                        break;
                    }
                };
                if sender.send(message).await.is_err() {
                    break;
                }
            }
            // End the request stream, but never finish, so that `select!` waits for the response.
            drop(sender);
            std::future::pending().await
        };
        let call = call(
            BlobServiceClient::new(self.client.connection()),
            receiver.into(),
        );
        let response = self.client.wait_with_timeout(STREAM_TIMEOUT, async {
            tokio::select! {
                response = call => response,
                never = produce => never,
            }
        });

        // A read error takes precedence, since it explains whatever the response is.
        if let Some(error) = read_error {
            return Err(error);
        }
        self.has_recent_deletions
            .fetch_or(response?.has_recent_deletions, Ordering::Relaxed);
        Ok(())
    }
}

struct Blob {
    digest: Digest,
    size: u64,
    content: Content,
}

enum Content {
    Bytes(Vec<u8>),
    /// The blob is the first `size` bytes of the file, which may have grown since it was hashed.
    File(File, PathBuf),
}

impl Blob {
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
        (&mut &*file).rewind().ok()?;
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
    /// The blobs that the writer has asked about. It relies on them even if it never writes them.
    queried: Vec<Digest>,
}

impl Batcher<'_> {
    fn push(&mut self, blob: Blob) -> Result<(), Error> {
        if !self.queued.insert(blob.digest) {
            (self.upload.on_progress)(blob.size);
            return Ok(());
        }
        // A large blob is resumable only if it is alone in its batch.
        if blob.size > BATCH_BYTES {
            self.flush()?;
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
        self.queried.extend(blobs);
        self.upload.client.find_missing(blobs)
    }

    fn put_bytes(&mut self, digest: Digest, bytes: Vec<u8>) -> Result<(), Error> {
        self.push(Blob {
            digest,
            size: bytes.len() as u64,
            content: Content::Bytes(bytes),
        })
    }

    fn put_file(&mut self, file: File, path: &Path) -> Result<(Digest, u64), Error> {
        // Hashing stores nothing, but reports of zero bytes show that the upload is alive.
        let (digest, size) = hash_file(&file, path, |_| (self.upload.on_progress)(0))?;
        self.put_hashed(digest, size, file, path)?;
        Ok((digest, size))
    }

    /// The coordinator verifies the hash.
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
            content: Content::File(file, path.to_owned()),
        })
    }
}
