//! Live runs: a directory claimed with `mkdir`, and a lock that the owner holds until it exits.
//!
//! The owner is the process that executes the run. The kernel releases `.dagmar/live/RUN/lock` when
//! that process dies, so a directory with a log and a free lock is an interrupted run. Readers take
//! the same lock in shared mode. A second lock, `live/.claims`, makes `mkdir` and locking appear
//! atomic.

use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use dagmar_files::{keep_spare_inputs, spare_inputs_dir};
use dagmar_raft_io::store::LocalLogStore;
use dagmar_storage::files;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{RunId, check_run_id};
use serde::Deserialize;

use super::{Project, checkpoints, private_files, sent_marker};
use crate::project::CATALOG;
use crate::stamp::Stamp;

/// Timeout for readers, which hold the lock only briefly.
const READERS_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// The coordinator's log in a live directory.
pub const LOG: &str = "log";
/// The owner's socket in a live directory.
const SOCKET: &str = "socket";
const OWNER: &str = "owner.json";
const LOCK: &str = "lock";
/// The lock on all claims, beside the live directories.
const CLAIMS: &str = ".claims";
/// File with the pipeline's name in a live directory.
const PIPELINE: &str = "pipeline";
/// File with the run's CPU limit in a live directory.
const JOBS: &str = "jobs";
/// File with the path of the terminal of a step in a live directory.
const TERMINAL: &str = "terminal";
/// File with the generation of a retried run in a live directory.
const GENERATION: &str = "generation";
/// Prefix of a live directory that is being removed.
const ENDED_PREFIX: &str = ".ended-";
/// The log segments in a live directory and in an archive.
pub const LOGS: &str = "logs";

/// A live run that this process owns. Dropping it, or the end of the process, frees the lock.
#[derive(Debug)]
pub struct LiveRun {
    run: RunId,
    /// Directory in which its steps run.
    project: PathBuf,
    dir: PathBuf,
    /// Held, never read.
    _lock: File,
}

/// Owner of a run, as written in `owner.json`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Owner {
    pid: u32,
    socket: PathBuf,
    /// RFC 3339.
    pub(crate) started: String,
    version: String,
}

impl Owner {
    pub fn connect(&self, run: &RunId) -> Result<dagmar_api::client::Client, Error> {
        dagmar_api::client::Client::connect_to_owner(run, self.pid, &self.socket)
    }

    /// Whether the owner has no socket, because it is starting or its run has just ended.
    pub fn is_starting(&self) -> bool {
        !self.socket.exists() && !dagmar_api::client::is_process_stopped(self.pid)
    }
}

/// State of a run in this directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunPresence {
    /// The run has a live owner process; reach it over its socket.
    Owned(Owner),
    /// The owner process is gone; `resume` continues the run.
    Interrupted,
    /// Only the archive is left.
    Ended,
}

impl LiveRun {
    /// Claims a name; None if a live run or an archive has it.
    pub fn claim(project: &Project, run: &RunId) -> Result<Option<LiveRun>, Error> {
        project.prepare()?;
        let _claims = lock_claims(project)?;
        let dir = project.live_dir(run);
        if project.history().contains(run)? || !create_live_dir(&dir)? {
            return Ok(None);
        }

        Stamp::Local.put_on(&dir)?;
        // An earlier run of this name may have been deleted by hand.
        checkpoints::forget(project, [run])?;
        // The claim must survive a power loss as soon as a submission is acknowledged.
        files::sync(&project.live())?;
        lock_run(project, run)
    }

    /// Claims the next generation of an archived run; None if another process was faster.
    pub fn claim_next(
        project: &Project,
        run: &RunId,
        generation: u32,
    ) -> Result<Option<LiveRun>, Error> {
        let _claims = lock_claims(project)?;
        let dir = project.live_dir(run);
        sent_marker::check_not_sent(project, run)?;
        let archive = project
            .history()
            .runs_dir()
            .join(run.as_str())
            .join(generation.to_string());
        let is_archived = archive
            .try_exists()
            .map_err(|error| Error::storage("access", &archive, &error))?;
        if is_archived || !create_live_dir(&dir)? {
            return Ok(None);
        }

        Stamp::Local.put_on(&dir)?;
        files::replace(&dir.join(GENERATION), generation.to_string().as_bytes())?;
        files::sync(&project.live())?;
        lock_run(project, run)
    }

