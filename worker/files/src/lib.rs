//! Moves files before and after a trial, and keeps its [`logs`].
//!
//! Preparing fetches the trial's inputs and looks it up in the cache. Unless the trial runs in the
//! project directory, it gets a [`Workspace`] with a copy of the project. Publishing stores its
//! outputs after its process has ended.
//!
//! A tenant's thread calls [`Stages::prepare`] and [`Stages::publish`], and collects the results
//! with [`Stages::poll`]. The work happens on this crate's threads, so that the tenant keeps
//! serving its other trials.

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::disallowed_methods))]

mod attempts;
mod bytecode;
mod cache;
mod catalog_get;
mod catalog_put;
mod changed_files;
mod checkpoints;
mod data_socket;
mod environment_records;
mod failed_files;
mod failed_scratch;
mod fetching;
mod job_queue;
mod jobs;
mod large_values;
pub mod logs;
mod matches;
mod outages;
mod project_copy;
mod remote_store;
mod replaced_files;
mod replay;
mod resident_files;
mod returned_data;
mod returned_paths;
mod shared_inputs;
mod small_files;
mod spare_copies;
mod spare_inputs;
mod step_channel;
mod step_values;
mod unstored_files;
mod workspaces;

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io};

pub use attempts::{Attempt, Attempts};
use bytecode::BytecodeKey;
pub use cache::{CacheForecaster, CachePrediction, ExecutorLink, RunSteps};
pub use catalog_get::select_artifacts;
use crossbeam_channel::{Receiver, Sender, unbounded};
use dagmar_leases::AgentInput;
use dagmar_storage::BlobSource;
use dagmar_storage::tree::Tree;
use dagmar_supervisor::masks::Masks;
use dagmar_types::error::Error;
use dagmar_types::graph::Task;
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::large_value;
use dagmar_types::lease::{Outcome, ProgressAnswer, StartTrial, TrialRank, TrialStatus};
pub use fetching::StorageSettings;
use job_queue::JobQueue;
use jobs::{Job, JobResult, JobRunner, spawn_stage_thread};
use project_copy::ProjectCopy;
pub use remote_store::RemoteStore;
pub use replaced_files::EDITS_DIR;
pub use resident_files::ResidentFiles;
pub use returned_data::{names_data, returns_data};
pub use spare_inputs::{keep_spare_inputs, spare_inputs_dir};
use workspaces::{PreparedWorkspace, Workspaces, trial_of};
pub use workspaces::{is_staging_failure, is_transient};

use dagmar_environment::container::PROGRAM_DIR;
use dagmar_environment::host::error_text::error_text;
use dagmar_environment::host::limits::{BACKGROUND_UPLOADS_MAX, STAGING_THREADS_MAX};
use dagmar_environment::local::path_locks::{PathLock, PathLocks};
use dagmar_environment::python::virtual_environment::ResolvedEnvironment;
use dagmar_environment::task::homes::HOMES_DIR;
use dagmar_environment::task::secret_cache::SecretCaches;

/// The directories of a daemon in which its steps find their files.
pub const STEP_DIRS: [&str; 7] = [
    "workspaces",
    "scratch",
    "inputs",
    "tasks",
    "python",
    PROGRAM_DIR,
    HOMES_DIR,
];

/// Publishing that takes longer than this is reported to users.
const SLOW_PUBLISH_AFTER: Duration = Duration::from_secs(3);
/// The staging threads of a local run on a host with few CPUs.
const LOCAL_THREADS_MIN: usize = 4;

/// The stages around the trials of one worker.
pub struct Stages {
    workspaces: Arc<Workspaces>,
    jobs: JobQueue,
    /// The jobs that wait for as long as the store is unavailable. They have threads of their own,
    /// so that they hold up no other job.
    uploads: JobQueue,
    results: Receiver<JobResult>,
    result_sender: Sender<JobResult>,
    wake: Arc<dyn Fn() + Send + Sync>,
    /// Abandoning a trial removes it from here or from `publishing`, but does not stop its job.
    preparing: HashSet<Fence>,
    publishing: HashMap<Fence, PendingPublish>,
    /// Set if other runs use the same directory.
    pub locks: Option<PathLocks>,
}

