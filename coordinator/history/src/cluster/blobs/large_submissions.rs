//! Remembers the blobs in which runs were submitted, so that `dagmar rm` can delete them.
//!
//! A client uploads a submission as a blob if it is too large for a request. The run neither needs
//! nor references that blob, but it holds the run's parameters. So an empty marker file ties it to
//! the run. The marker does not protect the blob from garbage collection. Call all of this outside
//! the async runtime.

use dagmar_storage::checkpoint::{CheckpointStore as _, run_hash};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::ids::{Digest, RunId};

use super::ClusterBlobs;

/// Holds a marker `RUN/BLOB` for each large submission. `RUN` is the hash of the run's ID.
const MARKERS_DIR: &str = "kept/submissions";

struct Marker {
    run: Digest,
    blob: Digest,
}

impl Marker {
    fn parse(name: &str) -> Option<Marker> {
        let (run, blob) = name.split_once('/')?;
        Some(Marker {
            run: Digest::from_hex(run)?,
            blob: Digest::from_hex(blob)?,
        })
    }

    fn path(&self) -> String {
        format!("{MARKERS_DIR}/{}/{}", self.run, self.blob)
    }
}

impl ClusterBlobs {
    pub fn register_submission_blob(&self, run: &RunId, blob: Digest) -> Result<(), Error> {
        let run = run_hash(run);
        self.add_marker(&Marker { run, blob }.path())
    }

    /// The blobs in which these runs were submitted, as far as they still exist.
    pub fn submission_blobs(&self, runs: &SortedSet<RunId>) -> Result<Vec<Digest>, Error> {
        let markers = self.submission_markers(runs)?;
        let blobs = Vec::from_iter(markers.iter().map(|marker| marker.blob));
        let existing = self.sizes(&blobs)?;
        Ok(existing.into_iter().map(|(blob, _)| blob).collect())
    }

    /// Removes the markers of these runs.
    pub fn forget_submission_blobs(&self, runs: &SortedSet<RunId>) -> Result<(), Error> {
        for marker in self.submission_markers(runs)? {
            self.remove_marker(&marker.path())?;
        }
        Ok(())
    }

    /// Few runs have a marker, so listing all is cheaper than a request for each run.
    fn submission_markers(&self, runs: &SortedSet<RunId>) -> Result<Vec<Marker>, Error> {
        let runs: SortedSet<Digest> = runs.iter().map(run_hash).collect();
        let names = self.list_markers(MARKERS_DIR)?;
        let mut markers = Vec::from_iter(names.iter().filter_map(|name| Marker::parse(name)));
        markers.retain(|marker| runs.contains(&marker.run));
        Ok(markers)
    }
}