    /// Takes over an interrupted run, waiting for readers; None if the run has an owner.
    pub fn adopt(project: &Project, run: &RunId) -> Result<Option<LiveRun>, Error> {
        let started_at = Instant::now();
        loop {
            let claims = lock_claims(project)?;
            if let Some(live) = lock_run(project, run)? {
                return Ok(Some(live));
            }
            // If there is no owner, only readers are in the way, and they are worth waiting for.
            let is_owned = has_owner(&project.live_dir(run))?;
            if is_owned || started_at.elapsed() >= READERS_TIMEOUT {
                return Ok(None);
            }
            drop(claims);
            std::thread::sleep(RETRY_INTERVAL);
        }
    }

    pub fn run(&self) -> &RunId {
        &self.run
    }

    /// Directory in which its steps run.
    pub fn project(&self) -> &Path {
        &self.project
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Directory of the worker's log segments.
    pub fn logs(&self) -> PathBuf {
        self.dir.join(LOGS)
    }

    /// The owner's socket, which is accessible to whoever may read the run.
    pub fn socket(&self) -> PathBuf {
        self.dir.join(SOCKET)
    }

    /// Whether the run continues an archived one.
    pub fn is_retry(&self) -> bool {
        self.dir.join(GENERATION).exists()
    }

    /// Records the pipeline's name for `ls`, which does not read logs.
    pub fn record_pipeline(&self, name: &str) -> Result<(), Error> {
        files::replace_unsynced(&self.dir.join(PIPELINE), name.as_bytes())
    }

    /// Records the run's CPU limit for its engine. Each process that executes the run does so again.
    pub fn record_jobs(&self, jobs: Option<u32>) -> Result<(), Error> {
        let Some(jobs) = jobs else { return Ok(()) };
        files::replace_unsynced(&self.dir.join(JOBS), jobs.to_string().as_bytes())
    }

    /// Records the terminal that the run's only step is attached to, or the directory through which
    /// it communicates with a shell.
    pub fn record_terminal(&self, terminal: Option<&Path>) -> Result<(), Error> {
        let Some(terminal) = terminal else {
            return Ok(());
        };
        files::replace(
            &self.dir.join(TERMINAL),
            terminal.as_os_str().as_encoded_bytes(),
        )
    }

    /// Removes the live directory, once the archive is durable.
    pub fn remove(self) -> Result<(), Error> {
        // `self.dir` is `STATE/live/RUN`.
        if Stamp::Local.is_on(&self.dir)
            && let Some(state) = self.dir.ancestors().nth(2)
        {
            self.keep_spares(&state.join(CATALOG));
        }

        // Rename first, so that no other process finds a half-removed run. The process id avoids a
        // collision with leftovers of an earlier removal.
        let name = format!("{ENDED_PREFIX}{}.{}", self.run, std::process::id());
        let target = self.dir.with_file_name(name);
        let renamed = fs::rename(&self.dir, &target);
        renamed.map_err(|error| Error::storage("remove", &self.dir, &error))?;
        try_remove_dir(&target);
        Ok(())
    }

    /// Keeps the run's unpacked inputs for later runs. They only save work, so errors are ignored.
    fn keep_spares(&self, catalog: &Path) {
        // Without the claims lock, a run that starts between the move and the stamp would discard
        // the spares as foreign.
        let Ok(claims) = private_files::open(&self.dir.with_file_name(CLAIMS)) else {
            return;
        };
        if claims.lock().is_ok() && keep_spare_inputs(&self.dir, catalog) {
            let _ = Stamp::Local.put_on(&spare_inputs_dir(catalog));
        }
    }
}

/// Creates a live directory; false if it already belongs to a run. The caller must hold the claims
/// lock, or a claim in progress would look abandoned.
fn create_live_dir(dir: &Path) -> Result<bool, Error> {
    match fs::create_dir(dir) {
        Ok(()) => return Ok(true),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        Err(error) => return Err(Error::storage("create", dir, &error)),
    }
    if presence_in(dir)?.is_some() {
        return Ok(false);
    }
    // A process claimed the name, but died before its run was accepted.
    remove_dir(dir)?;
    fs::create_dir(dir).map_err(|error| Error::storage("create", dir, &error))?;
    Ok(true)
}

/// Returns the state of one run; None if there is no such run here.
pub fn presence_of(project: &Project, run: &RunId) -> Result<Option<RunPresence>, Error> {
    let dir = project.live_dir(run);
    if dir.is_dir() {
        let _claims = lock_claims_to_read(project)?;
        if let Some(presence) = presence_in(&dir)? {
            return Ok(Some(presence));
        }
    }
    Ok(project
        .history()
        .contains(run)?
        .then_some(RunPresence::Ended))
}

/// Calls `read` on an interrupted run under a shared lock, which delays a new owner until it
/// returns. None if the run has an owner.
pub fn with_interrupted_run<T>(
    project: &Project,
    run: &RunId,
    read: impl FnOnce(&Path) -> Result<T, Error>,
) -> Result<Option<T>, Error> {
    let dir = project.live_dir(run);
    match lock_to_read(&dir)? {
        ReadLock::Denied => Ok(None),
        ReadLock::NotNeeded => read(&dir).map(Some),
        ReadLock::Held(_lock) => read(&dir).map(Some),
    }
}

/// Reads the current or last owner of a run.
pub fn owner(project: &Project, run: &RunId) -> Result<Option<Owner>, Error> {
    let dir = project.live_dir(run);
    let owner = files::read_if_exists(&dir.join(OWNER))?;
    owner.map(|owner| parse_owner(&dir, &owner)).transpose()
}

/// Reads the CPU limit of the run in this live directory; None if it may use all CPUs.
pub fn jobs(dir: &Path) -> Option<u32> {
    fs::read_to_string(dir.join(JOBS)).ok()?.parse().ok()
}

/// Reads the terminal to which steps of the run in this live directory are connected.
pub fn terminal(dir: &Path) -> Option<PathBuf> {
    fs::read_to_string(dir.join(TERMINAL))
        .ok()
        .map(PathBuf::from)
}

/// Reads the name of a live run's pipeline; empty if it was not recorded.
pub fn pipeline(project: &Project, run: &RunId) -> String {
    let path = project.live_dir(run).join(PIPELINE);
    let name = fs::read_to_string(path).ok();
    // The file is not synced, so a power failure can leave zeros in it.
    name.filter(|name| !name.contains('\0')).unwrap_or_default()
}

/// Reads the generation of a live run; 0 unless it is being retried.
pub fn generation(project: &Project, run: &RunId) -> u32 {
    let path = project.live_dir(run).join(GENERATION);
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => 0,
        // If the file is unreadable, the run counts as newer than any archive, so that it is not
        // mistaken for an ended one.
        text => text
            .ok()
            .and_then(|text| text.parse().ok())
            .unwrap_or(u32::MAX),
    }
}