/// A trial whose files are being stored.
struct PendingPublish {
    outcome: Outcome,
    /// False once the trial is abandoned or cancelled, which ends the retries of its upload.
    is_awaited: Arc<AtomicBool>,
    started_at: Instant,
}

/// The directory of one trial. On drop it is removed or kept for the next trial, by another thread.
#[derive(Debug)]
pub struct Workspace {
    /// The directory to clean up on drop. Empty if there is none, because the trial could start in
    /// the directory of its resident process without preparation.
    path: PathBuf,
    /// If set, the trial runs in the directory of its resident process instead.
    resident: Option<Arc<ResidentFiles>>,
    /// The project that was copied there, as far as this daemon knows.
    copy: Option<Box<ProjectCopy>>,
    python: Box<ResolvedEnvironment>,
    /// Set if the modules that the trial compiles are kept for later ones.
    bytecode: Option<BytecodeKey>,
    /// No process of the trial is left, so the copy can serve another one.
    pub is_reusable: bool,
    /// A short call has left the directory as it found it, and the next one may be running there.
    is_pristine: bool,
    jobs: JobQueue,
}

/// A trial whose process has ended, before its files are stored.
pub struct EndedTrial {
    pub task: Arc<Task>,
    /// The directory in which the process ran.
    pub directory: PathBuf,
    /// The path of `$DAGMAR_OUTPUT`.
    pub output: PathBuf,
    pub workspace: Option<Workspace>,
    /// Masks the secrets in an executed notebook.
    pub masks: Option<Box<Masks>>,
}

/// A trial that has passed a stage.
#[expect(clippy::large_enum_variant, reason = "most results are the large ones")]
pub enum StagedTrial {
    /// The trial can start: in its workspace, or in place.
    Prepared(StartTrial, Result<Option<Workspace>, Error>),
    /// The trial must be returned unstarted, because the store is unavailable.
    Postponed(Fence),
    /// The running process of a trial has a message for the leader.
    Running(AgentInput),
    /// The trial is still being published, but the next one may have its CPUs.
    Uploading(Fence),
    Published(Outcome, EndedTrial),
    /// The trial reused the result of an earlier run.
    CacheHit(Outcome),
}

impl Stages {
    /// Stages for local runs, whose files are all in the store at `blobs`. A trial runs in
    /// `directory`, unless it has a code snapshot, which is unpacked below `workspaces`. Nothing is
    /// created before the first trial that needs it.
    pub fn in_place(directory: &Path, workspaces: &Path, blobs: &Path) -> Stages {
        Stages::new(Workspaces::in_place(directory, workspaces, blobs))
    }

    /// Trials with a project or with files run in workspaces in `data_dir`.
    pub fn isolated(
        data_dir: &Path,
        remote: Box<dyn RemoteStore>,
        settings: StorageSettings,
    ) -> Result<Stages, Error> {
        let root = data_dir.join("workspaces");
        fs::create_dir_all(&root).map_err(|error| Error::storage("make", &root, &error))?;
        let blobs = data_dir.join("blobs");
        Ok(Stages::new(Workspaces::isolated(
            &root, &blobs, remote, settings,
        )?))
    }

    /// Sets what is called when a trial has passed a stage. Call it before the first trial.
    pub fn set_wake(&mut self, wake: impl Fn() + Send + Sync + 'static) {
        self.wake = Arc::new(wake);

        let results = self.result_sender.clone();
        let wake = self.wake.clone();
        self.workspaces.attempts.link_agent(Arc::new(move |input| {
            // Sending fails only after the end of the worker.
            let _ = results.send(JobResult::FromProcess(input));
            wake();
        }));
    }

    /// Passes the leader's answer to a step that adds work to its run, unless it has ended.
    pub fn deliver_progress(&self, answer: ProgressAnswer) {
        if let Some(attempt) = self.workspaces.attempts.get(answer.query.fence)
            && let Some(channel) = attempt.channel()
        {
            channel.deliver(answer);
        }
    }

    /// The workspace of a trial that an earlier daemon started; None if it runs in place.
    pub fn adopt_workspace(&self, fence: Fence) -> Option<Workspace> {
        let path = self.workspaces.workspace_of(fence);
        path.exists()
            .then(|| self.workspace(PreparedWorkspace::new(path, Ok(None))))
    }

