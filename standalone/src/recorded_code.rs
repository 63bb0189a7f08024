//! The code of a live run in place: a new snapshot for each `resume`, and changes of the working
//! tree while steps run (decision 0061).
//!
//! The context in a run's log is immutable. What is learned later is kept in the live directory,
//! and replaces that part of the context in run logs and in the archive.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dagmar_api::{RunAccess as _, RunLog};
use dagmar_common::context::{ReplacedSnapshot, RunContext};
use dagmar_common::error::Error;
use dagmar_common::graph;
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::{CodeIdentity, RunStatus, Submission};
use dagmar_common::time::WallTime;
use dagmar_daemon::{clock, spawn_thread};
use dagmar_storage::{code_snapshot, files};
use dagmar_submission::code_changes::{Baseline, DeclaredOutputs};
use dagmar_submission::in_place_snapshot;
use dagmar_worker::stages::InPlaceSnapshot;

use crate::foreground::FirstCommand;
use crate::live_directory::LiveRun;
use crate::{StandaloneBackend, interrupted};

/// The checksum of a context, and the context.
const CONTEXT_FILE: &str = "code";
/// The last time at which the working tree was known to match the snapshot.
const VERIFIED_FILE: &str = "code-verified";
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(10);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// The pause after a check is at least this many times as long as the check.
const PAUSE_FACTOR: u32 = 50;

/// The context with which a process starts to execute a run.
pub struct RecordedCode {
    /// After a `resume` in place, it has the new `in_place_snapshot` and `snapshot_time`.
    pub context: RunContext,
    graph: Bytes,
}

impl RecordedCode {
    /// Call it before the engine opens. None if the log of an interrupted run cannot be read, which
    /// the engine reports.
    pub fn at_start(
        directory: &StandaloneBackend,
        live: &LiveRun,
        command: &FirstCommand,
    ) -> Result<Option<RecordedCode>, Error> {
        if let FirstCommand::Launch(launch) = command {
            let submission = &launch.submission;
            let context = submission.context.clone();
            let graph = submission.graph.clone();
            return Ok(Some(RecordedCode { context, graph }));
        }

        let run_log = interrupted::open(live.dir()).and_then(|runs| runs.run_log(live.run()));
        let Ok(RunLog { record, graph, .. }) = run_log else {
            return Ok(None);
        };
        let mut code = RecordedCode {
            context: record.context,
            graph,
        };
        if runs_in_working_tree(&code.context) {
            apply(live.dir(), &mut code.context)?;
            check_interrupted(directory, live.run(), &code.graph, &mut code.context);
            if matches!(command, FirstCommand::Resume) && record.status == RunStatus::Running {
                replace_snapshot(directory, &code.graph, &mut code.context)?;
            }
            let saved = save(live.dir(), &code.context);
            // The file now protects the snapshot from garbage collection.
            drop(directory.take_submission_lock());
            saved?;
        }
        Ok(Some(code))
    }

    /// The snapshot from which Python steps import the project's modules. None if steps run in a
    /// copy or a fresh directory, which the user does not edit.
    pub fn snapshot(&self) -> Option<InPlaceSnapshot> {
        let context = &self.context;
        if !runs_in_working_tree(context) {
            return None;
        }
        Some(InPlaceSnapshot {
            root: context.in_place_snapshot?,
            taken_at: context.snapshot_time?,
        })
    }

    /// Starts to look for changes of the working tree, if steps run in it.
    pub fn watch(self, directory: &StandaloneBackend, live: &LiveRun) -> Option<CodeWatch> {
        let RecordedCode { context, graph } = self;
        let checker = Checker::new(directory, live.dir(), graph, context)?;
        let checker = Arc::new(Mutex::new(Some(checker)));
        let (stop, stopped) = bounded::<()>(0);
        let shared = checker.clone();

        // Without the thread, a change counts against all attempts.
        let _ = spawn_thread("code-watch", move || poll(&shared, &stopped));
        Some(CodeWatch {
            checker,
            _stop: stop,
        })
    }
}