/// A listed run with its state, or the error from reading that run.
pub type ListedRun = (RunId, Result<RunPresence, Error>);

/// Lists all live and interrupted runs, by name.
pub fn list(project: &Project) -> Result<Vec<ListedRun>, Error> {
    let live = project.live();
    let entries = match fs::read_dir(&live) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(Error::storage("read", &live, &error)),
    };

    let _claims = lock_claims_to_read(project)?;
    let mut runs = Vec::new();
    for entry in entries.flatten() {
        let Some(run) = entry
            .file_name()
            .to_str()
            .and_then(|name| check_run_id(name).ok())
        else {
            continue;
        };
        if let Some(presence) = presence_in(&entry.path()).transpose() {
            runs.push((run, presence));
        }
    }
    runs.sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(runs)
}

/// Takes the claims lock exclusively, so that no other process sees a run between `mkdir` and the
/// owner's lock.
fn lock_claims(project: &Project) -> Result<File, Error> {
    let path = project.live().join(CLAIMS);
    let file = private_files::open(&path).map_err(|error| Error::storage("open", &path, &error))?;
    file.lock()
        .map_err(|error| Error::storage("lock", &path, &error))?;
    Ok(file)
}

/// Takes the claims lock in shared mode. None if its file cannot be opened, usually because no run
/// was ever claimed here. The caller then reads without the lock.
fn lock_claims_to_read(project: &Project) -> Result<Option<File>, Error> {
    let path = project.live().join(CLAIMS);
    let Ok(file) = File::open(&path) else {
        return Ok(None);
    };
    file.lock_shared()
        .map_err(|error| Error::storage("lock", &path, &error))?;
    Ok(Some(file))
}

/// Locks a live directory and writes `owner.json`; None if another process holds the lock. The
/// caller must hold the claims lock.
fn lock_run(project: &Project, run: &RunId) -> Result<Option<LiveRun>, Error> {
    let dir = project.live_dir(run);
    let path = dir.join(LOCK);
    let lock = private_files::open(&path).map_err(|error| Error::storage("open", &path, &error))?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(None),
        Err(TryLockError::Error(error)) => return Err(Error::storage("lock", &path, &error)),
    }

    discard_foreign_spares(project)?;
    let run = run.clone();
    let project = project.root().to_owned();
    let live = LiveRun {
        run,
        project,
        dir,
        _lock: lock,
    };
    tracing::debug!(run = %live.run, "locked the run");
    let owner = serde_json::json!({
        "run": live.run.as_str(),
        "pid": std::process::id(),
        "socket": SOCKET,
        "started": jiff::Timestamp::now().to_string(),
        "version": env!("CARGO_PKG_VERSION"),
    });
    files::replace_unsynced(&live.dir.join(OWNER), format!("{owner:#}\n").as_bytes())?;
    Ok(Some(live))
}

