//! The way of blobs into a shared store, and the proof that they have arrived (decision 0039).

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use md5::{Digest as _, Md5};
use object_store::ObjectStoreExt;

use super::{AT_ONCE, ATTEMPTS, PAUSE, STORED_AGAIN_AFTER, SharedStore, at_once};
use crate::store::Store;

/// Up to this size, storing a blob takes little longer than asking for it.
const SMALL_BYTES_MAX: u64 = 64 << 10;

impl SharedStore {
    /// Stores blobs that are not there yet. When this returns, all of them can be fetched.
    pub async fn send(&self, from: &Store, blobs: &[Digest]) -> Result<(), Error> {
        // Blobs in a row that were new and showed at once: the next one is likely to be so, too.
        let new_in_a_row = AtomicUsize::new(0);
        let send = |blob: Digest| {
            let (shared, path) = (self.clone(), from.path(blob));
            let is_likely_new = new_in_a_row.load(Ordering::Relaxed) >= AT_ONCE;
            async move {
                let has_receipt = is_likely_new && shared.send_for_receipt(blob, &path).await;
                Ok(has_receipt || shared.send_and_look(blob, &path).await?)
            }
        };
        let count = |was_new| {
            let before = new_in_a_row.load(Ordering::Relaxed);
            new_in_a_row.store(if was_new { before + 1 } else { 0 }, Ordering::Relaxed);
            Ok(())
        };
        at_once(blobs.iter().copied(), send, count).await
    }

    /// Stores a small blob with one request. True if the answer has the checksum of the content.
    /// Faults are left to [`Self::send_and_look`], which meets them again.
    async fn send_for_receipt(&self, blob: Digest, path: &Path) -> bool {
        if !fs::metadata(path).is_ok_and(|file| file.len() <= SMALL_BYTES_MAX) {
            return false;
        }
        let Ok(bytes) = fs::read(path) else { return false };
        let checksum = u128::from_be_bytes(Md5::digest(&bytes).into());
        let stored = self.store.put(&self.key(blob), bytes.into()).await;
        let tag = stored.ok().and_then(|stored| stored.e_tag).unwrap_or_default();
        u128::from_str_radix(tag.trim_matches('"'), 16) == Ok(checksum)
    }

    /// Looks for a blob, stores it, and looks again. True if the blob was new and showed at once.
    async fn send_and_look(&self, blob: Digest, path: &Path) -> Result<bool, Error> {
        let unread = |error| Error::storage("read", path, &error);
        let size = fs::metadata(path).map_err(unread)?.len();
        let (key, mut last) = (self.key(blob), None);
        for attempt in 1..=ATTEMPTS {
            // Some stores do not show an object at once, and some show half of one.
            if self.size_of(blob, STORED_AGAIN_AFTER).await? == Some(size) {
                return Ok(false);
            }
            match self.write(&key, path).await?.map_err(|error| self.error("writing", &error)) {
                Ok(()) => {
                    if self.size_of(blob, Duration::MAX).await? == Some(size) {
                        return Ok(attempt == 1);
                    }
                }
                Err(error) if error.code == Code::Unreachable => last = Some(error),
                Err(error) => return Err(error),
            }
            tokio::time::sleep(PAUSE).await;
        }
        Err(last.unwrap_or_else(|| {
            let message = format!("{} does not show what was stored there", self.url);
            Error::new(Code::Unreachable, message).with_detail(format!("blob {blob} is missing"))
        }))
    }
}
