//! Downloads blobs to unnamed files, for readers that keep no copy.

use std::fs::File;
use std::io::{Seek, Write};
use std::path::Path;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_proto::convert::digest_bytes;
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_client::BlobServiceClient;
use dagmar_storage::hash;

use super::ANALYSIS_TIMEOUT;
use crate::Client;

impl Client {
    pub(super) fn spool(&self, blobs: &[Digest], dir: &Path) -> Result<Vec<File>, Error> {
        let request = v1::GetBlobsRequest {
            digests: digest_bytes(blobs.iter().copied()),
        };
        let mut service = BlobServiceClient::new(self.connection());
        let mut chunks = self.wait_with_timeout(ANALYSIS_TIMEOUT, service.get_blobs(request))?;

        let to_error = |error| Error::storage("write to", dir, &error);
        let mut files = Vec::new();
        // Blobs arrive in the order of the request. A stream that ends early fails the hash check.
        for blob in blobs {
            let mut file = tempfile::tempfile_in(dir).map_err(to_error)?;
            // No time limit: the coordinator verifies a large blob before it sends the first chunk.
            while let Some(chunk) = self.next_message(&mut chunks)? {
                file.write_all(&chunk.data).map_err(to_error)?;
                if chunk.is_last {
                    break;
                }
            }

            file.rewind().map_err(to_error)?;
            if hash(&file).map_err(to_error)? != *blob {
                return Err(Error::new(
                    Code::Damaged,
                    format!("blob {blob} was damaged in transit"),
                )
                .with_help("rerun the command"));
            }
            file.rewind().map_err(to_error)?;
            files.push(file);
        }
        Ok(files)
    }
}
