//! The [`RunBackend`] for the runs of a directory.
//!
//! Each live run has a directory of its own under `.dagmar/live`, locked by the process that
//! executes it: its owner. Other processes reach the owner over a Unix socket. If the lock is free,
//! the run is interrupted.

mod results;
mod retention;

use std::collections::HashMap;
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use dagmar_api::{Notices, RunAccess, RunLog, RunService, StartMode, StartedRun, WorkerRegistry};
use dagmar_history::store::{RunHistory, UnreadableArchive};
use dagmar_history::{Archive, LedgerStore, data_parameters};
use dagmar_proto::v1;
use dagmar_run_log::{NodeCounts, RunHold, RunStatus, RunSummary};
use dagmar_runs::live_list::LiveList;
use dagmar_runs::views::ArchivedRuns;
use dagmar_runs::{RecoveryAction, Retention, RunBackend, RunLaunch, Runs, WorkingTree};
use dagmar_storage::BlobStore;
use dagmar_storage::checkpoint::CheckpointStore;
use dagmar_storage::upload::{self, OnProgress, WriteBlobs};
use dagmar_types::error::{Code, Error, shell_quote};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::time::WallTime;
use parking_lot::Mutex;

use crate::foreground::{self, FirstCommand};
use crate::interrupted::{self, StoredLogs};
use crate::live_directory::{self, LiveRun, Owner, RunPresence};
use crate::run_sinks::LocalSinks;
use crate::stamp::Stamp;
use crate::{Project, archiving, detached, logs, nested_runs, recorded_code, sent_marker};

/// Maximum retries of a call whose run has moved, for example from its owner to its archive.
const MOVES_MAX: u32 = 3;
/// How long [`StandaloneBackend::settled_presence`] waits for an owner to archive its run.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone)]
pub struct StandaloneBackend {
    pub(crate) project: Project,
    pub(crate) notices: Notices,
    /// The runs that this process owns.
    pub(crate) owned: Arc<Mutex<HashMap<RunId, Arc<dyn RunAccess>>>>,
    catalog: Arc<OnceLock<BlobStore>>,
    /// Held from this process's first upload until its run has started.
    submission_lock: Arc<Mutex<Option<File>>>,
    /// The bundle of which this is a read-only copy, if any.
    pub(crate) bundle: Option<Arc<str>>,
}

/// Where the current generation of a run is.
#[derive(PartialEq)]
enum Location {
    Archive,
    Owner(Owner),
    Interrupted,
}

impl StandaloneBackend {
    pub fn new(project: Project, notices: Notices) -> Self {
        StandaloneBackend {
            project,
            notices,
            owned: Arc::default(),
            catalog: Arc::default(),
            submission_lock: Arc::default(),
            bundle: None,
        }
    }

    pub fn project(&self) -> &Project {
        &self.project
    }

    pub fn service(&self) -> Arc<dyn RunService> {
        Arc::new(Runs(self.clone()))
    }

