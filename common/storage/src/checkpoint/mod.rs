//! Stores checkpoints, the files from which the next attempt of a step continues. This module
//! decides which one is current, and frees the others.
//!
//! A checkpoint is a tree whose blobs belong to one step: each file ends with the step's
//! [`CheckpointOwner::tag`], and each path starts with it. No artifact shares such a blob, so it
//! can be deleted without searching for references.
//!
//! An empty marker file, whose name has a version and the root of the tree, commits a checkpoint.
//! Markers are never overwritten, and the highest version counts, so coordinators need no lock and
//! a late writer cannot undo anything. A version starts with the lease's fencing token.

#[cfg(test)]
mod tests;

use std::path::Path;
use std::thread;
use std::time::SystemTime;

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::data::FileLocation;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, Fence, RunId};

use crate::markers::MarkerDir;
use crate::references::References;
use crate::{BlobSource, BlobStore, tree};

/// Holds markers named `RUN-STEP/FENCE-SEQUENCE-ROOT`, with hashes for the run and the step.
pub const MARKERS_DIR: &str = "checkpoints";
/// How many blobs are checked for their owner at a time, since each may take a request.
const CONCURRENT_CHECKS: usize = 16;

/// A store with blobs and markers.
pub trait CheckpointStore: BlobSource + Sync {
    /// The markers at any depth of a directory, relative to it.
    fn list_markers(&self, directory: &str) -> Result<Vec<String>, Error>;

    fn add_marker(&self, name: &str) -> Result<(), Error>;

    fn remove_marker(&self, name: &str) -> Result<(), Error>;

    fn free_blobs(&self, blobs: &[Digest]) -> Result<(), Error>;
}

/// The step or item of a run to which checkpoints belong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CheckpointOwner {
    /// See [`run_hash`].
    pub run: Digest,
    /// The hash of the dot path.
    pub step: Digest,
}

/// Orders the checkpoints of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CheckpointVersion {
    pub fence: Fence,
    /// Grows during a lease.
    pub sequence: u64,
}

