//! The [`RunBackend`] of a coordinator: live runs are in its state, and ended ones in its archives.
//!
//! `coordinator/runs` implements every operation on runs once, on top of this trait. This file
//! supplies what is specific to a cluster, such as the checks before a run may start.

mod garbage_collection;
mod results;

use std::collections::HashMap;
use std::sync::{Arc, PoisonError, RwLock, RwLockWriteGuard};
use std::time::Duration;

use crossbeam_channel::Receiver;
use dagmar_api::{RunAccess, StartMode, StartedRun};
use dagmar_automation::deployment::DeployedPipeline;
use dagmar_daemon::budgets::free_space;
use dagmar_daemon::clock;
use dagmar_history::cluster::blobs::{ClusterBlobs, PinGuard};
use dagmar_history::cluster::history::ClusterHistory;
use dagmar_history::cluster::worker_logs::WorkerLogs;
use dagmar_history::store::RunHistory;
use dagmar_history::{Archive, LedgerStore};
use dagmar_integrations::destinations::Destinations;
use dagmar_pipelines::{SharedReconciler, template};
use dagmar_proto::v1;
use dagmar_raft_io::backup::Backups;
use dagmar_raft_io::backup_files::BackupFiles;
use dagmar_run_log::{RunRecord, RunStatus, RunSummary, Submission};
use dagmar_runs::engine::live_runs::LiveRuns;
use dagmar_runs::engine::live_runs::worker_list::Audience;
use dagmar_runs::evaluator::Evaluator;
use dagmar_runs::live_list::LiveList;
use dagmar_runs::views::ArchivedRuns;
use dagmar_runs::{RecoveryAction, RunBackend, RunLaunch};
use dagmar_storage::checkpoint::CheckpointStore;
use dagmar_storage::upload::{OnProgress, WriteBlobs};
use dagmar_types::context::{RunContext, RunDeployment};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{PipelineSettings, decode_settings};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::limits::RUN_CONTEXT_NAME_BYTES_MAX;
use dagmar_types::scope::Scope;
use dagmar_types::time::WallTime;

/// The poll interval and limit when waiting for the archive of an ended run.
const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_millis(20);
const ARCHIVE_POLLS_MAX: u32 = 500;

/// The live and ended runs of one namespace.
#[derive(Clone)]
pub struct ClusterBackend {
    live: LiveRuns,
    history: ClusterHistory,
    /// Holds the code snapshots of runs.
    blobs: ClusterBlobs,
    output: Arc<WorkerLogs>,
    backups: Option<Arc<Backups>>,
    backup_files: BackupFiles,
    destinations: Arc<Destinations>,
    /// Runs share this lock while they start.
    submissions: Arc<RwLock<()>>,
    registry_access: Arc<results::RegistryAccess>,
    /// Says which results are stale.
    status: Arc<SharedReconciler>,
}

impl ClusterBackend {
    pub(crate) fn new(
        live: LiveRuns,
        history: ClusterHistory,
        blobs: ClusterBlobs,
        output: Arc<WorkerLogs>,
        backups: Option<Arc<Backups>>,
        backup_files: BackupFiles,
        destinations: Arc<Destinations>,
    ) -> Self {
        ClusterBackend {
            live,
            history,
            blobs,
            output,
            backups,
            backup_files,
            destinations,
            submissions: Arc::default(),
            registry_access: Arc::default(),
            status: Arc::new(SharedReconciler::new(None)),
        }
    }

    /// Shares the reconciler of the namespace's pipelines, so that nothing is derived twice.
    pub(crate) fn with_status(self, status: Arc<SharedReconciler>) -> Self {
        ClusterBackend { status, ..self }
    }

    /// Waits for the runs that are starting, and lets no others start while the guard exists.
    pub(crate) fn block_submissions(&self) -> RwLockWriteGuard<'_, ()> {
        self.submissions
            .write()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks a run's tag and destinations, and pins its files until the run is in the state. Every
    /// way of starting a run goes through here.
    fn admit(&self, launch: &RunLaunch) -> Result<PinGuard, Error> {
        let submission = &launch.submission;
        // Tags are limited because a list of runs includes the tag of every run.
        if submission.tag.len() > RUN_CONTEXT_NAME_BYTES_MAX {
            let message =
                format!("the tag is longer than the limit of {RUN_CONTEXT_NAME_BYTES_MAX} bytes");
            return Err(Error::new(Code::Usage, message).with_help("pass long text as a parameter"));
        }

        self.check_services(submission)?;
        self.blobs
            .pin_submission(submission, launch.import.as_ref())
    }

    /// Checks a run and writes it to the log, while its files are protected from garbage
    /// collection. `was_archived` says whether the history had the run when its retry began.
    fn admit_and_launch(&self, launch: &mut RunLaunch, was_archived: bool) -> Result<RunId, Error> {
        self.check_generation_is_new(launch)?;
        let _pins = self.admit(launch)?;
        let _starting = self
            .submissions
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        let run = &launch.submission.run;
        // The files of the steps that a retry keeps are gone with the run.
        if was_archived && !self.is_archived(run)? {
            let message = format!("{run} was removed while its retry was starting");
            return Err(Error::new(Code::NotFound, message).with_help("start a new run"));
        }

        if launch.import.is_some() {
            self.blobs.import_checkpoints(&mut launch.submission)?;
        }
        self.live.launch(launch, Some(&self.history))
    }

