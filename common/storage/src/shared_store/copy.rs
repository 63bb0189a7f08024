//! Copies a whole store to another location, for an upgrade that keeps the original (decision 0165).
//!
//! An interrupted copy can be repeated: it skips the blobs that have already arrived. A *blob* is
//! an object that is named by the hash of its content.

use std::collections::BTreeMap;
use std::ops::Range;

use dagmar_common::error::{Code, Error};
use dagmar_common::namespace::NAMESPACES_DIR;
use object_store::path::Path as Key;
use object_store::{MultipartUpload, ObjectMeta, ObjectStoreExt, PutPayload};
use tokio_stream::StreamExt;

use super::blobs::BLOBS_DIR;
use super::{SharedStore, retry_read};
use crate::transfer::for_each_concurrent;

const CONCURRENT_OBJECTS: usize = 16;
const PART_BYTES: u64 = 8 << 20;
/// S3 allows at most this many parts in one multipart upload.
const PARTS_MAX: u64 = 10_000;
/// The name of a temporary object. If it is written to one store and appears in another, the two
/// stores overlap.
const OVERLAP_PROBE: &str = "dagmar-copy-probe";

/// The objects, by their keys below the root of the store.
type Listing = BTreeMap<Key, ObjectMeta>;

/// Whether an earlier, interrupted copy has already transferred this object. Only blobs are
/// skipped, because their content never changes. Any other object may have been rewritten since.
fn is_copied(key: &Key, object: &ObjectMeta, copied: &Listing) -> bool {
    let name: &str = key.as_ref();
    let parts: Vec<&str> = name.split('/').collect();
    let is_blob = matches!(
        parts[..],
        [BLOBS_DIR, ..] | [NAMESPACES_DIR, _, BLOBS_DIR, ..]
    );
    is_blob && copied.get(key).is_some_and(|copy| copy.size == object.size)
}

impl SharedStore {
    /// Makes `target` a copy of this store, which nobody may use meanwhile. The target may already
    /// have some of the objects, and nothing else.
    pub async fn copy_to(&self, target: &SharedStore) -> Result<(), Error> {
        let objects = self.list_unless_it_contains(target).await?;
        let copied = target.list_all().await?;
        if let Some(key) = copied.keys().find(|key| !objects.contains_key(*key)) {
            return Err(
                Error::new(Code::Usage, format!("{} is not empty", target.url))
                    .with_detail(format!("it has {key}, which {} lacks", self.url))
                    .with_help("--store URL    with an empty location"),
            );
        }

        let missing: Vec<_> = objects
            .iter()
            .filter(|(key, object)| !is_copied(key, object, &copied))
            .collect();
        tracing::info!(
            "copying {} objects from {} to {}",
            missing.len(),
            self.url,
            target.url
        );
        for_each_concurrent(
            CONCURRENT_OBJECTS,
            &missing,
            |(key, object)| self.copy_object(key, object.size, target),
            Ok,
        )
        .await?;

        if self.list_all().await? != objects {
            let message = format!("{} has changed during the copy", self.url);
            return Err(Error::new(Code::Usage, message)
                .with_help("stop all of its coordinators and workers, and run the command again"));
        }
        Ok(())
    }

    /// Lists this store, and fails if `other` lies inside it. Comparing the URLs would not be
    /// enough, because different URLs can lead to one location.
    async fn list_unless_it_contains(&self, other: &SharedStore) -> Result<Listing, Error> {
        other.put_marker(OVERLAP_PROBE).await?;
        let objects = self.list_all().await;
        other.remove_file(OVERLAP_PROBE).await?;

        let objects = objects?;
        if objects
            .keys()
            .any(|key| key.filename() == Some(OVERLAP_PROBE))
        {
            let message = format!("{} is the old store, or a part of it", other.url);
            return Err(Error::new(Code::Usage, message).with_help(format!(
                "--store URL    with an empty location outside {}",
                self.url
            )));
        }
        Ok(objects)
    }

    async fn list_all(&self) -> Result<Listing, Error> {
        let mut listing = Listing::new();
        let mut objects = self.store.list(Some(&self.root));
        while let Some(object) = objects.next().await {
            let object = object.map_err(|error| self.error("listing", &error))?;
            let parts = object.location.prefix_match(&self.root);
            listing.insert(parts.into_iter().flatten().collect(), object.clone());
        }
        Ok(listing)
    }

    async fn copy_object(&self, key: &Key, size: u64, target: &SharedStore) -> Result<(), Error> {
        let target_key = target.below_root(key);
        let write_error = |error| target.error("writing", &error);
        if size <= PART_BYTES {
            let content = self.read_object_part(key, 0..size).await?;
            let stored = target.store.put(&target_key, content).await;
            return stored.map(drop).map_err(write_error);
        }

        let upload = target.store.put_multipart(&target_key).await;
        let mut upload: Box<dyn MultipartUpload> = upload.map_err(write_error)?;
        let part_bytes = PART_BYTES.max(size.div_ceil(PARTS_MAX));
        let send = async {
            for start in (0..size).step_by(part_bytes as usize) {
                let part = self
                    .read_object_part(key, start..size.min(start + part_bytes))
                    .await?;
                upload.put_part(part).await.map_err(write_error)?;
            }
            upload.complete().await.map(drop).map_err(write_error)
        };
        let sent: Result<(), Error> = send.await;
        if sent.is_err() {
            // Parts that stay behind are not listed, and only waste space.
            let _ = upload.abort().await;
        }
        sent
    }

    async fn read_object_part(&self, key: &Key, range: Range<u64>) -> Result<PutPayload, Error> {
        // An empty range is not a valid request.
        if range.is_empty() {
            return Ok(PutPayload::new());
        }
        let key = self.below_root(key);
        let read = || async {
            let bytes = self.store.get_range(&key, range.clone()).await;
            bytes.map_err(|error| self.error("reading", &error))
        };
        retry_read(read).await.map(PutPayload::from)
    }

    fn below_root(&self, key: &Key) -> Key {
        self.root.parts().chain(key.parts()).collect()
    }
}
