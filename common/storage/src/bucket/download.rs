//! Downloads pinned objects, and only the versions that were pinned.
//!
//! A submission pins an input in a bucket by recording its size and its `ETag` or version. The
//! data is downloaded only when a step needs it. If the pinned version is gone by then, the
//! download fails, so that two steps of a run never see different data.

use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use dagmar_types::data::BucketObject;
use dagmar_types::error::{Code, Error};
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::{Error as StoreError, GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt};
use rustix::fs::OFlags;
use tokio::runtime::Runtime;

use super::{AllowedInputs, Bucket, CONCURRENT_REQUESTS, ObjectUrl, runtime, unquoted};
use crate::{Download, store_errors};

/// Larger objects are requested in ranges of this size, so that they use several connections.
pub(super) const RANGE_BYTES: u64 = 16 << 20;
/// For a response that ends early. The client itself retries requests that fail.
const ATTEMPTS_MAX: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Beyond this number of buckets, all clients are created again.
const CLIENTS_MAX: usize = 64;

/// Reads the inputs that are allowed, with the credentials of this process. It starts no thread
/// before the first download.
pub struct BucketReader {
    allowed: AllowedInputs,
    /// A client keeps its connections and its access token.
    clients: Mutex<HashMap<Bucket, Arc<dyn ObjectStore>>>,
    runtime: OnceLock<Runtime>,
}

impl BucketReader {
    pub fn new(allowed: AllowedInputs) -> BucketReader {
        BucketReader {
            allowed,
            clients: Mutex::default(),
            runtime: OnceLock::new(),
        }
    }

    /// An object that has changed or is gone is a [`Code::NotFound`] error. Blocks; call it outside
    /// an async runtime.
    pub fn download(&self, downloads: &[Download]) -> Result<(), Error> {
        let mut transfers = Vec::new();
        for download in downloads {
            let url = self.allowed_url(&download.object)?;
            transfers.push(Transfer {
                store: self.client(&url)?,
                url,
                download,
            });
        }
        self.runtime()?.block_on(run_all(&transfers))
    }

    /// Fails unless this process may read the object.
    pub fn allowed_url(&self, object: &BucketObject) -> Result<ObjectUrl, Error> {
        let url = ObjectUrl::parse(&object.url)?;
        self.allowed.check(&url)?;
        Ok(url)
    }

    fn client(&self, url: &ObjectUrl) -> Result<Arc<dyn ObjectStore>, Error> {
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(client) = clients.get(&url.bucket) {
            return Ok(client.clone());
        }
        if clients.len() == CLIENTS_MAX {
            clients.clear();
        }
        let client = url.open_bucket()?;
        clients.insert(url.bucket.clone(), client.clone());
        Ok(client)
    }

    fn runtime(&self) -> Result<&Runtime, Error> {
        if let Some(runtime) = self.runtime.get() {
            return Ok(runtime);
        }
        let started = runtime()?;
        Ok(self.runtime.get_or_init(|| started))
    }
}

pub(super) async fn run_all(transfers: &[Transfer<'_>]) -> Result<(), Error> {
    let ranges = transfers.iter().flat_map(|transfer| {
        let size = transfer.download.size;
        // An empty object gets one empty range, so that a request still checks its version.
        let starts = (0..size.max(1)).step_by(RANGE_BYTES as usize);
        starts.map(move |start| Ok((transfer, start..size.min(start.saturating_add(RANGE_BYTES)))))
    });
    let copy = |(transfer, range)| Transfer::copy_with_retries(transfer, range);
    stream::iter(ranges)
        .try_for_each_concurrent(CONCURRENT_REQUESTS, copy)
        .await
}

pub(super) struct Transfer<'a> {
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) url: ObjectUrl,
    pub(crate) download: &'a Download,
}

enum CopyOutcome {
    Complete,
    /// The response broke off. The rest of the range can be requested again.
    Interrupted(Error),
}