    fn is_archived(&self, run: &RunId) -> Result<bool, Error> {
        Ok(!self.history()?.generations(run)?.is_empty())
    }

    /// Whether a submission was sent twice, so that its run has the MLflow run of the first one.
    fn has_other_tracking(&self, run: &RunId, submission: &Submission) -> bool {
        let Some(submitted) = &submission.context.tracker else {
            return false;
        };
        let run_log = self.with_run(run, |access| access.run_log(run));
        let recorded = run_log.ok().and_then(|log| log.record.context.tracker);
        recorded.is_some_and(|recorded| recorded.run_key != submitted.run_key)
    }

    /// Refuses to continue a run with a generation that this cluster has archived before.
    fn check_generation_is_new(&self, launch: &RunLaunch) -> Result<(), Error> {
        let run = &launch.submission.run;
        let generation = launch.import.as_ref().map_or(0, |import| import.generation);
        if generation == 0 {
            return Ok(());
        }
        self.history.catch_up()?;
        let last_archived = self.history.index().last_generation(run)?;
        if last_archived.is_none_or(|last| last < generation) {
            return Ok(());
        }
        let message = format!("{run} has already been continued on this cluster");
        Err(Error::new(Code::RunIdTaken, message)
            .with_help(format!("dagmar show {run} --on ADDRESS")))
    }

    /// Waits while a run has ended but is still in the state, which it leaves once it is archived.
    /// Returns at once for a run that is running or unknown.
    fn wait_until_archived(&self, run: &RunId) -> Result<(), Error> {
        for _ in 0..ARCHIVE_POLLS_MAX {
            let awaits_archive = self
                .live
                .summary(run)
                .is_ok_and(|summary| summary.status != RunStatus::Running);
            if !awaits_archive {
                return Ok(());
            }
            // A quarantined run is not archived, so waiting would only time out.
            self.live
                .handle
                .quarantine()
                .check(&self.live.namespace, run)?;
            self.history.backlog().flush();
            std::thread::sleep(ARCHIVE_POLL_INTERVAL);
        }
        Err(
            Error::new(Code::Busy, format!("{run} is still being archived"))
                .with_help("try again in a moment"),
        )
    }
}

/// Whether a generation may be running although its launch has failed.
fn may_have_started(launch: &RunLaunch, error: &Error) -> bool {
    match error.code {
        // The next leader may still commit it.
        Code::Unreachable | Code::Interrupted => true,
        // Another retry was faster.
        Code::RunIdTaken => launch
            .import
            .as_ref()
            .is_some_and(|import| import.generation > 0),
        _ => false,
    }
}

impl RunBackend for ClusterBackend {
    fn check_services(&self, submission: &Submission) -> Result<(), Error> {
        self.destinations.check(&submission.context)?;
        // The alert rules of a deployed pipeline are not checked again: removing a notifier after
        // the deployment must not stop the pipeline's runs.
        if submission.context.deployment.is_none() {
            // A malformed graph can pass here, because `apply` refuses it later.
            self.destinations
                .check_rules(&decode_settings(&submission.graph).unwrap_or_default())?;
        }
        Ok(())
    }

    fn history(&self) -> Result<Arc<dyn RunHistory>, Error> {
        self.history.catch_up()?;
        Ok(Arc::new(self.history.clone()))
    }

    /// Live runs need no store, so they must stay listed while it is unreachable.
    fn available_history(&self) -> Result<Arc<dyn RunHistory>, Error> {
        self.history.try_catch_up()?;
        Ok(Arc::new(self.history.clone()))
    }

    /// Tries the state first, and then the history. A run leaves the state only when its archive is
    /// durable, so this order cannot miss a run that ends in between.
    fn with_run<T>(
        &self,
        run: &RunId,
        call: impl Fn(&dyn RunAccess) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let logs = self.history.output_of(run);
        // A live run has the output of its earlier generations, too.
        let mut live = self.live.clone();
        live.logs = logs.clone();
        match call(&live) {
            Err(error) if error.code == Code::NotFound => {
                match Archive::newest(&*self.history()?, run)? {
                    Some(archive) => call(&ArchivedRuns::new(archive, logs)),
                    None => Err(error),
                }
            }
            result => result,
        }
    }

    fn archive_if_ended(&self, run: &RunId) -> Result<Option<Archive>, Error> {
        self.wait_until_archived(run)?;
        match self.live.summary(run) {
            Err(error) if error.code == Code::NotFound => Archive::newest(&*self.history()?, run)?
                .ok_or(error)
                .map(Some),
            Err(error) => Err(error),
            Ok(_) => Ok(None),
        }
    }

