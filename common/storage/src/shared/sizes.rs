//! The sizes of blobs in a shared store.

use std::time::Duration;

use dagmar_common::error::Error;
use dagmar_common::ids::Digest;

use super::{SharedStore, at_once};

impl SharedStore {
    /// Those of the blobs that are there, however old, each with its bytes.
    pub async fn sizes(&self, blobs: &[Digest]) -> Result<Vec<(Digest, u64)>, Error> {
        let mut found = Vec::new();
        let look = |blob: Digest| {
            let shared = self.clone();
            async move { Ok((blob, shared.size_of(blob, Duration::MAX).await?)) }
        };
        at_once(blobs.iter().copied(), look, |(blob, size)| {
            found.extend(size.map(|size| (blob, size)));
            Ok(())
        })
        .await?;
        Ok(found)
    }
}
