//! The history of versions and releases, which is needed to roll a deployment back.
//!
//! A pipeline that a release no longer contains is paused (withdrawn) instead of removed, so that a
//! rollback finds its versions and the records of its partitions again.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_types::collections::SortedMap;
use dagmar_types::time::WallTime;

/// How a pipeline has come to its current version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Rollout {
    /// The versions that were current before this one and were not rolled back, in ascending order.
    pub(crate) earlier: Vec<u32>,
    pub membership: Membership,
    /// Whether the pipeline is paused only because it is withdrawn, and not by a user.
    pub(crate) is_paused_by_withdrawal: bool,
}

/// Whether releases manage a pipeline.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub enum Membership {
    /// It was deployed by itself, so no release withdraws it.
    #[default]
    Independent,
    Released,
    Withdrawn,
}

/// Everything that a release changes about one pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RolloutState {
    pub version: u32,
    pub membership: Membership,
}

/// The latest releases of a namespace, by number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Releases(SortedMap<u32, Arc<Release>>);

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Release {
    pub number: u32,
    pub created: WallTime,
    pub origin: ReleaseOrigin,
    /// Only the pipelines that it has changed.
    pub transitions: SortedMap<Arc<str>, Transition>,
    pub is_rolled_back: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ReleaseOrigin {
    pub author: String,
    pub project: String,
    /// Relative to the project; empty for its root.
    pub directory: String,
    pub commit: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Transition {
    /// None if the release has created the pipeline.
    pub before: Option<RolloutState>,
    pub after: RolloutState,
}

impl Rollout {
    /// The version to which a rollback returns.
    pub fn previous(&self) -> Option<u32> {
        self.earlier.last().copied()
    }

    pub fn is_withdrawn(&self) -> bool {
        self.membership == Membership::Withdrawn
    }

    /// Records that version `new` replaces version `old`.
    pub(crate) fn record_switch(&mut self, old: u32, new: u32) {
        // A withdrawn version was not active, and may be the very one that was rolled back.
        if !self.is_withdrawn() {
            self.earlier.push(old);
        }
        // Going back abandons every version after the target, so no later rollback selects one.
        self.earlier.retain(|number| *number < new);
    }
}

impl Transition {
    /// The state to which a rollback returns. A pipeline that the release has created is withdrawn.
    pub fn undone(self) -> RolloutState {
        self.before.unwrap_or(RolloutState {
            version: self.after.version,
            membership: Membership::Withdrawn,
        })
    }
}

impl Releases {
    pub fn get(&self, number: u32) -> Option<&Arc<Release>> {
        self.0.get(&number)
    }

    pub fn newest_first(&self) -> impl Iterator<Item = &Arc<Release>> {
        self.0.values().rev()
    }

    /// The releases that have not been rolled back, newest first.
    pub fn in_effect(&self) -> impl Iterator<Item = &Arc<Release>> {
        self.newest_first()
            .filter(|release| !release.is_rolled_back)
    }

    pub fn next_number(&self) -> u32 {
        self.0.keys().next_back().map_or(1, |last| last + 1)
    }

    /// Adds a release, and keeps the latest `kept` ones.
    pub(crate) fn add(&mut self, release: Release, kept: usize) {
        self.0.insert(release.number, Arc::new(release));
        while self.0.len() > kept {
            self.0.pop_first();
        }
    }

    pub(crate) fn mark_rolled_back(&mut self, number: u32) {
        if let Some(release) = self.0.get_mut(&number) {
            Arc::make_mut(release).is_rolled_back = true;
        }
    }

    /// Forgets a removed pipeline, because a new one of that name numbers its versions from 1 again.
    pub(crate) fn forget_pipeline(&mut self, name: &str) {
        for release in self.0.values_mut() {
            if release.transitions.contains_key(name) {
                Arc::make_mut(release).transitions.remove(name);
            }
        }
    }
}
