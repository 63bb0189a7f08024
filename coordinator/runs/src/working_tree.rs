//! What operations need from a backend whose steps run on this machine.

use std::collections::BTreeMap;
use std::path::Path;

use dagmar_api::{LocalWorker, RunLog};
use dagmar_common::error::Error;
use dagmar_common::graph::Graph;
use dagmar_common::ids::Digest;
use dagmar_common::record::Submission;
use dagmar_common::record::retry::RetrySelection;
use dagmar_coordinator_core::retry::RetryPlan;
use dagmar_storage::InputFingerprints;

use crate::archive::Archive;
use crate::dry_run::CacheForecast;
use crate::images::ImagesByName;

/// The project of a directory, in which steps without a code snapshot run.
pub trait WorkingTree: LocalWorker {
    fn root(&self) -> &Path;

    /// Hashes of the variables, secrets and packages that the tasks would get now.
    fn environment(&self, graph: &Graph) -> Result<BTreeMap<String, Option<Digest>>, Error>;

    /// The local images that the tasks' container names refer to.
    fn images(&self, graph: &Graph) -> ImagesByName;

    /// The files that the steps of a live run have read so far.
    fn sources_of_live_run(&self, run_log: &RunLog) -> Result<InputFingerprints, Error>;

    /// Fails if `submission` must not start with the results of `archive`, as when
    /// [`Self::restore`] would overwrite a file that the user has edited.
    fn check_restore(
        &self,
        archive: &Archive,
        submission: &Submission,
        plan: &RetryPlan,
    ) -> Result<(), Error>;

    /// Puts the artifacts of kept steps back where these steps wrote them.
    fn restore(
        &self,
        archive: &Archive,
        submission: &Submission,
        plan: &RetryPlan,
    ) -> Result<(), Error>;

    /// Fails if failed steps of a live run would overwrite a file that the user has edited.
    fn check_live_retry(&self, run_log: RunLog, selection: &RetrySelection) -> Result<(), Error>;

    fn forecast_cache(&self, submission: &Submission, graph: &Graph) -> CacheForecast;
}