impl CheckpointVersion {
    /// A version that is ordered by the wall clock, and below those of all leases.
    pub fn outside_of_leases() -> CheckpointVersion {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        CheckpointVersion {
            fence: Fence(0),
            sequence: now.as_micros() as u64,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CheckpointMarker {
    pub owner: CheckpointOwner,
    pub version: CheckpointVersion,
    pub root: Digest,
}

/// The blobs of one checkpoint.
#[derive(Default)]
struct Blobs {
    /// The blobs and packs that hold its files, with their sizes.
    contents: SortedMap<Digest, u64>,
    /// The blobs that hold the listing of its tree.
    listing: SortedSet<Digest>,
}

/// Stands for a run in the names of markers.
pub fn run_hash(run: &RunId) -> Digest {
    Digest::of(run.as_str().as_bytes())
}

impl CheckpointOwner {
    pub fn new(run: &RunId, path: &str) -> CheckpointOwner {
        CheckpointOwner {
            run: run_hash(run),
            step: Digest::of(path.as_bytes()),
        }
    }

    /// The last bytes of each stored file.
    pub fn tag(&self) -> Digest {
        Digest::of(&[self.run.0, self.step.0].concat())
    }

    /// The only entry at the top of a stored tree.
    pub fn top_directory(&self) -> String {
        format!("checkpoint-{:.32}", self.tag())
    }

    pub fn marker_directory(&self) -> String {
        format!("{MARKERS_DIR}/{}-{}", self.run, self.step)
    }

    /// The root of the checkpoint from which the next attempt continues.
    pub fn current(&self, store: &dyn CheckpointStore) -> Result<Option<Digest>, Error> {
        Ok(self.markers(store)?.pop().map(|marker| marker.root))
    }

    /// Commits a checkpoint whose blobs are stored, and frees all but the one with the highest
    /// version. Without a `root`, discards the checkpoints up to this version.
    pub fn replace(
        &self,
        store: &dyn CheckpointStore,
        version: CheckpointVersion,
        root: Option<Digest>,
    ) -> Result<(), Error> {
        self.replace_with(store, version, root, |blobs| store.free_blobs(blobs))
    }

    /// Like [`Self::replace`], but leaves the deletion of blobs to `free`.
    pub fn replace_with(
        &self,
        store: &dyn CheckpointStore,
        version: CheckpointVersion,
        root: Option<Digest>,
        free: impl Fn(&[Digest]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if let Some(root) = root {
            // This only validates the tree: one that cannot be restored must not displace one that
            // can.
            self.blobs_of(store, root)?;
            let marker = CheckpointMarker {
                owner: *self,
                version,
                root,
            };
            store.add_marker(&marker.name())?;
        }

        let mut superseded = self.markers(store)?;
        // The newest marker stays, even if it is not ours. A discard removes it too, unless it has
        // a higher version than the discard.
        let current = superseded.pop_if(|newest| root.is_some() || newest.version > version);
        // Oldest first, so that an interruption never makes an older checkpoint current.
        for marker in superseded {
            store.remove_marker(&marker.name())?;
            let unused = self.unused_blobs(store, marker.root, current);
            if let Err(error) = unused.and_then(|blobs| free(&blobs)) {
                tracing::warn!("leaving an old checkpoint to garbage collection: {error}");
            }
        }
        Ok(())
    }

    /// Oldest first.
    fn markers(&self, store: &dyn CheckpointStore) -> Result<Vec<CheckpointMarker>, Error> {
        let names = store.list_markers(&self.marker_directory())?;
        let mut markers: Vec<_> = names
            .iter()
            .filter_map(|name| CheckpointMarker::parse_in(*self, name))
            .collect();
        markers.sort_unstable();
        Ok(markers)
    }

    /// The blobs of a checkpoint that the `current` one does not need.
    fn unused_blobs(
        &self,
        store: &dyn CheckpointStore,
        root: Digest,
        current: Option<CheckpointMarker>,
    ) -> Result<Vec<Digest>, Error> {
        let old = self.blobs_of(store, root)?;
        let needed = match current {
            Some(current) => self.blobs_of(store, current.root)?,
            None => Blobs::default(),
        };

        let mut unused = Vec::from_iter(old.listing.difference(&needed.listing).copied());
        let mut contents = Vec::from_iter(old.contents);
        contents.retain(|(blob, _)| !needed.contents.contains_key(blob));
        // Check the owner before deleting: a forged listing could name any blob of the namespace.
        for group in contents.chunks(CONCURRENT_CHECKS) {
            unused.extend(self.owned_among(store, group));
        }
        Ok(unused)
    }

    /// Returns the blobs that this step [owns](Self::owns), given their sizes. The checks run in
    /// parallel, and a blob that cannot be checked is left out.
    fn owned_among(&self, store: &dyn CheckpointStore, blobs: &[(Digest, u64)]) -> Vec<Digest> {
        thread::scope(|scope| {
            let mut checks = Vec::new();
            for &(blob, size) in blobs {
                let check = move || self.owns(store, blob, size).then_some(blob);
                checks.extend(thread::Builder::new().spawn_scoped(scope, check));
            }
            let owned = checks.into_iter().filter_map(|check| check.join().ok()?);
            owned.collect()
        })
    }

    /// Whether a blob ends with this step's tag, which shows that nothing else shares it.
    fn owns(&self, store: &dyn BlobSource, blob: Digest, size: u64) -> bool {
        let tag = self.tag().0;
        let start = size.saturating_sub(tag.len() as u64);
        store
            .read_part(blob, start..size)
            .is_ok_and(|end| end == tag)
    }

    /// Fails unless the tree is a checkpoint of this step.
    fn blobs_of(&self, store: &dyn BlobSource, root: Digest) -> Result<Blobs, Error> {
        let top = self.top_directory();
        let mut blobs = Blobs::default();
        let mut is_empty = true;
        tree::for_each_entry(store, root, Path::new(""), &mut |entry| {
            is_empty = false;
            if !entry.path.starts_with(&top) {
                return Err(foreign_tree_error(root));
            }
            let Some(content) = entry.content() else {
                return Ok(());
            };
            match &content.location {
                FileLocation::Blob => blobs.contents.insert(content.hash, content.size),
                FileLocation::Packed { pack, .. } => {
                    blobs.contents.insert(pack.blob, pack.size.into())
                }
                FileLocation::Bucket(_) | FileLocation::Unstored => {
                    return Err(foreign_tree_error(root));
                }
            };
            Ok(())
        })?;
        // An empty tree has no path with this step's tag, so others could share its listing.
        if is_empty {
            return Err(foreign_tree_error(root));
        }

        // A listing has at most two levels, so the root and its leaves are all of it.
        let leaves = tree::visit_node(store, root, &mut |_| {})?;
        blobs.listing.extend(leaves);
        blobs.listing.insert(root);
        Ok(blobs)
    }
}

/// Passes the checkpoints of all runs except the `removed` ones to `references`, which visits their
/// blobs.
pub fn follow(
    markers: &[CheckpointMarker],
    removed: &SortedSet<RunId>,
    references: &mut References<'_>,
) -> Result<(), Error> {
    let removed: SortedSet<Digest> = removed.iter().map(run_hash).collect();
    for marker in markers {
        if !removed.contains(&marker.owner.run) {
            references.tree(marker.root)?;
        }
    }
    Ok(())
}

pub fn foreign_tree_error(root: Digest) -> Error {
    let message = format!("the tree {root} is not a checkpoint of this step");
    Error::new(Code::BadProject, message)
}

impl CheckpointMarker {
    /// Parses the names in [`MARKERS_DIR`]. The markers of a step are returned oldest first.
    pub fn parse_all(names: &[String]) -> Vec<CheckpointMarker> {
        let mut markers: Vec<_> = names.iter().filter_map(|name| Self::parse(name)).collect();
        markers.sort_unstable();
        markers
    }

    fn parse(name: &str) -> Option<CheckpointMarker> {
        let (directory, file) = name.split_once('/')?;
        let (run, step) = directory.split_once('-')?;
        let owner = CheckpointOwner {
            run: Digest::from_hex(run)?,
            step: Digest::from_hex(step)?,
        };
        CheckpointMarker::parse_in(owner, file)
    }

    fn parse_in(owner: CheckpointOwner, file: &str) -> Option<CheckpointMarker> {
        let mut fields = file.splitn(3, '-');
        let version = CheckpointVersion {
            fence: Fence(fields.next()?.parse().ok()?),
            sequence: fields.next()?.parse().ok()?,
        };
        Some(CheckpointMarker {
            owner,
            version,
            root: Digest::from_hex(fields.next()?)?,
        })
    }

    pub fn name(&self) -> String {
        let directory = self.owner.marker_directory();
        let CheckpointVersion { fence, sequence } = self.version;
        format!("{directory}/{fence}-{sequence}-{}", self.root)
    }
}

/// The markers are beside the blobs.
impl CheckpointStore for BlobStore {
    fn list_markers(&self, directory: &str) -> Result<Vec<String>, Error> {
        MarkerDir::next_to(self.root()).list(directory)
    }

    fn add_marker(&self, name: &str) -> Result<(), Error> {
        MarkerDir::next_to(self.root()).add(name)
    }

    fn remove_marker(&self, name: &str) -> Result<(), Error> {
        MarkerDir::next_to(self.root()).remove(name)
    }

    fn free_blobs(&self, blobs: &[Digest]) -> Result<(), Error> {
        self.remove(blobs)
    }
}
