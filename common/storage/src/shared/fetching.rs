//! The way of one blob out of a shared store, and the removal of a blob that is damaged there.

use std::time::Duration;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use object_store::{Error as StoreError, ObjectStoreExt};

use super::{ATTEMPTS, PART_BYTES, PAUSE, SharedStore, fault};
use crate::store::{Intake, PUT_AGAIN, SEND_AGAIN};

impl SharedStore {
    /// The content of a blob, checked; None if it is large.
    pub(super) async fn fetch_small(&self, blob: Digest) -> Result<Option<Vec<u8>>, Error> {
        let mut faults = Vec::new();
        for _ in 0..ATTEMPTS {
            if !faults.is_empty() {
                tokio::time::sleep(PAUSE).await;
            }
            let found = match self.store.get(&self.key(blob)).await {
                Ok(found) if found.meta.size > PART_BYTES => return Ok(None),
                Ok(found) => found.bytes().await,
                Err(error) => Err(error),
            };
            faults.push(match found.map(|bytes| (Digest::of(&bytes), bytes)) {
                Ok((hash, bytes)) if hash == blob => return Ok(Some(bytes.into())),
                Ok((hash, _)) => {
                    self.damaged(blob).with_detail(format!("its content has the hash {hash}"))
                }
                // Right after it was stored, a blob may not be visible everywhere.
                Err(error) => self.unread(blob, &error),
            });
        }
        Err(self.give_up(blob, faults).await)
    }

    pub(super) async fn fetch_large(
        &self,
        blob: Digest,
        intake: &mut Intake<'_>,
    ) -> Result<(), Error> {
        let mut faults = Vec::new();
        for _ in 0..ATTEMPTS {
            match self.fetch_parts(blob, intake).await {
                Ok(true) => return Ok(()),
                Ok(false) => intake.give_up(blob),
                Err(error) if error.code == Code::Damaged => faults.push(error),
                Err(error) => return Err(error),
            }
        }
        Err(self.give_up(blob, faults).await)
    }

    /// Returns false if the store has not shown the whole object.
    async fn fetch_parts(&self, blob: Digest, intake: &mut Intake<'_>) -> Result<bool, Error> {
        let Some(size) = self.size_of(blob, Duration::MAX).await? else { return Ok(false) };
        let (key, mut from) = (self.key(blob), 0);
        while from < size {
            let to = size.min(from + PART_BYTES);
            let part = self.store.get_range(&key, from..to).await;
            let part = part.map_err(|error| self.unread(blob, &error))?;
            if part.len() as u64 != to - from {
                return Ok(false);
            }
            intake.take(blob, &part, to == size)?;
            from = to;
        }
        Ok(true)
    }

    /// The last fault. The same wrong hash in all attempts is no accident on the way: such an
    /// object is removed, because no writer replaces an object of the right size.
    async fn give_up(&self, blob: Digest, faults: Vec<Error>) -> Error {
        let Some(last) = faults.last() else { return self.damaged(blob) };
        let alike = faults.iter().filter(|fault| *fault == last).count();
        if last.code != Code::Damaged || alike < ATTEMPTS as usize {
            return last.clone();
        }
        let key = self.key(blob);
        let fate = match self.store.delete(&key).await {
            Ok(()) | Err(StoreError::NotFound { .. }) => "the damaged object is removed".to_owned(),
            Err(_) => format!("this host cannot remove the object {key}, which has to go first"),
        };
        self.damaged(blob).with_detail(fate).with_help(SEND_AGAIN).with_help(PUT_AGAIN)
    }

    fn unread(&self, blob: Digest, error: &StoreError) -> Error {
        match error {
            StoreError::NotFound { .. } if !fault::cause(error).contains("NoSuchBucket") => {
                Error::new(Code::NotFound, format!("{} has no blob {blob}", self.url))
                    .with_help(SEND_AGAIN)
                    .with_help(PUT_AGAIN)
            }
            _ => self.error("reading", error),
        }
    }

    fn damaged(&self, blob: Digest) -> Error {
        Error::new(Code::Damaged, format!("{} has other content for blob {blob}", self.url))
    }
}
