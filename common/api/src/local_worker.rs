//! The extra queries that are possible for local runs.
//!
//! Without a cluster, steps run on a worker that is embedded in the `dagmar` process. Code that
//! builds a submission gets it from `RunService::local_worker`, which returns None for a cluster.

use std::path::Path;

use dagmar_types::artifact::Artifact;
use dagmar_types::error::Error;
use dagmar_types::graph::{LocalCapacity, Task};
use dagmar_types::ids::RunId;

/// The embedded worker of a directory, which can run steps in the caller's working tree.
pub trait LocalWorker {
    /// The worker's resources if steps may use `jobs` CPUs. None allows all CPUs.
    fn capacity(&self, jobs: Option<u32>) -> LocalCapacity;

    /// The state directory, which has passed its checks.
    fn state_directory(&self) -> &Path;

    /// Whether a run was submitted in this directory, and did not arrive from elsewhere. The answer
    /// never depends on what the record of the run says.
    fn is_own(&self, run: &RunId) -> bool;

    /// Fails if the artifacts that a task got in the run `from` would overwrite unsaved files.
    fn check_step_inputs(
        &self,
        task: &Task,
        artifacts: &[Artifact],
        from: &RunId,
    ) -> Result<(), Error>;
}