/// Checks the working tree until it has changed, or the watch is dropped.
///
/// One check at the end would not do: a file's ctime shows that it has changed, but not when it
/// first did. Only an earlier check can vouch for the attempts that had ended by then.
fn poll(shared: &Mutex<Option<Checker>>, stopped: &Receiver<()>) {
    let started = Instant::now();
    let mut pause = CHECK_INTERVAL_MIN;
    while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
        let mut checker = shared.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(checker) = checker.as_mut().filter(|checker| !checker.has_changed) else {
            return;
        };
        checker.load_baseline();
        let check_started = Instant::now();
        // The check at the end of the run tries again, and reports the error.
        let _ = checker.check_and_save();
        let usual = (started.elapsed() / 10).clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX);
        pause = usual.max(check_started.elapsed() * PAUSE_FACTOR);
    }
}

/// Takes a snapshot of the working tree if a submission has none, as when it is made from the
/// record of a run without a snapshot.
pub fn ensure_snapshot(
    directory: &StandaloneBackend,
    submission: &mut Submission,
) -> Result<(), Error> {
    let Submission { graph, context, .. } = submission;
    if !runs_in_working_tree(context)
        || context.snapshot().is_some()
        || context.snapshot_time.is_some()
    {
        return Ok(());
    }
    replace_snapshot(directory, graph, context)
}

fn runs_in_working_tree(context: &RunContext) -> bool {
    context.code_snapshot.is_none() && context.fresh_directory.is_none()
}

/// Takes a new snapshot. The attempts so far keep the one that they had.
pub(crate) fn replace_snapshot(
    directory: &StandaloneBackend,
    graph: &[u8],
    context: &mut RunContext,
) -> Result<(), Error> {
    let until = clock::wall();
    let snapshot = context.in_place_snapshot;
    let earlier = context.code_identities.clone();
    let service = directory.service();
    let project = directory.project.dir();
    in_place_snapshot::record(&*service, project, graph, context, &directory.notices)?;
    if context.in_place_snapshot != snapshot && !earlier.is_empty() {
        // Nothing shows when an interrupted attempt ended, and so which of the changes it made.
        let replaced = ReplacedSnapshot {
            until: Some(until),
            snapshot,
            ..Default::default()
        };
        context.replaced_snapshots.push(replaced);
    }
    context.code_identities.splice(..0, earlier);
    Ok(())
}

/// Compares the working tree with the run's snapshot from time to time, until it is dropped.
pub struct CodeWatch {
    checker: Arc<Mutex<Option<Checker>>>,
    _stop: Sender<()>,
}

impl CodeWatch {
    /// Checks for the last time, when all attempts have ended.
    pub fn finish(self) -> Result<(), Error> {
        let Some(mut checker) = self.take() else {
            return Ok(());
        };
        checker.check();
        if checker.has_changed {
            save(&checker.live, &checker.context)
        } else {
            Ok(())
        }
    }

    fn take(&self) -> Option<Checker> {
        self.checker
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take()
    }
}

/// Waits for a check in progress, which would write into a directory that is being removed.
impl Drop for CodeWatch {
    fn drop(&mut self) {
        self.take();
    }
}

struct Checker {
    directory: StandaloneBackend,
    live: PathBuf,
    graph: Bytes,
    context: RunContext,
    /// The code identity at the time of the snapshot.
    identity: CodeIdentity,
    taken_at: WallTime,
    /// Loaded on first use, so that no step waits for it.
    baseline: Option<Baseline>,
    verified_at: WallTime,
    has_changed: bool,
}

impl Checker {
    /// None unless steps run in place, with a snapshot.
    fn new(
        directory: &StandaloneBackend,
        live: &Path,
        graph: Bytes,
        context: RunContext,
    ) -> Option<Checker> {
        if context.in_place_snapshot.is_none() || !runs_in_working_tree(&context) {
            return None;
        }

        let identity = context.code_identities.last()?.clone();
        let taken_at = context.snapshot_time?;
        let saved = std::fs::read_to_string(live.join(VERIFIED_FILE))
            .ok()
            .and_then(|text| text.parse().ok())
            .map(WallTime);
        Some(Checker {
            directory: directory.clone(),
            live: live.to_owned(),
            graph,
            context,
            has_changed: identity.is_change,
            identity,
            taken_at,
            baseline: None,
            verified_at: saved.map_or(taken_at, |saved| saved.max(taken_at)),
        })
    }