    fn latest_version(
        &self,
        record: &RunRecord,
        deployment: &RunDeployment,
    ) -> Result<Submission, Error> {
        template::latest_for(&self.live.scoped(), &self.blobs, record, deployment)
    }

    fn deployed_pipeline(&self, name: &str) -> Result<Option<Arc<DeployedPipeline>>, Error> {
        let name = name.to_owned();
        let driver = self.live.scoped();
        Ok(driver.read(move |state| state.deployments().get(&name).cloned())?)
    }

    fn current_inputs_digest(
        &self,
        context: &RunContext,
        settings: &PipelineSettings,
    ) -> Result<Option<Digest>, Error> {
        let (Some(deployment), Some(partition)) = (&context.deployment, &context.partition) else {
            return Ok(None);
        };
        let name = deployment.pipeline.clone();
        let partition = partition.clone();
        let settings = settings.clone();
        let now = clock::wall();
        self.live.scoped().read(move |state| {
            let deployments = state.deployments();
            deployments.expected_inputs_digest(&name, &settings, &partition, now)
        })?
    }

    fn evaluator(&self) -> Evaluator {
        Evaluator::for_request(&self.live.namespace)
    }

    fn workers(&self) -> Result<Option<Vec<v1::WorkerSummary>>, Error> {
        let own = self.live.namespace.clone();
        let audience = Audience::Namespaces(Box::new(move |namespace| *namespace == own));
        let all = self
            .live
            .list_workers(audience, v1::ListWorkersRequest::default())?;
        Ok(Some(all.workers))
    }

    fn ledger_store(&self) -> &dyn LedgerStore {
        &self.history
    }

    fn checkpoint_store(&self) -> Result<&dyn CheckpointStore, Error> {
        Ok(&self.blobs)
    }

    fn contains(&self, run: &RunId) -> Result<bool, Error> {
        match self.live.summary(run) {
            Err(error) if error.code == Code::NotFound => self.is_archived(run),
            result => result.map(|_| true),
        }
    }

    fn live(&self) -> Result<Box<dyn LiveList>, Error> {
        // One round trip to a majority serves all queries of the list.
        self.live.handle.catch_up()?;
        Ok(Box::new(self.live.monotonic()))
    }

    fn live_outlines(&self) -> Result<Vec<RunSummary>, Error> {
        self.live.list()
    }

    fn live_candidates(&self, reference: &str, limit: usize) -> Result<Vec<RunSummary>, Error> {
        self.live.candidates(reference, limit)
    }

    fn loaded_parameters(&self, runs: &[RunId]) -> Result<HashMap<RunId, Arc<Scope>>, Error> {
        self.live.monotonic().initial_scopes(runs)
    }

    fn deadlines(&self, runs: Vec<RunId>) -> Result<HashMap<RunId, Option<WallTime>>, Error> {
        Ok(self.live.scoped().read(move |state| {
            runs.into_iter()
                .filter_map(|run| state.find_run(&run).map(|view| (run, view.deadline())))
                .collect()
        })?)
    }

    fn start(&self, mut launch: RunLaunch, _mode: StartMode) -> Result<StartedRun, Error> {
        free_space::check(self.history.data_dir())?;
        self.history.backlog().wait_for_capacity()?;
        let run = &launch.submission.run;
        let was_archived = launch.import.is_some() && self.is_archived(run)?;
        if launch.submission.context.tracker.is_some() {
            // A submission that is refused should leave nothing in MLflow.
            self.check_generation_is_new(&launch)?;
            drop(self.admit(&launch)?);
        }

        let tracking = launch.start_tracking(&self.destinations);
        let launched = self.admit_and_launch(&mut launch, was_archived);
        let is_tracking_unused = match &launched {
            Ok(run) => self.has_other_tracking(run, &launch.submission),
            Err(error) => !may_have_started(&launch, error),
        };
        if is_tracking_unused {
            tracking.abandon();
        }
        let run = launched?;

        // The run is accepted even if its warnings cannot be computed.
        let mut warnings = self
            .live
            .monotonic()
            .unschedulable_steps(&run)
            .unwrap_or_default();
        warnings.extend(tracking.warning.map(|error| error.to_string()));
        Ok(StartedRun {
            warnings,
            ..StartedRun::detached(run)
        })
    }

    /// Runs on a cluster are never interrupted: the next leader continues them.
    fn recover(
        &self,
        _run: &RunId,
        _recovery: RecoveryAction,
    ) -> Result<Option<StartedRun>, Error> {
        Ok(None)
    }

    fn upload(&self, _on_progress: OnProgress<'_>, _write: WriteBlobs<'_>) -> Result<(), Error> {
        Err(Error::new(
            Code::Forbidden,
            "a coordinator cannot read a client's directory",
        )
        .with_help("upload the files through BlobService"))
    }

    fn store_blobs(&self, write: WriteBlobs<'_>) -> Result<(), Error> {
        self.blobs.store_own(write)
    }

    fn for_stream(&self, closed: Receiver<()>) -> Option<Self> {
        let mut backend = self.clone();
        backend.live.closed = closed;
        Some(backend)
    }
}
