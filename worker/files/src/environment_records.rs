//! Stores the environment of each attempt in the catalog. An outcome carries only its hash.
//!
//! The first step of a run that uses an interpreter starts to record it, on a thread of its own
//! while the step runs. Later steps share the recording for as long as nothing is installed. A step
//! that ends before its recording waits for it in the publishing stage.

use std::collections::HashMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};

use dagmar_daemon::spawn_thread;
use dagmar_environment::host::limits::RECORDING_THREADS_MAX;
use dagmar_environment::host::run_as;
use dagmar_environment::host::step_socket::AttemptPermits;
use dagmar_environment::python::virtual_environment::{self, VirtualEnvironment};
use dagmar_environment::task::host_environment::{EnvironmentSource, StepLocation, Watched};
use dagmar_environment::task::variables::ENVIRONMENT_REPORT;
use dagmar_supervisor::sync::lock;
use dagmar_supervisor::variables::Variables;
use dagmar_types::error::Error;
use dagmar_types::graph::Task;
use dagmar_types::ids::{Digest, Fence, RunNo};
use dagmar_types::lease::{Outcome, TrialStatus};
use dagmar_types::metadata::StepMetadata;
use tracing::{Span, debug, warn};

use super::workspaces::Workspaces;
use super::{Attempt, Attempts};

/// In a scratch directory: the SDK's description of a container, or of the host of a plugin.
const REPORT_FILE: &str = ".dagmar/environment.json";
/// Beyond this number, all recordings are made again.
const RECORDINGS_MAX: usize = 1_024;

/// The recordings that further steps can share. Each run stores the blob anew, since only a run
/// that names it keeps it from being collected.
#[derive(Default)]
pub(super) struct Recordings {
    shared: Mutex<HashMap<(RunNo, EnvironmentSource), Arc<Recording>>>,
    threads: AttemptPermits,
}

pub(super) struct Recording {
    /// The trial that has started it.
    fence: Fence,
    source: EnvironmentSource,
    task: Arc<Task>,
    project: PathBuf,
    is_copy: bool,
    report: PathBuf,
    /// Set when the recording is complete: to None if the environment is unknown.
    result: OnceLock<Option<DescribedEnvironment>>,
}

struct DescribedEnvironment {
    blob: Digest,
    /// The content of the blob until it is stored, which an outage of the store delays.
    unstored: Mutex<Option<Arc<[u8]>>>,
    /// Tells whether packages have been installed since.
    watched: Watched,
}

impl Recording {
    fn can_be_shared(&self) -> bool {
        match self.result.get() {
            // The recording is still in progress.
            None => true,
            Some(Some(stored)) => stored.watched.is_unchanged(),
            Some(None) => false,
        }
    }
}

impl Attempt {
    /// Adds the environment, if there is one, to the metadata. Returns false only if the
    /// caller has to wait for a recording that is incomplete or not stored yet.
    pub fn add_environment(&self, metadata: &mut StepMetadata) -> bool {
        let Some(recording) = self.environment.get() else {
            return true;
        };
        let Some(result) = recording.result.get() else {
            return false;
        };

        if let Some(stored) = result {
            if lock(&stored.unstored).is_some() {
                return false;
            }
            metadata.environment = Some(stored.blob);
        }
        true
    }
}

impl Attempts {
    /// Starts to record the environment of an attempt that is about to run `program`, and adds the
    /// variables that this needs.
    pub fn record_environment(
        &self,
        attempt: &Attempt,
        program: &str,
        managed: Option<&VirtualEnvironment>,
        project: &Path,
        variables: &mut Variables,
    ) {
        let workspaces = &self.0;
        let start = &attempt.start;
        let source = EnvironmentSource::of(&start.task, program, managed);
        let new_recording = |source: &EnvironmentSource| {
            Arc::new(Recording {
                fence: start.fence,
                source: source.clone(),
                task: start.task.clone(),
                project: project.to_owned(),
                is_copy: !workspaces.is_in_place(start),
                report: workspaces
                    .attempts
                    .scratch_dir(start.fence)
                    .join(REPORT_FILE),
                result: OnceLock::new(),
            })
        };

        // Two kinds of environment can be described only after the step has ended: one that the
        // step itself writes to the `REPORT_FILE`, and a virtual environment that is not built yet.
        let is_reported = matches!(source, EnvironmentSource::Reported { .. });
        if is_reported || managed.is_some_and(|managed| !managed.is_built) {
            let recording = attempt.environment.get_or_init(|| new_recording(&source));
            if is_reported {
                variables.set(ENVIRONMENT_REPORT, recording.report.as_os_str().as_bytes());
            }
            return;
        }

        let key = (start.name.run, source);
        let mut recordings = lock(&workspaces.recordings.shared);
        if let Some(shared) = recordings
            .get(&key)
            .filter(|recording| recording.can_be_shared())
        {
            attempt.environment.get_or_init(|| shared.clone());
            return;
        }
        if recordings.len() >= RECORDINGS_MAX {
            recordings.clear();
        }
        let (_, source) = &key;
        let recording = attempt
            .environment
            .get_or_init(|| new_recording(source))
            .clone();
        recordings.insert(key, recording.clone());
        self.record_in_background(start.fence, recording);
    }

