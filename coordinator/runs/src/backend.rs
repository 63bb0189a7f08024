//! The interface that hides whether runs are on a cluster or in a project directory.
//!
//! The coordinator implements `RunBackend` for a cluster, and the `standalone` crate for a project
//! directory. A run is live until it has been archived, and interrupted if the process that
//! executed it has died before that.

use std::collections::HashMap;
use std::sync::Arc;

use crossbeam_channel::Receiver;
use dagmar_api::{Cancellation, RunAccess, RunLog, StartMode, StartedRun};
use dagmar_automation::deployment::DeployedPipeline;
use dagmar_history::store::{RunHistory, UnreadableArchive};
use dagmar_history::{Archive, ImportedSteps, LedgerStore};
use dagmar_integrations::destinations::Destinations;
use dagmar_integrations::mlflow::{self, Continuation, Tracking};
use dagmar_interpreter::retry::decode_step_records;
use dagmar_proto::v1;
use dagmar_run_log::alert::run_deadline;
use dagmar_run_log::{RunRecord, RunSummary, Submission};
use dagmar_storage::BlobSource;
use dagmar_storage::checkpoint::CheckpointStore;
use dagmar_storage::upload::{OnProgress, WriteBlobs};
use dagmar_types::context::{RunContext, RunDeployment};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{PipelineSettings, decode_settings};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::namespace::Namespace;
use dagmar_types::scope::Scope;
use dagmar_types::time::WallTime;

use crate::evaluator::Evaluator;
use crate::live_list::LiveList;
use crate::registry_store::RegistryStore;
use crate::{Retention, WorkingTree};

