//! Uploads of a host that has its own credentials for the shared store.
//!
//! The bytes go straight to the store. Only the coordinator can keep garbage collection from
//! deleting them meanwhile, so each blob and chunk is still pinned there first.

use std::ops::Range;

use bytes::Bytes;
use dagmar_storage::transfer::{self, BlobTransport, ChunkList, LinkHealth, SizedBlob, Stored};
use dagmar_storage::{BlobStore, SharedStore};
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;

use super::RemoteBlobs;

impl RemoteBlobs<'_> {
    /// Like [`Self::upload`], but writes to the cluster's store with this host's credentials.
    pub async fn upload_directly(
        &self,
        store: &SharedStore,
        from: &BlobStore,
        blobs: &[Digest],
    ) -> Result<(), Error> {
        let pinning = PinningStore {
            store,
            coordinator: self,
        };
        transfer::upload(&pinning, from, blobs).await
    }
}

/// A transport that sends pins to the coordinator, and all other requests to the store.
struct PinningStore<'a> {
    store: &'a SharedStore,
    coordinator: &'a RemoteBlobs<'a>,
}

impl BlobTransport for PinningStore<'_> {
    fn health(&self) -> &LinkHealth {
        self.store.health()
    }

    async fn pin(&self, blobs: &[Digest]) -> Result<(), Error> {
        self.coordinator.pin(blobs).await
    }

    async fn absent(&self, blobs: &[SizedBlob]) -> Result<Vec<Digest>, Error> {
        self.store.absent(blobs).await
    }

    async fn put(&self, blob: Digest, bytes: Bytes) -> Result<(), Error> {
        self.store.put(blob, bytes).await
    }

    async fn put_list(&self, list: &ChunkList) -> Result<(), Error> {
        self.store.put_list(list).await
    }

    async fn get(&self, blob: Digest) -> Result<Stored, Error> {
        self.store.get(blob).await
    }

    async fn get_range(&self, blob: Digest, range: Range<u64>) -> Result<Bytes, Error> {
        self.store.get_range(blob, range).await
    }

    async fn discard_corrupt(&self, blob: Digest) -> Result<bool, Error> {
        self.store.discard_corrupt(blob).await
    }
}