    fn workspace(&self, prepared: PreparedWorkspace) -> Workspace {
        let jobs = self.jobs.clone();
        Workspace {
            path: prepared.path,
            resident: None,
            copy: prepared.copy,
            python: prepared.python,
            bytecode: prepared.bytecode,
            is_reusable: false,
            is_pristine: false,
            jobs,
        }
    }

    /// Removes the workspaces that an earlier daemon left, except for those of running trials.
    pub fn remove_stale(&self, is_running: impl Fn(Fence) -> bool) {
        let in_use = self.workspaces.attempts.resident_directories();
        for path in self.workspaces.list() {
            if !trial_of(&path).is_some_and(&is_running) && !in_use.contains(&path) {
                // Done by the threads, which start with the first trial that needs them.
                self.jobs.send(Job::Remove(path));
            }
        }
        for scratch in self.workspaces.attempts.forget_stale(is_running) {
            self.jobs.send(Job::Remove(scratch));
        }
    }

    pub fn attempts(&self) -> Attempts {
        Attempts(self.workspaces.clone())
    }

    /// The rank of a trial whose process has been started, if its step has `nodes`.
    pub fn rank_of(&self, fence: Fence) -> Option<TrialRank> {
        self.workspaces.attempts.get(fence)?.start.rank
    }

    /// Releases what an attempt has used, if this input for the agent ends it. A step that failed
    /// because this host could not provide its arguments is returned instead.
    pub fn observe(&mut self, input: &mut AgentInput) -> io::Result<()> {
        let Some(fence) = input.ended_trial() else {
            return Ok(());
        };
        if let AgentInput::ProcessEnded(Outcome {
            status: TrialStatus::Failed(_),
            ..
        }) = input
            && let Some(attempt) = self.workspaces.attempts.get(fence)
            && let Some(error) = attempt.staging_failure.get()
        {
            *input = if self.workspaces.must_await_store(error) {
                AgentInput::ProcessNotStarted { fence }
            } else {
                let reason = error_text("cannot fetch input files", error).replace('\n', "; ");
                AgentInput::StagingFailed { fence, reason }
            };
        }

        if let AgentInput::ProcessStopped { .. } = input {
            self.workspaces.save_interrupted_checkpoint(fence);
        }
        for directory in self.workspaces.attempts.release(fence) {
            self.remove_later(directory)?;
        }
        Ok(())
    }

    /// Removes a directory on another thread.
    pub fn remove_later(&mut self, path: PathBuf) -> io::Result<()> {
        self.jobs.send(Job::Remove(path));
        self.start_threads()
    }

    /// Changes the limit of the caches. What exceeds it is evicted on another thread.
    pub fn resize_caches(&mut self, bytes_max: u64) -> io::Result<()> {
        let limit = &self.workspaces.cache_bytes_max;
        if limit.swap(bytes_max, Ordering::Relaxed) == bytes_max {
            return Ok(());
        }
        self.jobs.send(Job::ResizeCaches);
        self.start_threads()
    }

    /// Leaves everything to the next daemon.
    pub fn detach(&self) {
        self.workspaces.detach();
    }

    fn new(workspaces: Workspaces) -> Stages {
        let (result_sender, results) = unbounded();
        Stages {
            workspaces: Arc::new(workspaces),
            jobs: JobQueue::new(),
            uploads: JobQueue::new(),
            results,
            result_sender,
            wake: Arc::new(|| ()),
            preparing: HashSet::new(),
            publishing: HashMap::new(),
            locks: None,
        }
    }

    /// Whether something has to happen before the process starts.
    pub fn needs_preparation(&self, start: &StartTrial) -> bool {
        self.always_needs_preparation(start) || self.workspaces.may_have_checkpoint(start)
    }

    /// Whether a trial needs preparation even if it has no checkpoint to restore.
    fn always_needs_preparation(&self, start: &StartTrial) -> bool {
        let has_files = if self.workspaces.is_in_place(start) {
            !start.task.catalog.get.is_empty()
        } else {
            let has_python = start.task.environment.python.is_some();
            start.code_snapshot.is_some() || !start.task.catalog.is_empty() || has_python
        };
        has_files || self.needs_inputs(start)
    }