/// Where runs execute and are stored. [`Runs`](crate::Runs) builds every operation from this.
pub trait RunBackend:
    BlobSource + Retention + RegistryStore + Clone + Send + Sync + 'static
{
    /// The archives of ended runs.
    fn history(&self) -> Result<Arc<dyn RunHistory>, Error>;

    /// The history for listings, which may be incomplete while a shared store is unreachable.
    fn available_history(&self) -> Result<Arc<dyn RunHistory>, Error> {
        self.history()
    }

    /// Calls `call` with access to the run, whether it is live or archived. The call is repeated if
    /// the run has moved meanwhile, for example into its archive.
    fn with_run<T>(
        &self,
        run: &RunId,
        call: impl Fn(&dyn RunAccess) -> Result<T, Error>,
    ) -> Result<T, Error>;

    /// The last archive of a run, which is waited for if the run has just ended. Returns None if the
    /// run is live, and fails if it is interrupted.
    fn archive_if_ended(&self, run: &RunId) -> Result<Option<Archive>, Error>;

    fn contains(&self, run: &RunId) -> Result<bool, Error>;

    /// The runs that have not been archived, for listings.
    fn live(&self) -> Result<Box<dyn LiveList>, Error>;

    /// All runs that have not been archived, in any order, without asking other processes: a summary
    /// may have only the name and the start time.
    fn live_outlines(&self) -> Result<Vec<RunSummary>, Error>;

    /// The outlines of the live runs that a prefix, `@latest` or `@failed` may mean or resemble. Of
    /// many such runs, `limit` are enough.
    fn live_candidates(&self, _reference: &str, _limit: usize) -> Result<Vec<RunSummary>, Error> {
        self.live_outlines()
    }

    /// The initial parameters of those of these listed runs that the backend has in memory. This
    /// saves a listing from opening each of them.
    fn loaded_parameters(&self, _runs: &[RunId]) -> Result<HashMap<RunId, Arc<Scope>>, Error> {
        Ok(HashMap::new())
    }

    /// Adds what only the backend knows to a page of runs, and reports the archives that are missing
    /// from the page because they cannot be read.
    fn annotate_list(&self, _runs: &mut [RunSummary], _unreadable: &[UnreadableArchive]) {}

    /// The deadline of each of these live runs, if any. Runs that cannot be read are left out.
    fn deadlines(&self, runs: Vec<RunId>) -> Result<HashMap<RunId, Option<WallTime>>, Error> {
        let mut deadlines = HashMap::new();
        for run in runs {
            if let Ok(RunLog { record, graph, .. }) = self.with_run(&run, |view| view.run_log(&run))
                && let Ok(settings) = decode_settings(&graph)
            {
                let deadline = run_deadline(
                    &record.context,
                    record.generation,
                    record.submitted_at,
                    settings.deadline,
                );
                deadlines.insert(run, deadline);
            }
        }
        Ok(deadlines)
    }

    /// Writes a run to the Raft log, and returns when it is durable.
    fn start(&self, launch: RunLaunch, mode: StartMode) -> Result<StartedRun, Error>;

    /// Refuses a submission that selects a service which [`Self::start`] would not allow.
    fn check_services(&self, _submission: &Submission) -> Result<(), Error> {
        Ok(())
    }

    /// Takes over a run whose process has died. Returns None if the run is not interrupted.
    fn recover(&self, run: &RunId, recovery: RecoveryAction) -> Result<Option<StartedRun>, Error>;

    /// See [`RunService::upload`](dagmar_api::RunService::upload).
    fn upload(&self, on_progress: OnProgress<'_>, write: WriteBlobs<'_>) -> Result<(), Error>;

    /// Stores blobs that an operation has made, such as listings, and returns when they are durable.
    fn store_blobs(&self, write: WriteBlobs<'_>) -> Result<(), Error> {
        self.upload(&|_| {}, write)
    }

    fn checkpoint_store(&self) -> Result<&dyn CheckpointStore, Error>;

    /// What ended runs still owe to their stores, catalogs and trackers.
    fn ledger_store(&self) -> &dyn LedgerStore;

    /// Tries the requested deliveries of a run, or of all runs, unless a daemon does that.
    fn attempt_deliveries(&self, _run: Option<&RunId>) -> Result<(), Error> {
        Ok(())
    }

    /// The directory in which steps without a code snapshot run.
    fn working_tree(&self) -> Option<&dyn WorkingTree> {
        None
    }

    /// The current version of a run's deployed pipeline, with the run's arguments and logical time.
    fn latest_version(
        &self,
        _record: &RunRecord,
        deployment: &RunDeployment,
    ) -> Result<Submission, Error> {
        let message = format!(
            "the versions of {} are kept by a coordinator",
            deployment.pipeline
        );
        Err(Error::new(Code::Usage, message).with_help("select its cluster with --on"))
    }

    /// A deployed pipeline with the records of its builds. A directory has none.
    fn deployed_pipeline(&self, _name: &str) -> Result<Option<Arc<DeployedPipeline>>, Error> {
        Ok(None)
    }

    /// Identifies the upstream builds and objects that a run with this context would read now. Only
    /// a cluster knows of any that are newer than those in the context.
    fn current_inputs_digest(
        &self,
        context: &RunContext,
        _settings: &PipelineSettings,
    ) -> Result<Option<Digest>, Error> {
        Ok(context.inputs_digest())
    }

    /// Evaluates untrusted text for one request.
    fn evaluator(&self) -> Evaluator {
        Evaluator::for_request(&Namespace::DEFAULT)
    }

    /// The workers of a cluster. None for a directory.
    fn workers(&self) -> Result<Option<Vec<v1::WorkerSummary>>, Error> {
        Ok(None)
    }

    /// Completes the run log of a run that has not ended with facts that only the backend knows.
    fn annotate(&self, run_log: RunLog) -> Result<RunLog, Error> {
        Ok(run_log)
    }

    /// See [`RunAccess::for_stream`].
    fn for_stream(&self, _closed: Receiver<()>) -> Option<Self> {
        None
    }
}

/// A new run, or the next generation of an archived one.
pub struct RunLaunch {
    pub submission: Submission,
    pub import: Option<ImportedSteps>,
}

impl RunLaunch {
    /// See [`mlflow::start_tracking`]. Every backend calls this just before it starts a run.
    pub fn start_tracking(&mut self, destinations: &Destinations) -> Tracking {
        let continuation = match &self.import {
            Some(import) if self.submission.context.tracker.is_some() => Continuation {
                generation: import.generation,
                steps: decode_step_records(&import.steps),
            },
            _ => Continuation::default(),
        };
        mlflow::start_tracking(destinations, &mut self.submission, &continuation)
    }
}

/// What happens to an interrupted run.
pub enum RecoveryAction {
    Resume(StartMode),
    /// The run is cancelled before any of its steps can start.
    Cancel {
        reason: Cancellation,
    },
}

/// The error of an operation that needs an archived run.
pub fn not_ended_error(run: &RunId) -> Error {
    Error::new(Code::StillRunning, format!("{run} has not ended yet"))
        .with_help(format!("dagmar wait {run}"))
}
