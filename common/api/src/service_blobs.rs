//! Reads blobs through a [`RunService`], as a client has to.

use std::fs::File;

use dagmar_storage::{BlobSource, BlobStore};
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;

use crate::RunService;

/// The blobs of a service, which are downloaded when they are read.
pub struct ServiceBlobs<'a> {
    pub service: &'a dyn RunService,
    pub cache: &'a BlobStore,
}

impl BlobSource for ServiceBlobs<'_> {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        self.prefetch(&[blob])?;
        self.cache.read(blob)
    }

    fn prefetch(&self, blobs: &[Digest]) -> Result<(), Error> {
        self.service.download_blobs(blobs, self.cache)
    }
}