    /// Returns the state of a run. If the run has just ended, waits until it is archived.
    pub fn settled_presence(&self, run: &RunId) -> Result<Option<RunPresence>, Error> {
        let deadline = Instant::now() + ARCHIVE_TIMEOUT;
        loop {
            let presence = live_directory::presence_of(&self.project, run)?;
            let Some(RunPresence::Owned(owner)) = &presence else {
                return Ok(presence);
            };
            // An owner that does not answer may have closed its socket to exit, so keep waiting.
            let summary = owner.connect(run).and_then(|client| client.summary(run));
            if summary.is_ok_and(|summary| summary.status == RunStatus::Running) {
                return Ok(presence);
            }
            if Instant::now() >= deadline {
                return live_directory::presence_of(&self.project, run);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn locate(&self, run: &RunId) -> Result<Location, Error> {
        Ok(match live_directory::presence_of(&self.project, run)? {
            None => return Err(not_found(run)),
            Some(RunPresence::Ended) => Location::Archive,
            Some(_) if self.is_archived(run) => Location::Archive,
            Some(RunPresence::Owned(owner)) => Location::Owner(owner),
            Some(RunPresence::Interrupted) => Location::Interrupted,
        })
    }

    /// Whether a run that still has a live directory has ended. A corrupt archive does not count:
    /// the live directory can replace it.
    fn is_archived(&self, run: &RunId) -> bool {
        let archive = Archive::newest(&self.project.history(), run).ok().flatten();
        let live_generation = || live_directory::generation(&self.project, run);
        archive.is_some_and(|archive| archive.manifest.record.generation >= live_generation())
    }

    /// Removes the live directory of a retry whose process died before the retry was accepted.
    fn discard_unaccepted_retry(&self, run: &RunId) -> Result<(), Error> {
        // Opening an interrupted run replays its log, and discards the live directory if the log
        // has no submission. So there is nothing left for the call itself to do.
        self.with_run(run, |_| Ok(()))
    }

    /// An interrupted run is replayed from its log. If the log lacks the submission, the run was
    /// never acknowledged: its live directory is discarded, and this fails.
    fn open(&self, run: &RunId, location: &Location) -> Result<Arc<dyn RunAccess>, Error> {
        match location {
            Location::Archive => {
                let archive = Archive::newest(&self.project.history(), run)?;
                let archive = archive.ok_or_else(|| not_found(run))?;
                let logs = Arc::new(StoredLogs(archive.logs()));
                Ok(Arc::new(ArchivedRuns::new(archive, logs)))
            }
            Location::Owner(owner) => Ok(Arc::new(owner.connect(run)?)),
            Location::Interrupted => {
                let replayed =
                    live_directory::with_interrupted_run(&self.project, run, interrupted::open)?;
                let replayed = replayed.ok_or_else(|| taken_over_error(run))?;
                if replayed.contains(run) {
                    return Ok(Arc::new(replayed));
                }
                let live =
                    LiveRun::adopt(&self.project, run)?.ok_or_else(|| taken_over_error(run))?;
                Err(foreground::discard_unaccepted(live))
            }
        }
    }

    /// Restarts the retention period of blobs. Returns those that the catalog lacks.
    fn renew_blobs(&self, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        let store = self.catalog()?;
        let mut missing = Vec::new();
        for &blob in blobs {
            if !store.renew(blob) {
                missing.push(blob);
            }
        }
        Ok(missing)
    }

    /// The runs that have a live directory and have not ended.
    fn unarchived(&self) -> Result<Vec<live_directory::ListedRun>, Error> {
        let mut runs = live_directory::list(&self.project)?;
        runs.retain(|(run, _)| !self.is_archived(run));
        Ok(runs)
    }

    /// What is known about a live run without its log or its owner.
    fn summary_from_files(&self, run: &RunId) -> RunSummary {
        let project = &self.project;
        let owner = live_directory::owner(project, run).ok().flatten();
        let started = owner
            .and_then(|owner| owner.started.parse::<jiff::Timestamp>().ok())
            .or_else(|| {
                let directory = std::fs::metadata(project.live_dir(run)).ok()?;
                directory.modified().ok()?.try_into().ok()
            });
        RunSummary {
            run_id: run.clone(),
            tag: String::new(),
            pipeline: live_directory::pipeline(project, run),
            generation: live_directory::generation(project, run),
            graph: Digest::default(),
            status: RunStatus::Running,
            hold: None,
            reason: String::new(),
            submitted_at: WallTime(started.map_or(0, |at| at.as_microsecond())),
            ended_at: None,
            first_submitted_at: None,
            partition: String::new(),
            version: 0,
            trigger: Default::default(),
            counts: NodeCounts::default(),
        }
    }

    /// Marks a [`Self::summary_from_files`] as interrupted, or replaces it with the owner's
    /// summary.
    fn with_current_state(&self, mut summary: RunSummary, presence: &RunPresence) -> RunSummary {
        let run = summary.run_id.clone();
        match presence {
            RunPresence::Ended => {}
            RunPresence::Interrupted => summary.hold = Some(RunHold::Interrupted),
            RunPresence::Owned(owner) if owner.is_starting() => {}
            RunPresence::Owned(_) => match self.with_run(&run, |access| access.summary(&run)) {
                Ok(current) => summary = current,
                // The run may have been removed since it was listed.
                Err(error) if error.code == Code::NotFound => {}
                Err(error) => self.notices.warn(error),
            },
        }
        summary
    }
}

impl RunBackend for StandaloneBackend {
    fn history(&self) -> Result<Arc<dyn RunHistory>, Error> {
        Ok(Arc::new(self.project.history()))
    }

    fn available_history(&self) -> Result<Arc<dyn RunHistory>, Error> {
        Ok(Arc::new(self.project.history().for_listing()))
    }

    fn with_run<T>(
        &self,
        run: &RunId,
        call: impl Fn(&dyn RunAccess) -> Result<T, Error>,
    ) -> Result<T, Error> {
        // A separate statement, so that the mutex is released before the call.
        let owned = self.owned.lock().get(run).cloned();
        if let Some(access) = owned {
            return call(&*access);
        }

        // A run can end, be interrupted or be resumed during the call. If the call fails and the
        // run is somewhere else by then, it is repeated there.
        let mut location = self.locate(run)?;
        for _ in 0..MOVES_MAX {
            let error = match self.open(run, &location).and_then(|access| call(&*access)) {
                Ok(result) => return Ok(result),
                Err(error) => error,
            };
            match self.locate(run) {
                Ok(moved) if moved != location => location = moved,
                _ => return Err(error),
            }
        }
        call(&*self.open(run, &location)?)
    }

    fn archive_if_ended(&self, run: &RunId) -> Result<Option<Archive>, Error> {
        if self.owned.lock().contains_key(run) {
            return Ok(None);
        }
        archiving::clean_up(&self.project)?;
        if self.settled_presence(run)? == Some(RunPresence::Interrupted) {
            self.discard_unaccepted_retry(run)?;
        }

        match self.locate(run)? {
            Location::Owner(_) => Ok(None),
            Location::Interrupted => Err(dagmar_api::interrupted_error(run)),
            Location::Archive => Archive::newest(&self.project.history(), run)?
                .ok_or_else(|| not_found(run))
                .map(Some),
        }
    }

    fn ledger_store(&self) -> &dyn LedgerStore {
        &self.project
    }

    fn attempt_deliveries(&self, run: Option<&RunId>) -> Result<(), Error> {
        let sinks = LocalSinks::new(&self.project);
        sinks.attempt_requested(run)?;
        for remark in sinks.take_remarks() {
            self.notices.warn(&remark);
        }
        Ok(())
    }

    fn checkpoint_store(&self) -> Result<&dyn CheckpointStore, Error> {
        Ok(self.catalog()?)
    }

    fn contains(&self, run: &RunId) -> Result<bool, Error> {
        Ok(live_directory::presence_of(&self.project, run)?.is_some())
    }

    fn live(&self) -> Result<Box<dyn LiveList>, Error> {
        let mut summaries = Vec::new();
        for (run, presence) in self.unarchived()? {
            // `annotate_list` warns of the runs that cannot be read.
            if let Ok(presence) = presence {
                summaries.push(self.with_current_state(self.summary_from_files(&run), &presence));
            }
        }
        Ok(Box::new(summaries))
    }

    fn live_outlines(&self) -> Result<Vec<RunSummary>, Error> {
        let readable = self
            .unarchived()?
            .into_iter()
            .filter(|(_, presence)| presence.is_ok());
        Ok(readable
            .map(|(run, _)| self.summary_from_files(&run))
            .collect())
    }

    fn annotate_list(&self, runs: &mut [RunSummary], unreadable: &[UnreadableArchive]) {
        let live_warnings = self.unreadable_live_runs().unwrap_or_default();
        for archive in unreadable {
            self.notices.warn(&archive.message);
        }
        for message in &live_warnings {
            self.notices.warn(message);
        }

        for run in runs {
            if run.status != RunStatus::Succeeded
                && let Ok(Some(cluster)) = sent_marker::cluster_of(&self.project, &run.run_id)
            {
                run.reason = format!("sent to {cluster}");
            }
        }
    }

    fn start(&self, mut launch: RunLaunch, mode: StartMode) -> Result<StartedRun, Error> {
        if let Some(bundle) = &self.bundle {
            return Err(crate::bundle::read_only(bundle));
        }
        nested_runs::refuse_child_runs(&launch.submission)?;
        recorded_code::ensure_snapshot(self, &mut launch.submission)?;
        // Keep garbage collection away from the uploaded blobs until the run references them.
        let _submission_lock = self.take_submission_lock();
        archiving::clean_up(&self.project)?;
        let pool_warnings = {
            let graph = launch.submission.decode_graph()?;
            nested_runs::check_pools(&self.project, &graph)?;
            crate::pools::warnings(&self.project, &graph)
        };
        data_parameters::check(&launch.submission, self, &|blobs| self.renew_blobs(blobs))?;

        let mut started = match mode {
            StartMode::Attached { detail, terminal } => {
                foreground::launch(self, launch, detail, terminal.as_deref())
            }
            StartMode::Detached => detached::spawn(&self.project, launch.into()),
        }?;
        started.warnings.extend(pool_warnings);
        Ok(started)
    }

    fn recover(&self, run: &RunId, recovery: RecoveryAction) -> Result<Option<StartedRun>, Error> {
        if self.owned.lock().contains_key(run) {
            return Ok(None);
        }
        archiving::clean_up(&self.project)?;
        if live_directory::presence_of(&self.project, run)? != Some(RunPresence::Interrupted) {
            return Ok(None);
        }

        let directory = self.project.live_dir(run);
        let (command, detail) = match recovery {
            RecoveryAction::Resume(StartMode::Detached) => {
                return detached::spawn(&self.project, detached::Request::resume(run)).map(Some);
            }
            RecoveryAction::Resume(StartMode::Attached { detail, .. }) => {
                // By resuming a run, the user trusts it, even if it was started elsewhere.
                Stamp::Local.put_on(&directory)?;
                (FirstCommand::Resume, detail)
            }
            RecoveryAction::Cancel { .. } if !Stamp::Local.is_on(&directory) => {
                return Err(started_elsewhere_error(run, &directory));
            }
            RecoveryAction::Cancel { reason } => {
                (FirstCommand::Cancel { reason }, Default::default())
            }
        };
        let live = LiveRun::adopt(&self.project, run)?.ok_or_else(|| taken_over_error(run))?;
        foreground::start(self, live, command, detail).map(Some)
    }

    fn working_tree(&self) -> Option<&dyn WorkingTree> {
        Some(self)
    }

    fn annotate(&self, mut run_log: RunLog) -> Result<RunLog, Error> {
        let run = &run_log.record.run_id;
        let directory = self.project.live_dir(run);
        if !directory.is_dir() {
            return Ok(run_log);
        }

        let context = &mut run_log.record.context;
        recorded_code::apply(&directory, context)?;
        if self.locate(run) == Ok(Location::Interrupted) {
            recorded_code::check_interrupted(self, run, &run_log.graph, context);
            let segments = directory.join(live_directory::LOGS);
            run_log.entries = logs::with_locations(run_log.entries, segments, Arc::default());
        }
        Ok(run_log)
    }

    fn upload(&self, on_progress: OnProgress<'_>, write: WriteBlobs<'_>) -> Result<(), Error> {
        self.begin_submission()?;
        upload::into_store(self.catalog()?, on_progress, write)
    }
}

/// Each run has its own embedded worker, so no workers join and no queue is shared.
impl WorkerRegistry for StandaloneBackend {
    fn worker_page(&self, _: v1::ListWorkersRequest) -> Result<v1::ListWorkersResponse, Error> {
        Ok(v1::ListWorkersResponse::default())
    }

    fn queue(&self, _: v1::GetQueueRequest) -> Result<v1::GetQueueResponse, Error> {
        Ok(v1::GetQueueResponse::default())
    }
}

pub fn not_found(run: &RunId) -> Error {
    Error::new(Code::NotFound, format!("run {run} not found")).with_help("dagmar ls --all")
}

fn started_elsewhere_error(run: &RunId, directory: &Path) -> Error {
    let directory = shell_quote(&directory.to_string_lossy());
    Error::new(
        Code::Forbidden,
        format!("{run} was not started in this directory"),
    )
    .with_detail("cancelling it would execute its finalizers, and deliver it where it says")
    .with_help(format!("rm -r {directory}    deletes it"))
    .with_help(format!(
        "dagmar resume {run}    continues it, if you trust it"
    ))
}

pub fn taken_over_error(run: &RunId) -> Error {
    Error::new(
        Code::StillRunning,
        format!("another process has just taken over {run}"),
    )
    .with_help(format!("dagmar show {run}"))
}
