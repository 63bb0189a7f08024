//! The versions of a pipeline that were rolled back.
//!
//! A rollback says that a version was bad. No run starts with it any more, and what it has built is
//! stale unless a user adopts that. The mark is on the version rather than on its builds, so
//! setting or lifting it is one small change, and it also covers the builds that are still running.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_state_types::reply::RolledBackVersion;
use dagmar_types::collections::SortedMap;
use dagmar_types::encoding;
use dagmar_types::ids::{Digest, RunId};

use super::pipeline::DeployedPipeline;

/// Each version with the user who has adopted its builds, if any. An entry outlives the record
/// of its version, because builds do. The map is shared, since most changes copy the pipeline.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct RolledBackVersions(Arc<SortedMap<u32, Option<String>>>);

impl RolledBackVersions {
    /// Whether the version was rolled back, also if somebody has adopted its builds.
    pub fn contains(&self, version: u32) -> bool {
        self.0.contains_key(&version)
    }

    pub fn adopted_by(&self, version: u32) -> Option<&str> {
        self.0.get(&version)?.as_deref()
    }

    /// A version that was rolled back before stays as it is.
    pub(crate) fn add(&mut self, version: u32) {
        Arc::make_mut(&mut self.0).entry(version).or_insert(None);
    }

    pub(crate) fn adopt_version(&mut self, version: u32, by: &str) {
        if let Some(adopted_by) = Arc::make_mut(&mut self.0).get_mut(&version) {
            adopted_by.get_or_insert_with(|| by.to_owned());
        }
    }

    /// Identifies the versions whose builds are stale. None if there is none.
    ///
    /// It is part of the keys of cached results and checkpoints. None of these versions can start a
    /// run, so nothing that they have stored has the same key.
    pub(crate) fn digest(&self) -> Option<Digest> {
        let mut bytes = Vec::new();
        for (version, adopted_by) in self.0.iter() {
            if adopted_by.is_none() {
                encoding::encode_into(version, &mut bytes);
            }
        }
        (!bytes.is_empty()).then(|| Digest::of(&bytes))
    }
}

impl DeployedPipeline {
    /// Whether what a version has built is stale: it was rolled back, nobody has returned to it, and
    /// nobody has adopted its builds.
    pub fn is_rolled_back(&self, version: u32) -> bool {
        self.rolled_back.0.get(&version) == Some(&None)
    }

    /// The first of these versions whose builds are stale.
    pub fn first_rolled_back(&self, mut versions: impl Iterator<Item = u32>) -> Option<u32> {
        versions.find(|version| self.is_rolled_back(*version))
    }

    /// Refuses a new run, or a retry of `retried`, with a version that was rolled back. Adoption does
    /// not change that, because it is about the builds that exist.
    pub fn check_may_run(
        &self,
        name: &str,
        versions: &[u32],
        retried: Option<&RunId>,
    ) -> Result<(), RolledBackVersion> {
        let mut versions = versions.iter().copied();
        let Some(version) = versions.find(|version| self.rolled_back.contains(*version)) else {
            return Ok(());
        };
        Err(RolledBackVersion {
            pipeline: name.to_owned(),
            version,
            is_withdrawn: version == self.current,
            retried: retried.cloned(),
        })
    }

    /// Resuming a withdrawn pipeline returns to its version. That must not turn stale builds into
    /// done ones, because the user may only have wanted a backfill to start.
    pub(crate) fn check_may_resume(&self, name: &str) -> Result<(), RolledBackVersion> {
        if !self.is_rolled_back(self.current) {
            return Ok(());
        }
        self.check_may_run(name, &[self.current], None)
    }

    /// Lifts the mark of the current version, to which a user has returned.
    pub(crate) fn trust_current_version(&mut self) {
        if self.rolled_back.contains(self.current) {
            Arc::make_mut(&mut self.rolled_back.0).remove(&self.current);
            self.measure_definition();
        }
    }
}
