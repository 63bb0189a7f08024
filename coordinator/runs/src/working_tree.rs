//! Access to the user's project directory, for a backend whose steps run on this machine.
//!
//! Only the `standalone` backend implements this. Retries, reproductions and dry runs use it to
//! look at the user's files, variables and images. On a cluster, only workers can see those.

use std::path::Path;
use std::sync::Arc;

use dagmar_api::{LocalWorker, RunLog};
use dagmar_diff::recorded_run::RecordedRun;
use dagmar_diff::recorded_run::images::ImagesByName;
use dagmar_interpreter::retry::RetryPlan;
use dagmar_run_log::Submission;
use dagmar_run_log::retry::RetrySelection;
use dagmar_storage::trace::{FileHashes, Salt, StepKey};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::graph::{Graph, Task};
use dagmar_types::ids::RunId;
use dagmar_types::inputs::InputChange;

use crate::dry_run::CacheForecast;

/// Whether planning may look up secrets, which can execute commands and plugins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecretLookups {
    /// The user has asked for a run, whose steps would look them up too.
    Allowed,
    Forbidden,
}

/// The user's project directory. Steps run in it, unless their run has a code snapshot.
pub trait WorkingTree: LocalWorker {
    fn root(&self) -> &Path;

    /// Records that a run now has the caller's own pipeline. See [`LocalWorker::is_own`].
    fn make_own(&self, run: &RunId) -> Result<(), Error>;

    /// Hashes files, and remembers the hashes for later commands.
    fn file_hashes(&self) -> FileHashes;

    /// The salt with which this project's traces hash variables and credentials. None if no step
    /// has been traced yet.
    fn salt(&self) -> Option<Salt>;

    /// The [circumstances](StepInput::is_circumstance) in a key that would now differ for the task.
    /// Secrets that must not be looked up are left out.
    fn changed_circumstances(
        &self,
        submission: &Submission,
        task: &Task,
        key: &StepKey,
        secrets: SecretLookups,
    ) -> Vec<InputChange>;

    /// The local images that the tasks' container names refer to.
    fn images(&self, graph: &Graph) -> ImagesByName;

    /// The dot paths of the steps whose files were not synced before this machine rebooted. Fails
    /// if a file is gone that they may need to run again.
    fn unsynced_steps(&self, recorded: &RecordedRun<'_>) -> Result<SortedSet<Arc<str>>, Error>;

    /// Fails if `submission` must not start with the results of `recorded`, as when
    /// [`Self::restore`] would overwrite a file that the user has edited.
    fn check_restore(
        &self,
        recorded: &RecordedRun<'_>,
        submission: &Submission,
        plan: &RetryPlan,
    ) -> Result<(), Error>;

    /// Puts the files of kept steps back where these steps wrote them. Changes nothing if
    /// [`Self::check_restore`] would fail for one of the files. The submission gets a new snapshot
    /// that includes the restored files.
    fn restore(
        &self,
        recorded: &RecordedRun<'_>,
        submission: &mut Submission,
        plan: &RetryPlan,
    ) -> Result<(), Error>;

    /// Fails if failed steps of a live run would overwrite a file that the user has edited.
    fn check_live_retry(&self, run_log: RunLog, selection: &RetrySelection) -> Result<(), Error>;

    fn forecast_cache(&self, submission: &Submission, graph: &Graph) -> CacheForecast;
}