    /// Whether a trial needs preparation even if the files in its directory are ready.
    fn needs_inputs(&self, start: &StartTrial) -> bool {
        start.task.is_traced()
            || attempts::may_need_inputs(start)
            || (self.locks.is_some() && PathLocks::is_needed(start))
            || self
                .workspaces
                .secret_caches
                .for_trial(start)
                .needs_fetch(&start.task)
            || self.workspaces.needs_large_values(start)
    }

    /// Removes this worker's copies of the blobs of removed runs. Unless the worker `is_idle`,
    /// blobs that a trial may be using stay. Returns whether all are gone.
    pub fn purge(&self, blobs: &[Digest], is_idle: bool) -> Result<bool, Error> {
        self.workspaces.purge(blobs, is_idle)
    }

    /// Frees up to `bytes`. The inputs of running trials stay, and results until they are uploaded.
    pub fn evict_caches(&mut self, bytes: u64) -> Result<(), Error> {
        // The removals that `remove_stale` has queued need the threads. These normally start with
        // the first trial, but a worker with a full disk gets none.
        self.start_threads()
            .map_err(|error| Error::storage("clean up", &self.workspaces.directory, &error))?;
        self.workspaces.evict_caches(bytes)
    }

    /// Why trials wait for their inputs, or have waited long for their files to be stored.
    pub fn transfer_stall_reason(&self) -> Option<String> {
        let waits = &self.workspaces.store_waits;
        if !self.is_publishing_slow() {
            return waits.fetch_reason();
        }
        let reason = waits.upload_reason().or_else(|| waits.fetch_reason());
        Some(
            reason.unwrap_or_else(|| "is still storing the artifacts of finished steps".to_owned()),
        )
    }

    fn is_publishing_slow(&self) -> bool {
        self.publishing
            .values()
            .any(|publishing| publishing.started_at.elapsed() > SLOW_PUBLISH_AFTER)
    }

    /// A reader of large values.
    pub fn large_value_reader(&self) -> large_value::LargeValueReader {
        let workspaces = self.workspaces.clone();
        Arc::new(move |blob| workspaces.read_large_value(blob))
    }

    /// The catalog, for a coordinator in the same process.
    pub fn blob_source(&self) -> Arc<dyn BlobSource + Send + Sync> {
        self.workspaces.clone()
    }

    /// Sets the variables that trials inherit, including secrets. Only the first call has an
    /// effect.
    pub fn set_environment(&self, environment: Vec<(OsString, OsString)>) {
        self.workspaces.environment.get_or_init(|| environment);
    }

    /// Only the first call has an effect.
    pub fn link_executor(&self, executor: ExecutorLink) {
        self.workspaces.cache.executor.get_or_init(|| executor);
    }

    /// Tells the cache that a step is about to run. For a step with `cache`, its lookup does that.
    pub fn note_start(&self, start: &StartTrial) {
        if start.task.cache.is_none() {
            self.workspaces.begin_execution(start);
        }
    }

    /// Makes the cache look at the host again, which a process may have changed.
    pub fn note_process_end(&self) {
        self.workspaces.cache.memos.note_host_change();
    }

    pub fn secret_caches(&self) -> Arc<SecretCaches> {
        self.workspaces.secret_caches.clone()
    }

    pub fn prepare(&mut self, start: StartTrial) -> io::Result<()> {
        self.preparing.insert(start.fence);
        self.start_threads()?;
        if self.workspaces.may_have_checkpoint(&start) && !self.always_needs_preparation(&start) {
            self.jobs.send(Job::RestoreCheckpoint(start));
            return Ok(());
        }

        let jobs = self.jobs.clone();
        let enqueue = move |start, lock| jobs.send(Job::Prepare(start, lock));
        if let Some(locks) = &mut self.locks
            && PathLocks::is_needed(&start)
        {
            return locks.acquire(
                start,
                Box::new(move |start, lock| enqueue(start, lock.map(Some))),
            );
        }
        enqueue(start, Ok(None));
        Ok(())
    }