    fn load_baseline(&mut self) {
        if self.baseline.is_none() {
            self.baseline = self.read_baseline();
        }
    }

    fn read_baseline(&self) -> Option<Baseline> {
        let snapshot = code_snapshot::load(&self.directory, self.context.in_place_snapshot?);
        let outputs = DeclaredOutputs::of(&graph::decode(&self.graph).ok()?, &self.context);
        let root = self.directory.project.root();
        let commit = &self.identity.identifier;
        Some(Baseline::new(
            root,
            snapshot.ok()?,
            self.taken_at,
            commit,
            &outputs,
        ))
    }

    /// Adds an identity to the context at the first change.
    fn check(&mut self) {
        if self.has_changed {
            return;
        }
        self.load_baseline();
        let now = clock::wall();
        let doubt = match self.baseline.as_ref().map(Baseline::changes) {
            Some(None) => {
                self.verified_at = now;
                return;
            }
            Some(Some(changes)) => format!("{changes} changed during the run"),
            None => "the snapshot cannot be read".to_owned(),
        };

        let mut identity = CodeIdentity {
            since: self.verified_at,
            is_change: true,
            ..self.identity.clone()
        };
        identity.add_doubt(&doubt);
        self.context.code_identities.push(identity);
        self.has_changed = true;
    }

    fn check_and_save(&mut self) -> Result<(), Error> {
        self.check();
        if self.has_changed {
            return save(&self.live, &self.context);
        }
        files::replace(
            &self.live.join(VERIFIED_FILE),
            self.verified_at.0.to_string().as_bytes(),
        )
    }
}

/// Makes up for the last check of an owner that has died.
pub fn check_interrupted(
    directory: &StandaloneBackend,
    run: &RunId,
    graph: &Bytes,
    context: &mut RunContext,
) {
    let live = directory.project.live_dir(run);
    if let Some(mut checker) = Checker::new(directory, &live, graph.clone(), context.clone()) {
        checker.check();
        *context = checker.context;
    }
}

fn save(live: &Path, context: &RunContext) -> Result<(), Error> {
    let bytes = context.to_bytes();
    files::replace_durably(
        &live.join(CONTEXT_FILE),
        &[&Digest::of(&bytes).0, &bytes[..]].concat(),
    )
}

/// Updates the context from a run's log with what its live directory has recorded since.
pub fn apply(live: &Path, context: &mut RunContext) -> Result<(), Error> {
    let Some(bytes) = files::read_if_exists(&live.join(CONTEXT_FILE))? else {
        return Ok(());
    };
    let intact = bytes
        .split_first_chunk()
        .filter(|(sum, body)| Digest::of(body).0 == **sum);
    let Some(saved) = intact.and_then(|(_, body)| RunContext::from_bytes(body).ok()) else {
        for identity in &mut context.code_identities {
            identity.add_doubt("the record of later changes is corrupt");
        }
        return Ok(());
    };

    context.in_place_snapshot = saved.in_place_snapshot;
    context.snapshot_time = saved.snapshot_time;
    context.snapshot_gaps = saved.snapshot_gaps;
    context.replaced_snapshots = saved.replaced_snapshots;
    context.code_identities = saved.code_identities;
    Ok(())
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn a_corrupt_record_makes_no_commit_dependable() {
        let live = TempDir::new().unwrap();
        let code_identities = vec![dagmar_fixtures::code_identity()];
        let logged = RunContext {
            code_identities,
            ..RunContext::default()
        };
        let applied = || {
            let mut context = logged.clone();
            apply(live.path(), &mut context).map(|()| context).unwrap()
        };
        assert_eq!(applied(), logged);

        let resumed = RunContext {
            in_place_snapshot: Some(Digest::of(b"x")),
            ..logged.clone()
        };
        save(live.path(), &resumed).unwrap();
        assert_eq!(applied(), resumed);

        let path = live.path().join(CONTEXT_FILE);
        let mut bytes = std::fs::read(&path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(&path, bytes).unwrap();
        assert!(applied().in_place_snapshot.is_none() && !applied().code_identities[0].dependable);
    }
}
