//! Sends blobs to a client or a worker that does not download them from the store itself.
//!
//! `GetBlobs` returns complete, verified files, and suits any caller. `ReadBlob` returns one object
//! of the shared store as it is, for callers that download the chunks of a file side by side.

use std::io::Read as _;

use bytes::Bytes;
use dagmar_daemon::budgets::allowance::Allowance;
use dagmar_history::cluster::blobs::ClusterBlobs;
use dagmar_proto::transport::ResponseStream;
use dagmar_proto::v1;
use dagmar_storage::transfer::{BlobTransport as _, Stored, WHOLE_BYTES_MAX};
use dagmar_storage::{BlobPieces, BlobSource as _, SharedStore};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;

use crate::grpc::streams::FILE_CHUNK_BYTES;
use crate::rpc_metrics::count_streamed;

/// The messages of `GetBlobs`. Each blob is opened when its first message is requested.
pub(super) struct BlobMessages {
    source: ClusterBlobs,
    remaining: std::vec::IntoIter<Digest>,
    current: Option<OpenBlob>,
}

struct OpenBlob {
    blob: Digest,
    pieces: BlobPieces,
    /// The rest of the current piece. It is empty only at the end of the blob.
    unsent: Bytes,
}

impl OpenBlob {
    fn refill(&mut self) -> Result<(), Error> {
        while self.unsent.is_empty()
            && let Some(piece) = self.pieces.next()
        {
            self.unsent = piece?;
        }
        Ok(())
    }
}

impl BlobMessages {
    /// Waits until the current call has the memory to stream these blobs.
    pub async fn new(source: ClusterBlobs, blobs: Vec<Digest>) -> Result<BlobMessages, Error> {
        if source.is_shared() {
            wait_for_memory(ClusterBlobs::STREAM_BYTES_MAX + size_of_val(&*blobs) as u64).await?;
        }
        Ok(BlobMessages {
            source,
            remaining: blobs.into_iter(),
            current: None,
        })
    }

    fn open(&self, blob: Digest) -> Result<OpenBlob, Error> {
        // The size is unknown. It only says how much memory to reserve, which `new` has done.
        let pieces = match self.source.stream_blob(blob, 0)? {
            Some(pieces) => pieces,
            None => self.read_file(blob)?,
        };
        let mut open = OpenBlob {
            blob,
            pieces,
            unsent: Bytes::new(),
        };
        open.refill()?;
        Ok(open)
    }

    fn read_file(&self, blob: Digest) -> Result<BlobPieces, Error> {
        let file = self.source.open_file(blob)?;
        let path = self.source.local_store().path(blob);
        Ok(Box::new(std::iter::from_fn(move || {
            let mut data = Vec::new();
            match (&file).take(FILE_CHUNK_BYTES).read_to_end(&mut data) {
                Ok(0) => None,
                Ok(_) => Some(Ok(data.into())),
                Err(error) => Some(Err(Error::storage("read", &path, &error))),
            }
        })))
    }

    fn next_message(&mut self, mut open: OpenBlob) -> Result<v1::BlobChunk, Error> {
        // Read ahead after taking the data, to learn whether this is the last message of the blob.
        let data = take_message_data(&mut open.unsent);
        open.refill()?;
        let message = v1::BlobChunk {
            digest: open.blob.0.to_vec(),
            data,
            is_last: open.unsent.is_empty(),
        };
        if !message.is_last {
            self.current = Some(open);
        }
        Ok(message)
    }
}

impl Iterator for BlobMessages {
    type Item = Result<v1::BlobChunk, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(open) = self.current.take() {
            return Some(self.next_message(open));
        }
        let blob = self.remaining.next()?;
        Some(self.open(blob).and_then(|open| self.next_message(open)))
    }
}

/// Answers `ReadBlob`.
pub(super) async fn read_object(
    store: &SharedStore,
    blob: Digest,
    range: Option<v1::BlobRange>,
) -> Result<ResponseStream<v1::ReadBlobResponse>, Error> {
    wait_for_memory(WHOLE_BYTES_MAX).await?;
    let stored = match range {
        None => store.get(blob).await?,
        Some(v1::BlobRange { start, end }) if start < end && end - start <= WHOLE_BYTES_MAX => {
            Stored::Whole(store.get_range(blob, start..end).await?)
        }
        Some(_) => {
            let message = format!("a range must have 1 to {WHOLE_BYTES_MAX} bytes");
            return Err(Error::new(Code::Usage, message));
        }
    };

    let mut first = v1::ReadBlobResponse::default();
    let mut unsent = match stored {
        Stored::Whole(bytes) => bytes,
        Stored::Chunked(list) => {
            first.is_chunk_list = true;
            Bytes::from(list.to_bytes())
        }
        Stored::Oversized { size } => {
            first.oversized_bytes = size;
            Bytes::new()
        }
    };
    // A list can be larger than any blob that is read at once.
    if let Some(allowance) = Allowance::current() {
        allowance.try_hold(unsent.len())?;
    }

    let rest = std::iter::from_fn(move || {
        (!unsent.is_empty()).then(|| v1::ReadBlobResponse {
            data: take_message_data(&mut unsent),
            ..v1::ReadBlobResponse::default()
        })
    });
    Ok(Box::pin(tokio_stream::iter(
        std::iter::once(first).chain(rest).map(Ok),
    )))
}

/// Waits until `bytes` of the coordinator's `--request-memory` are reserved for the current call.
pub(super) async fn wait_for_memory(bytes: u64) -> Result<(), Error> {
    let Some(allowance) = Allowance::current() else {
        return Ok(());
    };
    // A call may wait only while it holds nothing, and its request is no longer needed.
    allowance.release();
    allowance.hold(bytes as usize).await
}

fn take_message_data(unsent: &mut Bytes) -> Vec<u8> {
    let data = unsent.split_to(unsent.len().min(FILE_CHUNK_BYTES as usize));
    count_streamed("download", data.len());
    data.to_vec()
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use dagmar_daemon::budgets::disk_budget::DiskBudget;
    use dagmar_history::cluster::blobs::NamedStore;
    use dagmar_storage::SharedStore;
    use tempfile::TempDir;
    use tokio::runtime::Handle;

    use super::*;

    /// A shared store with one blob, which is also in the cache.
    fn with_shared_blob(dir: &Path, runtime: &Handle) -> (ClusterBlobs, Digest) {
        let store = SharedStore::open("memory:").unwrap();
        let shared = NamedStore {
            store: store.clone(),
            id: String::new(),
            presigner: Arc::default(),
        };
        let blobs = ClusterBlobs::open(
            &dir.join("blobs"),
            Some(shared),
            &DiskBudget::new(dir, None),
            runtime,
        )
        .unwrap();
        let blob = Digest::of(b"content");
        let mut writer = blobs.local_store().writer().unwrap();
        writer.append(blob, b"content", true).unwrap();
        writer.commit().unwrap();
        runtime
            .block_on(store.upload(blobs.local_store(), &[blob]))
            .unwrap();
        (blobs, blob)
    }

    #[test]
    fn a_corrupt_copy_of_a_shared_blob_is_fetched_again() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let dir = TempDir::new().unwrap();
        let (blobs, blob) = with_shared_blob(dir.path(), runtime.handle());
        std::fs::write(blobs.local_store().path(blob), "changed").unwrap();
        let mut messages = runtime
            .block_on(BlobMessages::new(blobs, vec![blob]))
            .unwrap();
        assert_eq!(messages.next().unwrap().unwrap().data, b"content");
    }
}