    /// Fetches the inputs of a trial into this host's caches, ahead of its preparation.
    pub fn prefetch_inputs(&mut self, start: StartTrial) -> io::Result<()> {
        self.jobs.send(Job::PrefetchInputs(start));
        self.start_threads()
    }

    /// Stores the files that a trial publishes, and adds them to its outcome.
    pub fn publish(&mut self, outcome: Outcome, ended: EndedTrial) -> io::Result<()> {
        let is_awaited = Arc::new(AtomicBool::new(true));
        let publishing = PendingPublish {
            outcome: outcome.clone(),
            is_awaited: is_awaited.clone(),
            started_at: Instant::now(),
        };
        self.publishing.insert(outcome.fence, publishing);
        let lock = self
            .locks
            .as_mut()
            .and_then(|locks| locks.take(outcome.fence));
        self.start_threads()?;

        // A cancelled trial has little time, and must not queue behind results that wait for hours.
        let may_wait = self.workspaces.remote.is_some() && outcome.status != TrialStatus::Cancelled;
        let queue = if may_wait { &self.uploads } else { &self.jobs };
        queue.send(Job::Publish {
            outcome,
            ended,
            is_awaited,
            lock,
        });
        Ok(())
    }

    /// Lets a trial that is being published give up as soon as it finds the store unavailable.
    pub fn stop_retrying(&self, fence: Fence) {
        if let Some(publishing) = self.publishing.get(&fence) {
            publishing.is_awaited.store(false, Ordering::Relaxed);
        }
    }

    fn start_threads(&self) -> io::Result<()> {
        if self.jobs.is_started() {
            return Ok(());
        }
        if self.workspaces.remote.is_none() {
            // The jobs of a local run mostly hash and copy, so more threads would only compete.
            let cpus = std::thread::available_parallelism().map_or(1, usize::from);
            let threads_max = cpus.clamp(LOCAL_THREADS_MIN, STAGING_THREADS_MAX / 2);
            return self.jobs.start(self.job_runner(), threads_max);
        }
        self.uploads.start(self.job_runner(), STAGING_THREADS_MAX)?;
        self.jobs.start(self.job_runner(), STAGING_THREADS_MAX)
    }

    fn job_runner(&self) -> JobRunner {
        JobRunner {
            workspaces: self.workspaces.clone(),
            results: self.result_sender.clone(),
            wake: self.wake.clone(),
        }
    }

    /// Abandons a trial that is being prepared, and returns the input for the agent.
    pub fn cancel_preparation(&mut self, fence: Fence) -> Option<AgentInput> {
        if let Some(locks) = &self.locks {
            locks.withdraw(fence);
        }
        if !self.preparing.remove(&fence) {
            return None;
        }
        self.abandon_resident(fence);
        Some(AgentInput::ProcessNotStarted { fence })
    }

    /// Keeps further trials out of the resident directory of an abandoned trial, where a thread may
    /// still be working.
    fn abandon_resident(&self, fence: Fence) {
        // With `concurrency`, no files are swapped in the directory, and other trials are using it.
        let attempt = self.workspaces.attempts.get(fence);
        if attempt.is_some_and(|attempt| attempt.start.task.concurrency().is_some()) {
            return;
        }
        if let Some(files) = self.workspaces.resident_with_directory(fence) {
            files.abandon();
        }
    }

    /// Abandons a trial in either stage, and returns the input for the agent; None if it is in
    /// neither.
    pub fn abandon(&mut self, fence: Fence) -> Option<AgentInput> {
        if let Some(input) = self.cancel_preparation(fence) {
            return Some(input);
        }
        let publishing = self.publishing.remove(&fence)?;
        publishing.is_awaited.store(false, Ordering::Relaxed);
        self.abandon_resident(fence);
        Some(AgentInput::ProcessEnded(publishing.outcome))
    }

