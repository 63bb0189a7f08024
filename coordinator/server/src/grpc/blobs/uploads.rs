//! Receives the blobs that a client or a worker sends through this coordinator.
//!
//! Without a shared store, they are written to the coordinator's directory. With one, they pass
//! through memory only: each blob is collected, verified and then written to the store.

use aws_lc_rs::digest::{Context, SHA256};
use dagmar_daemon::budgets::allowance::Allowance;
use dagmar_daemon::budgets::allowance::budget::Reservation;
use dagmar_daemon::budgets::free_space;
use dagmar_history::cluster::blobs::ClusterBlobs;
use dagmar_proto::convert::{blob_chunk_from_wire, from_status};
use dagmar_proto::transport::Streaming;
use dagmar_proto::v1;
use dagmar_storage::transfer::{
    self, BlobTransport as _, CHUNK_BYTES, CHUNKS_MAX, ChunkList, LIST_BYTES_MAX, WHOLE_BYTES_MAX,
};
use dagmar_storage::{BlobStore, SharedStore};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use tokio::task::block_in_place;

use super::downloads::wait_for_memory;
use crate::rpc_metrics::count_streamed;

/// The memory that must be left for the messages of a stream when a buffer is reserved.
const MESSAGE_ROOM_BYTES: usize = 16 << 20;

/// One message of an upload.
struct Part {
    blob: Digest,
    data: Vec<u8>,
    is_last: bool,
}

pub(super) struct UploadStream(pub Streaming<v1::BlobChunk>);

impl UploadStream {
    /// Writes all blobs to a directory, and returns when they are durable. This blocks a thread
    /// only while it writes, never while it waits for the client.
    pub async fn save_to(mut self, store: &BlobStore) -> Result<(), Error> {
        let saved = self.write_files(store).await;
        // Another program may have filled the disk. That is reported as a transient error, so that
        // workers keep their files and try again.
        if saved
            .as_ref()
            .is_err_and(|error| error.code == Code::Storage)
        {
            free_space::check_room(store.root(), 0)?;
        }
        saved
    }

    async fn write_files(&mut self, store: &BlobStore) -> Result<(), Error> {
        let mut writer = block_in_place(|| store.writer())?;
        while let Some(part) = self.next().await? {
            free_space::check_room(store.root(), part.data.len() as u64)?;
            block_in_place(|| writer.append(part.blob, &part.data, part.is_last))?;
        }
        block_in_place(|| writer.commit_durably())
    }

    /// Passes all blobs on to the shared store.
    pub async fn forward_to(mut self, store: &SharedStore) -> Result<(), Error> {
        while let Some(mut start) = self.next().await? {
            let _buffer = self
                .reserve_and_extend(&mut start, WHOLE_BYTES_MAX as usize)
                .await?;
            if start.is_last {
                transfer::upload_bytes(store, start.blob, start.data.into()).await?;
            } else {
                self.forward_in_chunks(store, start).await?;
            }
        }
        Ok(())
    }

    /// Splits a large file for a caller that has not done so itself, such as a plain gRPC client.
    async fn forward_in_chunks(
        &mut self,
        store: &SharedStore,
        mut rest: Part,
    ) -> Result<(), Error> {
        let mut hash = Context::new(&SHA256);
        let mut size = 0;
        let mut chunks = Vec::new();
        while !rest.data.is_empty() && chunks.len() < CHUNKS_MAX {
            let length = rest.data.len().min(CHUNK_BYTES as usize);
            let data = Vec::from_iter(rest.data.drain(..length));
            block_in_place(|| hash.update(&data));
            size += length as u64;
            let chunk = block_in_place(|| Digest::of(&data));
            chunks.push(chunk);
            transfer::upload_bytes(store, chunk, data.into()).await?;
            self.extend(&mut rest, CHUNK_BYTES as usize).await?;
        }

        if hash.finish().as_ref() != rest.blob.0 {
            let message = format!("blob {} does not match its hash", rest.blob);
            return Err(Error::new(Code::Damaged, message));
        }
        let list = ChunkList::new(rest.blob, size, chunks)?;
        transfer::retry(|| store.put_list(&list)).await
    }

    /// Passes a list of chunks on to the shared store.
    pub async fn forward_list_to(mut self, store: &SharedStore) -> Result<(), Error> {
        let Some(mut encoded) = self.next().await? else {
            return Err(Error::new(Code::Usage, "the request has no list of chunks"));
        };
        let _buffer = self
            .reserve_and_extend(&mut encoded, LIST_BYTES_MAX)
            .await?;
        let list = ChunkList::from_bytes(encoded.blob, &encoded.data)?;
        // If the store has another list for this file, the chunks are read to find the true one.
        wait_for_memory(ClusterBlobs::STREAM_BYTES_MAX + encoded.data.len() as u64).await?;
        store.put_list(&list).await
    }

    /// Like [`Self::extend`], but first reserves the memory for that, and returns the reservation.
    async fn reserve_and_extend(
        &mut self,
        start: &mut Part,
        bytes: usize,
    ) -> Result<Option<Reservation>, Error> {
        let mut buffer = None;
        // A single message has been counted already.
        if !start.is_last
            && let Some(allowance) = Allowance::current()
        {
            // Release this call's memory before waiting, or calls could deadlock on each other's
            // memory. Then wait for the buffer plus some headroom, but keep only the buffer: if
            // buffers took the whole budget, no memory would be left to receive the messages that
            // fill them.
            allowance.release();
            allowance.hold(bytes + MESSAGE_ROOM_BYTES).await?;
            buffer.insert(allowance.take_message()).shrink_to(bytes);
        }
        self.extend(start, bytes).await?;
        Ok(buffer)
    }

    /// Appends the following messages to `start`, until its blob ends or it has more than `bytes`.
    async fn extend(&mut self, start: &mut Part, bytes: usize) -> Result<(), Error> {
        while !start.is_last && start.data.len() <= bytes {
            let Some(part) = self.next().await?.filter(|part| part.blob == start.blob) else {
                let message = format!("blob {} is truncated", start.blob);
                return Err(Error::new(Code::Damaged, message));
            };
            start.data.extend(part.data);
            start.is_last = part.is_last;
        }
        Ok(())
    }

    async fn next(&mut self) -> Result<Option<Part>, Error> {
        let Some(chunk) = self
            .0
            .message()
            .await
            .map_err(|status| from_status(&status))?
        else {
            return Ok(None);
        };
        let (blob, data, is_last) = blob_chunk_from_wire(chunk)?;
        count_streamed("upload", data.len());
        Ok(Some(Part {
            blob,
            data,
            is_last,
        }))
    }
}
