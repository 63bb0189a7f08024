//! Finds the checkpoints that a retry must discard, because their steps start from scratch.
//!
//! The newest `CheckpointMarker` of a step names its current checkpoint. The context of the retry
//! lists the outdated ones, so they are discarded if and only if the retry is accepted. Deleting
//! them afterwards only frees their space.

use std::sync::Arc;

use dagmar_api::steps::for_each_step;
use dagmar_history::Archive;
use dagmar_interpreter::retry::RetryPlan;
use dagmar_storage::checkpoint::{CheckpointMarker, CheckpointOwner, MARKERS_DIR, run_hash};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;
use dagmar_types::step_path::{format_step_path, wildcard_path};

use crate::RunBackend;

/// The checkpoints of the steps that start from scratch, by dot path.
pub struct OutdatedCheckpoints(SortedMap<Arc<str>, CheckpointMarker>);

impl OutdatedCheckpoints {
    pub fn of_plan(
        backend: &impl RunBackend,
        archive: &Archive,
        plan: &RetryPlan,
    ) -> Result<Self, Error> {
        let record = &archive.manifest.record;
        let names = backend.checkpoint_store()?.list_markers(MARKERS_DIR)?;
        let hash = run_hash(&record.run_id);
        let mut unnamed = SortedMap::new();
        // The markers of a step come oldest first, so the newest one stays in the map.
        for marker in CheckpointMarker::parse_all(&names) {
            if marker.owner.run == hash {
                unnamed.insert(marker.owner, marker);
            }
        }

        let mut found = take_named(&mut unnamed, archive)?;
        // The last generation may have ended before it reached an item that has an older
        // checkpoint.
        if !unnamed.is_empty() {
            for earlier in archive.earlier_generations()? {
                found.extend(take_named(&mut unnamed, &earlier)?);
            }
        }

        // Include the checkpoints that the previous retry discarded but failed to delete.
        let discarded = &record.context.outdated_checkpoints;
        found.retain(|path, marker| {
            plan.starts_from_scratch(path) || discarded.get(&**path) == Some(&marker.root)
        });
        Ok(Self(found))
    }

    pub fn owners(&self) -> impl Iterator<Item = CheckpointOwner> {
        self.0.values().map(|marker| marker.owner)
    }

    pub(super) fn roots(&self) -> SortedMap<String, Digest> {
        self.0
            .iter()
            .map(|(path, marker)| (path.to_string(), marker.root))
            .collect()
    }

    /// Their tasks as a plan names them, such as `each[*].fit`.
    pub(super) fn task_names(&self) -> SortedSet<String> {
        self.0
            .keys()
            .map(|path| format_step_path(&wildcard_path(path)))
            .collect()
    }

    pub(super) fn free(&self, backend: &impl RunBackend) -> Result<(), Error> {
        let store = backend.checkpoint_store()?;
        for marker in self.0.values() {
            marker.owner.replace(store, marker.version, None)?;
        }
        Ok(())
    }
}

/// Finds the steps of checkpoints in an archive, since markers have only a hash of the path.
fn take_named(
    unnamed: &mut SortedMap<CheckpointOwner, CheckpointMarker>,
    archive: &Archive,
) -> Result<SortedMap<Arc<str>, CheckpointMarker>, Error> {
    let run = &archive.manifest.record.run_id;
    let mut found = SortedMap::new();
    if !unnamed.is_empty() {
        for_each_step(archive.entries(), |step| {
            if let Some(marker) = unnamed.remove(&CheckpointOwner::new(run, &step.path)) {
                found.insert(step.path, marker);
            }
            Ok(())
        })?;
    }
    Ok(found)
}
