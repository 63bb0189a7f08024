//! Downloads blobs, skipping those that the store already has.

use std::time::Duration;

use dagmar_common::error::Error;
use dagmar_common::ids::Digest;
use dagmar_proto::convert::{blob_chunk_from_wire, digest_bytes};
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_client::BlobServiceClient;
use dagmar_storage::BlobStore;

use super::malformed_error;
use crate::Client;

/// The coordinator may have to query a bucket, which can be unavailable for a minute.
pub(super) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(120);

/// Keeps a request far below the 4 MiB that a message may have.
pub(super) const DIGESTS_PER_REQUEST: usize = 10_000;

impl Client {
    pub(super) fn fetch_missing(&self, blobs: &[Digest], store: &BlobStore) -> Result<(), Error> {
        let missing: Vec<Digest> = blobs
            .iter()
            .copied()
            .filter(|blob| !store.contains(*blob))
            .collect();
        for batch in missing.chunks(DIGESTS_PER_REQUEST) {
            self.fetch(batch, store)?;
        }
        Ok(())
    }

    fn fetch(&self, blobs: &[Digest], store: &BlobStore) -> Result<(), Error> {
        let request = v1::GetBlobsRequest {
            digests: digest_bytes(blobs.iter().copied()),
        };
        let mut service = BlobServiceClient::new(self.connection());
        let mut chunks = self.wait_with_timeout(LOOKUP_TIMEOUT, service.get_blobs(request))?;
        let mut writer = store.writer()?;
        while let Some(chunk) = self.next_message(&mut chunks)? {
            let (blob, bytes, is_last) = blob_chunk_from_wire(chunk).map_err(malformed_error)?;
            writer.append(blob, &bytes, is_last)?;
        }
        writer.commit_durably()
    }
}