    /// The next trial that has passed a stage. The results of abandoned trials are skipped.
    pub fn poll(&mut self) -> Option<StagedTrial> {
        loop {
            let staged = match self.results.try_recv().ok()? {
                JobResult::Prepared(start, prepared, lock) => {
                    self.finish_preparation(start, prepared, lock)
                }
                JobResult::CacheHit(outcome, unused) => self.finish_cache_hit(outcome, unused),
                JobResult::FromProcess(input) => Some(StagedTrial::Running(input)),
                JobResult::Postponed(fence) => self
                    .end_preparation(fence)
                    .then_some(StagedTrial::Postponed(fence)),
                JobResult::SmallUploadStarted(fence) => self
                    .may_upload_in_background(fence)
                    .then_some(StagedTrial::Uploading(fence)),
                JobResult::Published(outcome, ended) => {
                    let is_awaited = self.publishing.remove(&outcome.fence).is_some();
                    is_awaited.then_some(StagedTrial::Published(outcome, ended))
                }
            };
            if staged.is_some() {
                return staged;
            }
        }
    }

    /// None if the trial was abandoned meanwhile.
    fn finish_preparation(
        &mut self,
        start: StartTrial,
        prepared: Result<Option<PreparedWorkspace>, Error>,
        lock: Option<PathLock>,
    ) -> Option<StagedTrial> {
        // An abandoned trial gets a `Workspace` too, because dropping that removes the directory.
        let workspace = match prepared {
            Ok(Some(prepared)) => {
                let mut workspace = self.workspace(prepared);
                workspace.resident = self.workspaces.resident_with_directory(start.fence);
                Ok(Some(workspace))
            }
            Ok(None) => Ok(None),
            Err(error) => Err(error),
        };

        if !self.end_preparation(start.fence) {
            return None;
        }
        if let Some((locks, lock)) = self.locks.as_mut().zip(lock) {
            locks.hold(start.fence, lock);
        }
        Some(StagedTrial::Prepared(start, workspace))
    }

    /// Returns false if the trial was abandoned meanwhile.
    fn end_preparation(&mut self, fence: Fence) -> bool {
        if self.preparing.remove(&fence) {
            return true;
        }
        // The attempt was released already, but its job may have registered it again since.
        for scratch in self.workspaces.attempts.release(fence) {
            self.jobs.send(Job::Remove(scratch));
        }
        false
    }

    /// Whether there is room for the results of one more trial. While the store does not keep up,
    /// ended trials hold their CPUs, and so the worker starts nothing new.
    fn may_upload_in_background(&self, fence: Fence) -> bool {
        self.publishing.contains_key(&fence)
            && self.publishing.len() <= BACKGROUND_UPLOADS_MAX
            && !self.is_publishing_slow()
    }

    /// None if the trial was abandoned meanwhile.
    fn finish_cache_hit(
        &mut self,
        outcome: Outcome,
        unused: Option<PreparedWorkspace>,
    ) -> Option<StagedTrial> {
        if let Some(prepared) = unused {
            // Dropping the workspace returns its copy for the next trial.
            let mut workspace = self.workspace(prepared);
            workspace.is_reusable = true;
        }
        let is_awaited = self.preparing.remove(&outcome.fence);
        is_awaited.then_some(StagedTrial::CacheHit(outcome))
    }
}

impl Workspace {
    /// The directory in which the trial runs.
    pub fn path(&self) -> &Path {
        self.resident
            .as_ref()
            .and_then(|files| files.directory.as_deref())
            .unwrap_or(&self.path)
    }

    /// Whether the publishing stage has to collect the modules that the trial compiles.
    pub fn keeps_bytecode(&self) -> bool {
        self.bytecode.is_some()
    }

    /// The set of the resident process whose directory this is.
    pub fn process_set(&self) -> Option<u64> {
        self.resident.as_ref().map(|files| files.process_set)
    }

    /// The project that was copied there, as far as this daemon knows.
    fn snapshot(&self) -> Option<Arc<Tree>> {
        match &self.resident {
            Some(files) => files.snapshot(),
            None => self.copy.as_ref().map(|copy| copy.snapshot.clone()),
        }
    }

    /// The virtual environment that the trial's task describes.
    pub fn python(&self) -> ResolvedEnvironment {
        (*self.python).clone()
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        if self.path.as_os_str().is_empty() {
            return;
        }
        let job = match self.copy.take() {
            Some(copy) if self.is_reusable => Job::Recycle(copy),
            _ => Job::Remove(std::mem::take(&mut self.path)),
        };
        self.jobs.send(job);
    }
}

#[cfg(test)]
mod tests;