    /// If no thread is available, `publish_environment` does the work when the step has ended.
    fn record_in_background(&self, fence: Fence, recording: Arc<Recording>) {
        let workspaces = &self.0;
        let has_room = |holders: &[_]| holders.len() < RECORDING_THREADS_MAX;
        let Ok(permit) = workspaces.recordings.threads.take(fence, has_room) else {
            return;
        };
        let workspaces = workspaces.clone();
        let span = Span::current();
        let work = run_as::inherit(move || {
            let _span = span.entered();
            workspaces.complete_recording(&recording);
            drop(permit);
        });
        if let Err(error) = spawn_thread("environment", work) {
            debug!("{error}; recording the environment when the step has ended");
        }
    }
}

impl Workspaces {
    /// Adds the environment to the outcome of an ended attempt, and waits for it if necessary.
    pub(super) fn publish_environment(&self, outcome: &mut Outcome, is_awaited: &AtomicBool) {
        let Some(attempt) = self.attempts.get(outcome.fence) else {
            return;
        };
        if let Some(recording) = attempt.environment.get() {
            self.complete_recording(recording);
            // A step that has failed or timed out is reported without waiting for the store.
            if outcome.status == TrialStatus::Succeeded
                && let Some(Some(described)) = recording.result.get()
                && let Err(error) = self.repeat_during_outage(is_awaited, || {
                    self.store_environment(outcome.fence, described)
                })
            {
                warn!("cannot record the environment of a step: {error}");
            }
        }
        attempt.add_environment(&mut outcome.metadata);
    }

    /// Describes and stores the environment, or waits for the thread that is doing so.
    fn complete_recording(&self, recording: &Recording) {
        recording.result.get_or_init(|| {
            let worker_variables = self.worker_variables();
            let fallback = self.directory.parent().unwrap_or(&self.directory);
            let mut inherited = worker_variables.to_vec();
            inherited.retain(|(name, _)| self.is_inherited(&recording.task, name));
            let location = StepLocation {
                project: &recording.project,
                is_copy: recording.is_copy,
                report: &recording.report,
                inherited: &inherited,
                probe_cache: &virtual_environment::cache_dir(worker_variables, fallback)
                    .with_file_name("interpreters"),
            };
            let mut watched = Watched::default();
            let environment = recording.source.describe(location, &mut watched)?;
            let bytes = environment.to_json().to_string().into_bytes();
            let described = DescribedEnvironment {
                blob: Digest::of(&bytes),
                unstored: Mutex::new(Some(bytes.into())),
                watched,
            };
            if let Err(error) = self.store_environment(recording.fence, &described) {
                debug!("{error}; storing the environment when the step has ended");
            }
            Some(described)
        });
    }

    /// Does nothing if the environment is stored already.
    fn store_environment(
        &self,
        fence: Fence,
        described: &DescribedEnvironment,
    ) -> Result<(), Error> {
        let Some(bytes) = lock(&described.unstored).clone() else {
            return Ok(());
        };
        let store = self.store()?;
        let blob = described.blob;
        let _pinned = store.pin(vec![blob]);
        if store.read(blob).is_err() || !store.renew(blob) {
            let mut writer = store.writer()?;
            writer.add_open_file(&bytes[..], Path::new("the description of the environment"))?;
            // Runs will refer to it, and it is new only when the host has changed.
            writer.commit_durably()?;
        }
        if let Some(remote) = &self.remote {
            remote.send(fence, store, &[blob])?;
        }
        *lock(&described.unstored) = None;
        Ok(())
    }
}
