//! The thread that makes the files of finished steps durable, and records how far it has come.
//!
//! It reads the index of the last entry in the run's log, syncs, and then writes that index to the
//! live directory. Each step whose outcome is in that entry or an earlier one had exited before the
//! sync began, so its files are on disk.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use dagmar_agent::executor::process::SyncRequest;
use dagmar_daemon::spawn_thread;
use dagmar_raft_io::handle::DriverHandle;
use dagmar_storage::files;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::LogIndex;
use parking_lot::Mutex;

use super::sync_record::{self, SYNCED_FILE};
use crate::embedded::EmbeddedCluster;
use crate::live_directory::LiveRun;

const PAUSE_MIN: Duration = Duration::from_secs(2);
/// The pause grows with the age of the run up to this, which is how long the kernel delays writes.
const LONG_RUN_PAUSE: Duration = Duration::from_secs(30);
/// A sync slows down other writers, so the pause after it is at least this many times as long.
const PAUSE_FACTOR: u32 = 20;

/// Syncs until it is dropped.
pub(crate) struct BackgroundSync {
    /// The path of [`SYNCED_FILE`]. None once this process may no longer write to it.
    target: Arc<Mutex<Option<PathBuf>>>,
}

struct Syncer {
    target: Arc<Mutex<Option<PathBuf>>>,
    engine: DriverHandle,
    notices: Sender<String>,
    project: PathBuf,
    live_dir: PathBuf,
    /// The kernel reports the write errors of a file system that happen while this is open.
    open_project: File,
    /// Such an error is reported only once, but the data stays lost, so no later sync counts.
    write_error: Option<Error>,
}

/// How far the run has come.
struct Progress {
    index: LogIndex,
    finished_steps: u64,
}

impl BackgroundSync {
    /// Starts the thread. If the run `is_in_place` (its steps do not run in copies of the project),
    /// the thread syncs periodically. Otherwise it syncs only when the worker asks.
    pub fn start(
        live: &LiveRun,
        engine: &EmbeddedCluster,
        is_in_place: bool,
    ) -> Result<BackgroundSync, Error> {
        let project = live.project().to_owned();
        let open_project =
            File::open(&project).map_err(|error| Error::storage("open", &project, &error))?;
        let target = Arc::new(Mutex::new(Some(live.dir().join(SYNCED_FILE))));
        let syncer = Syncer {
            target: target.clone(),
            engine: engine.handle().clone(),
            notices: engine.notice_sender.clone(),
            project,
            live_dir: live.dir().to_owned(),
            open_project,
            write_error: None,
        };
        let requests = engine.sync_requests.clone();
        spawn_thread("sync", move || syncer.serve(&requests, is_in_place))?;
        Ok(BackgroundSync { target })
    }
}

/// Does not wait for a sync in progress, but keeps it from writing to the live directory.
impl Drop for BackgroundSync {
    fn drop(&mut self) {
        *self.target.lock() = None;
    }
}

impl Syncer {
    /// Returns when the engine has stopped.
    fn serve(mut self, requests: &Receiver<SyncRequest>, is_in_place: bool) {
        let run_started_at = Instant::now();
        let mut pause = PAUSE_MIN;
        let mut synced_steps = 0;
        loop {
            // One sync answers all requests that are queued now. A request that arrives during the
            // sync may be about newer files, so it waits for the next one.
            let waiting: Vec<SyncRequest> = match requests.recv_timeout(pause) {
                Ok(first) => [first].into_iter().chain(requests.try_iter()).collect(),
                Err(RecvTimeoutError::Timeout) => Vec::new(),
                Err(RecvTimeoutError::Disconnected) => return,
            };
            let Some(progress) = self.progress() else {
                return;
            };
            let has_new_files = is_in_place && progress.finished_steps != synced_steps;
            if waiting.is_empty() && !has_new_files {
                pause = PAUSE_MIN;
                continue;
            }

            let started_at = Instant::now();
            let result = self.sync(progress.index);
            let usual = (run_started_at.elapsed() / 4).clamp(PAUSE_MIN, LONG_RUN_PAUSE);
            pause = usual.max(started_at.elapsed() * PAUSE_FACTOR);
            if result.is_ok() {
                synced_steps = progress.finished_steps;
            }
            for answer in waiting {
                answer(result.clone());
            }
        }
    }

    fn progress(&self) -> Option<Progress> {
        let progress = self.engine.read(|state| {
            let counts = state.runs().map(|run| run.counts());
            Progress {
                index: state.last_applied(),
                finished_steps: counts.map(|steps| steps.succeeded + steps.failed).sum(),
            }
        });
        progress.ok()
    }

    fn sync(&mut self, index: LogIndex) -> Result<(), Error> {
        if let Some(error) = &self.write_error {
            return Err(error.clone());
        }
        // The listing comes first, because steps go on to delete files during the sync.
        let record = sync_record::capture(index, &self.project, &self.live_dir);
        sync_everything();
        // Little is left to write now, but only the sync of one file system reports errors. If the
        // program fails, the system call tells whether the disk is the reason.
        if !sync_in_child(&[OsStr::new("-f"), self.project.as_os_str()])
            && let Err(cause) = rustix::fs::syncfs(&self.open_project)
        {
            let error = Error::storage("sync the disk of", &self.project, &cause.into());
            // Sending fails if nobody follows the run.
            let _ = self.notices.send(format!("{error}; check `dmesg`"));
            self.write_error = Some(error.clone());
            return Err(error);
        }

        let target = self.target.lock();
        let Some(path) = target.as_ref() else {
            return Err(Error::new(Code::RunEnded, "the run has stopped"));
        };
        files::replace_durably(path, &record)
    }
}

/// Syncs all file systems, since a step can write anywhere, as through a link to a data disk.
pub(crate) fn sync_everything() {
    if !sync_in_child(&[]) {
        rustix::fs::sync();
    }
}

/// Runs the program `sync`, and returns whether it has succeeded.
///
/// A process cannot exit while one of its threads is in a sync. With a child process, neither the
/// end of a run nor Ctrl-C waits for gigabytes to be written, or for a file server that is down.
fn sync_in_child(arguments: &[&OsStr]) -> bool {
    let status = Command::new("/bin/sync")
        .args(arguments)
        .env_clear()
        .current_dir("/")
        // If Ctrl-C reached the child, the caller would go on to sync in this process.
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    status.is_ok_and(|status| status.success())
}