impl Transfer<'_> {
    async fn copy_with_retries(&self, mut range: Range<u64>) -> Result<(), Error> {
        let mut attempt = 1;
        loop {
            match self.copy(&mut range).await? {
                CopyOutcome::Complete => return Ok(()),
                CopyOutcome::Interrupted(error) if attempt == ATTEMPTS_MAX => return Err(error),
                CopyOutcome::Interrupted(_) => attempt += 1,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Copies a range, and advances its start past the bytes that have arrived.
    async fn copy(&self, range: &mut Range<u64>) -> Result<CopyOutcome, Error> {
        let Download { object, size, to } = self.download;
        let options = GetOptions {
            if_match: object.e_tag.as_ref().map(|e_tag| format!("\"{e_tag}\"")),
            version: object.version.clone(),
            // A whole object is requested without a range, because an empty one has no valid range.
            range: (*range != (0..*size)).then(|| range.clone().into()),
            ..GetOptions::default()
        };
        let response = match self.store.get_opts(&self.url.key, options).await {
            Ok(response) => response,
            Err(error) => return Err(self.explain(&error).await),
        };

        // Not every server evaluates `If-Match`.
        if !self.is_pinned_version(&response.meta) {
            return Err(self.stale_error("has changed"));
        }
        let write_error = |error| Error::storage("write", to, &error);
        let no_follow = OFlags::NOFOLLOW.bits().cast_signed();
        let file = File::options()
            .write(true)
            .custom_flags(no_follow)
            .open(to)
            .map_err(write_error)?;
        let mut chunks = response.into_stream();
        while let Some(chunk) = chunks.next().await {
            let chunk = match chunk {
                Ok(chunk) => chunk,
                Err(error) => return Ok(CopyOutcome::Interrupted(self.read_error(&error))),
            };
            // Surplus bytes from the server must not overwrite the next range of the file.
            let length = (range.end - range.start).min(chunk.len() as u64);
            file.write_all_at(&chunk[..length as usize], range.start)
                .map_err(write_error)?;
            range.start += length;
        }

        if range.is_empty() {
            return Ok(CopyOutcome::Complete);
        }
        Ok(CopyOutcome::Interrupted(Error::new(
            Code::Unreachable,
            format!("the download of {} ended early", self.url),
        )))
    }

    fn is_pinned_version(&self, found: &ObjectMeta) -> bool {
        let Download { object, size, .. } = self.download;
        let is_same = match &object.e_tag {
            Some(e_tag) => found.e_tag.as_deref().map(unquoted) == Some(e_tag),
            None => object.version.is_some() && found.version == object.version,
        };
        is_same && found.size == *size
    }

    async fn explain(&self, error: &StoreError) -> Error {
        match error {
            StoreError::Precondition { .. } => self.stale_error("has changed"),
            StoreError::NotFound { .. } if self.download.object.version.is_some() => {
                self.stale_error("was replaced or deleted")
            }
            StoreError::NotFound { .. } => self.stale_error("was deleted"),
            _ if self.has_changed_under_range_request().await => self.stale_error("has changed"),
            _ => self.read_error(error),
        }
    }

    /// If an object has shrunk, a request for a range beyond its new end fails with a generic
    /// error. This looks the object up to tell that from an outage.
    async fn has_changed_under_range_request(&self) -> bool {
        let is_read_in_ranges = self.download.size > RANGE_BYTES;
        // A version of an object never changes.
        if !is_read_in_ranges || self.download.object.version.is_some() {
            return false;
        }
        let current = self.store.head(&self.url.key).await;
        current.is_ok_and(|current| !self.is_pinned_version(&current))
    }

    fn read_error(&self, error: &StoreError) -> Error {
        store_errors::error(&self.url.to_string(), "reading", error)
    }

    fn stale_error(&self, what: &str) -> Error {
        Error::new(
            Code::NotFound,
            format!("{} {what} since the run was submitted", self.url),
        )
        .with_help("start a new run to use the current objects")
    }
}
