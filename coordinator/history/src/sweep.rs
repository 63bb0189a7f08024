//! What a store of blobs tells garbage collection, besides the references in run logs.

use dagmar_storage::checkpoint::CheckpointMarker;
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;
use dagmar_types::time::WallTime;

/// One garbage collection or removal. It knows which unreferenced blobs are in use nevertheless,
/// because a run is about to reference them. A cluster knows that from pins. A project has none,
/// and goes by whether a blob was used after the time `since`.
pub trait Sweep {
    /// Why every blob has to count as used, if that is so.
    fn obstacle(&self) -> Option<String> {
        None
    }

    /// Those of the blobs that are not in use.
    fn unused(&self, blobs: &[Digest], since: WallTime) -> Result<Vec<Digest>, Error>;

    /// Deletes those of the blobs that are not in use, and returns them.
    fn delete_unused(&self, blobs: &[Digest], since: WallTime) -> Result<Vec<Digest>, Error>;
}

/// A tree that belongs to a run, although no run log references it.
pub struct UnloggedTree {
    /// The hash of the run's id; see [`run_hash`](dagmar_storage::checkpoint::run_hash).
    pub run: Digest,
    pub root: Digest,
    /// The name of the marker object in the store that ties the tree to its run.
    pub(crate) marker: String,
}

impl From<&CheckpointMarker> for UnloggedTree {
    fn from(marker: &CheckpointMarker) -> Self {
        UnloggedTree {
            run: marker.owner.run,
            root: marker.root,
            marker: marker.name(),
        }
    }
}
