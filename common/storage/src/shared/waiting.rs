//! Work for which somebody waits: a store that has stopped answering ends it soon.

use std::pin::pin;
use std::time::Duration;

use dagmar_common::error::Error;
use object_store::{Error as StoreError, ObjectStoreExt};
use tokio::time::timeout;

use super::{NAME, PROBE_REPEATED_FOR, SharedStore};

/// Work that takes longer is looked after, so that its reader hears of a fault within 5 seconds.
const LOOK_EVERY: Duration = Duration::from_secs(2);
const ANSWERED_WITHIN: Duration = Duration::from_secs(2);

impl SharedStore {
    /// Does work with the store, for as long as the store answers small questions meanwhile.
    pub async fn while_it_answers<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let mut work = pin!(work);
        loop {
            if let Ok(done) = timeout(LOOK_EVERY, &mut work).await {
                return done;
            }
            tokio::select! {
                done = &mut work => return done,
                answered = self.answers() => answered?,
            }
        }
    }

    /// Checks with one small request that this host can read a store that has a name.
    pub async fn check(&self) -> Result<(), Error> {
        let read = timeout(ANSWERED_WITHIN, self.get_bytes(NAME)).await;
        read.map_err(|_| self.is_silent(ANSWERED_WITHIN))?.map(drop)
    }

    async fn answers(&self) -> Result<(), Error> {
        if self.is_private() {
            return Ok(());
        }
        let asked = SharedStore::open_for(&self.url, PROBE_REPEATED_FOR)?;
        let key = self.prefix.clone().join(NAME);
        match timeout(ANSWERED_WITHIN, asked.store.head(&key)).await {
            Ok(Ok(_) | Err(StoreError::NotFound { .. })) => Ok(()),
            Ok(Err(error)) => Err(self.error("reading", &error)),
            Err(_) => Err(self.is_silent(ANSWERED_WITHIN)),
        }
    }
}
