//! Pins the files of a new run or deployment until the replicated state references them. A pin
//! lasts until its [`PinGuard`] is dropped.
//!
//! A client pins what it uploads, but loses those pins with its connection or with the leader. So
//! the coordinator pins the files again, and checks that they exist. Call all of this outside the
//! async runtime.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Instant;

use dagmar_interpreter::retry::decode_import;
use dagmar_run_log::Submission;
use dagmar_storage::references::BlobUses;
use dagmar_storage::transfer::WHOLE_BYTES_MAX;
use dagmar_storage::upload::{self, WriteBlobs};
use dagmar_storage::{BlobStore, SharedStore, files};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::value::Value;
use futures_util::{StreamExt as _, stream};

use super::PinGuard;
use crate::cluster::blobs::list_and_delete::CONCURRENT_LISTS;
use crate::cluster::blobs::{ClusterBlobs, NamedStore};
use crate::{ImportedSteps, blobs, data_parameters};

impl PinGuard {
    /// Pins the chunks of files that are pinned already.
    async fn pin_chunks(&self, store: &SharedStore, files: &[Digest]) -> Result<(), Error> {
        let read = |file| async move { (file, store.chunks_of(file).await) };
        let mut lists = stream::iter(files.iter().copied())
            .map(read)
            .buffer_unordered(CONCURRENT_LISTS);

        // A list can have 32 MiB, so each is dropped at once. Waiting for deletions comes afterwards.
        let mut being_deleted = Vec::new();
        while let Some((file, chunks)) = lists.next().await {
            let chunks = chunks?;
            let mut table = self.pins.table();
            table.pin(self.owner, &chunks, Instant::now())?;
            if table.is_deleting(&chunks, Instant::now()) {
                being_deleted.push(file);
            }
        }
        for file in being_deleted {
            self.pin(&store.chunks_of(file).await?).await?;
        }
        Ok(())
    }
}

impl ClusterBlobs {
    /// Pins everything that a run starts with. Fails if its code or its data is not stored.
    pub fn pin_submission(
        &self,
        submission: &Submission,
        import: Option<&ImportedSteps>,
    ) -> Result<PinGuard, Error> {
        let guard = self.required_pins()?.begin_request();
        let uses = BlobUses::collect(self, |references| {
            references.defer_reads();
            blobs::follow_submission(references, submission)?;
            if let Some(import) = import {
                for entry in decode_import(&import.steps) {
                    blobs::follow_entry(references, &entry)?;
                }
            }
            references.finish()
        })?;
        let used = Vec::from_iter(uses.whole().chain(uses.packs()));
        self.runtime.block_on(guard.pin(&used))?;

        // The checks may also ask for files that stand in for a pack, which are not pinned yet.
        let find_missing = |blobs: &[Digest]| {
            self.runtime
                .block_on(self.pin_and_find_missing(&guard, blobs))
        };
        data_parameters::check(submission, self, &find_missing)?;
        // The code of a deployed pipeline was checked when it was deployed, and is kept since.
        if submission.context.deployment.is_none()
            && let Some(snapshot) = submission.context.code_snapshot
        {
            self.check_code(snapshot, &find_missing)?;
        }
        Ok(guard)
    }

    /// Pins the data of results that a live run is about to get from other runs, which may be removed
    /// at any moment. Fails if it is gone already.
    pub fn pin_values(&self, values: &[(Arc<str>, Value)]) -> Result<PinGuard, Error> {
        let guard = self.required_pins()?.begin_request();
        let uses = BlobUses::collect(self, |references| references.values(values))?;
        let missing = uses.unsatisfied(&|blobs| {
            let missing = self.pin_and_find_missing(&guard, blobs);
            Ok(HashSet::from_iter(self.runtime.block_on(missing)?))
        })?;
        if missing.is_empty() {
            return Ok(guard);
        }
        let message = "the data of a result that this run needs is no longer stored";
        Err(Error::new(Code::FilesMissing, message).with_help("run its pipeline again"))
    }

    /// Pins blobs with their chunks, and returns those that cannot be fetched.
    async fn pin_and_find_missing(
        &self,
        guard: &PinGuard,
        blobs: &[Digest],
    ) -> Result<Vec<Digest>, Error> {
        guard.pin(blobs).await?;
        let Some(NamedStore { store, .. }) = &self.shared else {
            return self.find_missing(blobs).await;
        };

        // A large file is stored as a list of chunks, and a sweep (a garbage collection) spares
        // only the chunks of lists that it has seen. If the client has lost its pins, a sweep that
        // began before the list was stored would delete the chunks. So pin the chunks too.
        let maybe_chunked = store.with_health_checks(store.missing_whole(blobs)).await?;
        guard.pin_chunks(store, &maybe_chunked).await?;
        self.find_missing(&maybe_chunked).await
    }

    fn check_code(
        &self,
        snapshot: Digest,
        find_missing: data_parameters::FindMissing<'_>,
    ) -> Result<(), Error> {
        let uses = BlobUses::collect(self, |references| references.tree(snapshot))?;
        let missing = uses.unsatisfied(&|blobs| Ok(HashSet::from_iter(find_missing(blobs)?)))?;
        if missing.is_empty() {
            return Ok(());
        }
        Err(
            Error::new(Code::FilesMissing, "files of this project are not stored")
                .with_detail("they were never uploaded here, or have been deleted since")
                .with_help("submit again to upload the files again"),
        )
    }

    /// Lets nothing be deleted while the guard exists. This is for requests that find out only
    /// gradually which blobs they need. They must pin those before they drop the guard.
    pub fn pause_deletions(&self) -> Result<PinGuard, Error> {
        self.runtime
            .block_on(self.required_pins()?.pause_deletions())
    }

    /// Stores blobs that this coordinator has made. The caller must have paused deletions, until
    /// the replicated state references the blobs.
    pub fn store_own(&self, write: WriteBlobs<'_>) -> Result<(), Error> {
        // Staging tells which blobs there are, and keeps a cache from evicting them too early.
        let temp = files::private_temp_dir()?;
        let staged = BlobStore::open(temp.path())?;
        upload::into_store(&staged, &|_| {}, write)?;
        let mut stored = staged.list()?;

        match &self.shared {
            Some(shared) => self
                .runtime
                .block_on(shared.store.upload(&staged, &stored))?,
            None => blobs::copy_missing(&staged, &stored, &self.local)?,
        }
        for (file, size) in staged.sizes(&stored) {
            if size > WHOLE_BYTES_MAX {
                self.visit_chunk_lists(&[file], &mut |list| stored.extend(list.chunks()))?;
            }
        }

        // A sweep that began before the pause may have taken these blobs for garbage. It respects
        // this pin even after its release.
        let guard = self.required_pins()?.begin_request();
        self.runtime.block_on(guard.pin(&stored))
    }
}