/// Removes spare inputs that were not made in this directory. They may contain links, through which
/// a run would write.
fn discard_foreign_spares(project: &Project) -> Result<(), Error> {
    let spares = spare_inputs_dir(&project.catalog());
    if Stamp::Local.is_on(&spares) || !spares.exists() {
        return Ok(());
    }
    remove_dir(&spares)
}

/// A reader's lock on a live directory.
enum ReadLock {
    /// Held as long as the directory is read.
    Held(File),
    /// There is no lock file, so no owner.
    NotNeeded,
    /// The run has an owner.
    Denied,
}

fn lock_to_read(dir: &Path) -> Result<ReadLock, Error> {
    let path = dir.join(LOCK);
    let file = match File::open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(ReadLock::NotNeeded),
        Err(error) => return Err(Error::storage("open", &path, &error)),
    };
    match file.try_lock_shared() {
        Ok(()) => Ok(ReadLock::Held(file)),
        Err(TryLockError::WouldBlock) => Ok(ReadLock::Denied),
        Err(TryLockError::Error(error)) => Err(Error::storage("lock", &path, &error)),
    }
}

fn has_owner(dir: &Path) -> Result<bool, Error> {
    Ok(matches!(lock_to_read(dir)?, ReadLock::Denied))
}

/// Removes claims whose processes died before the submission was acknowledged, and directories
/// whose removal was interrupted.
pub fn remove_stale(project: &Project) -> Result<(), Error> {
    let Ok(entries) = fs::read_dir(project.live()) else {
        return Ok(());
    };
    let _claims = lock_claims(project)?;
    for entry in entries.flatten() {
        if is_stale(&entry) {
            try_remove_dir(&entry.path());
        }
    }
    Ok(())
}

fn is_stale(entry: &fs::DirEntry) -> bool {
    let Ok(name) = entry.file_name().into_string() else {
        return false;
    };
    let dir = entry.path();
    if name.starts_with(ENDED_PREFIX) {
        // An owner that is still alive is removing the directory itself.
        return has_owner(&dir) != Ok(true);
    }
    check_run_id(&name).is_ok() && dir.is_dir() && presence_in(&dir) == Ok(None)
}

/// Leftovers that cannot be removed, perhaps another user's, must not block other runs.
fn try_remove_dir(dir: &Path) {
    if let Err(error) = remove_dir(dir) {
        tracing::warn!(%error, "cannot remove a stale directory");
    }
}

fn remove_dir(dir: &Path) -> Result<(), Error> {
    // After a map, these can have a directory for each item.
    for name in ["inputs", "scratch"] {
        dagmar_environment::host::remove_dir::remove_many(dir, name);
    }

    // Steps may have left directories that are read-only.
    match dagmar_environment::host::remove_dir::remove_all(dir) {
        // Another process may have removed it first.
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(Error::storage("remove", dir, &error))
        }
        _ => Ok(()),
    }
}

/// Reads the state of a directory; None if its process died before the submission was acknowledged.
fn presence_in(dir: &Path) -> Result<Option<RunPresence>, Error> {
    let is_owned = has_owner(dir)?;
    let owner = files::read_if_exists(&dir.join(OWNER))?;
    Ok(match (owner, is_owned) {
        (Some(owner), true) => Some(RunPresence::Owned(parse_owner(dir, &owner)?)),
        // Only the log shows whether a submission was acknowledged; the owner file can be missing.
        (_, false) if !LocalLogStore::is_uninitialized(&dir.join(LOG)) => {
            Some(RunPresence::Interrupted)
        }
        _ => None,
    })
}

fn parse_owner(dir: &Path, json: &[u8]) -> Result<Owner, Error> {
    let owner: Owner = serde_json::from_slice(json).map_err(|_| {
        let message = format!("{} is corrupt", dir.join(OWNER).display());
        Error::new(Code::Damaged, message)
            .with_detail("the run's process is alive, but is unreachable without this file")
            .with_help(format!(
                "fuser {}    shows the process",
                dir.join(LOCK).display()
            ))
    })?;
    Ok(Owner {
        socket: dir.join(owner.socket),
        ..owner
    })
}

#[cfg(test)]
mod tests;
