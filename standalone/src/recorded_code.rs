//! Records which code a live run executes when its steps run in the working tree, where the user
//! can edit files at any time. Each `resume` takes a new snapshot, and a thread compares the
//! working tree with the snapshot while steps run.
//!
//! An edit of a [pinned module](crate::pinned_modules) does not reach Python steps. It is recorded
//! only if another kind of step may have seen it.
//!
//! The context in a run's log is immutable. What is learned later is kept in the live directory,
//! and replaces that part of the context in run logs and in the archive.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dagmar_api::steps::{TaskIndex, for_each_step};
use dagmar_api::{RunAccess as _, RunLog};
use dagmar_daemon::{clock, spawn_thread};
use dagmar_run_log::{RunStatus, Submission};
use dagmar_runs::engine::live_runs::LiveRuns;
use dagmar_storage::{code_snapshot, files};
use dagmar_submission::code_changes::{Baseline, DeclaredOutputs};
use dagmar_submission::code_snapshot::list_paths;
use dagmar_submission::in_place_snapshot;
use dagmar_types::context::{CodeIdentity, ProjectEdit, ReplacedSnapshot, RunContext};
use dagmar_types::error::Error;
use dagmar_types::graph;
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::time::WallTime;
use parking_lot::Mutex;

use crate::code_files::CodeFiles;
use crate::foreground::FirstCommand;
use crate::live_directory::LiveRun;
use crate::{StandaloneBackend, interrupted, pinned_modules};

/// File in the live directory with a checksum, followed by the updated context.
const CONTEXT_FILE: &str = "code";
/// File in the live directory with `Checker::verified_at`.
const VERIFIED_FILE: &str = "code-verified";
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(10);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// The pause after a check is at least this many times as long as the check.
const PAUSE_FACTOR: u32 = 50;

/// The context with which a process starts to execute a run.
pub struct RecordedCode {
    /// After a `resume` in place, it has the new `in_place_snapshot` and `snapshot_time`.
    pub(crate) context: RunContext,
    graph: Bytes,
}

impl RecordedCode {
    /// Call it before the engine opens. None if the log of an interrupted run cannot be read, which
    /// the engine reports.
    pub fn at_start(
        backend: &StandaloneBackend,
        live: &LiveRun,
        command: &FirstCommand,
        repeats_steps: bool,
    ) -> Result<Option<RecordedCode>, Error> {
        if let FirstCommand::Launch(launch) = command {
            let submission = &launch.submission;
            let context = submission.context.clone();
            let graph = submission.graph.clone();
            if runs_in_working_tree(&context) {
                pinned_modules::write_copies(backend, live.dir(), &context)?;
            }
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
        let has_work = repeats_steps || record.status == RunStatus::Running;
        let continues = matches!(command, FirstCommand::Resume) && has_work;
        if continues {
            crate::python_path::check_inherited(backend, &code.graph, &code.context)?;
        }
        if runs_in_working_tree(&code.context) {
            apply(live.dir(), &mut code.context)?;
            let has_pinned_edits =
                check_interrupted(backend, live.run(), &code.graph, &mut code.context);
            if continues {
                // A new snapshot would have other modules than the steps go on to import.
                if !has_pinned_edits {
                    replace_snapshot(backend, &code.graph, &mut code.context)?;
                }
                pinned_modules::write_copies(backend, live.dir(), &code.context)?;
            }
            let saved = save(live.dir(), &code.context);
            // The submission lock has protected the new snapshot from garbage collection. From now
            // on the saved context does.
            drop(backend.take_submission_lock());
            saved?;
        }
        Ok(Some(code))
    }

    /// Starts to look for changes of the working tree, if steps run in it.
    pub fn watch(
        self,
        backend: &StandaloneBackend,
        live: &LiveRun,
        notices: Sender<String>,
    ) -> Option<CodeWatch> {
        let RecordedCode { context, graph } = self;
        let checker = Checker::new(backend, live.dir(), graph, context)?;
        let checker = Arc::new(Mutex::new(Some(checker)));
        let (stop, stopped) = bounded::<()>(0);
        let shared = checker.clone();

        // If the thread cannot start, the final check still finds every change, but cannot tell
        // which attempts ended before it.
        let _ = spawn_thread("code-watch", move || poll(&shared, &stopped, &notices));
        Some(CodeWatch {
            checker,
            _stop: stop,
        })
    }
}

/// Checks the working tree until the watch is dropped.
///
/// One check at the end would not do: a file's ctime shows that it has changed, but not when it
/// first did. Only an earlier check can vouch for the attempts that had ended by then.
fn poll(shared: &Mutex<Option<Checker>>, stopped: &Receiver<()>, notices: &Sender<String>) {
    let started = Instant::now();
    let mut pause = CHECK_INTERVAL_MIN;
    while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
        let mut checker = shared.lock();
        let Some(checker) = checker.as_mut() else {
            return;
        };
        // Load before the check is timed, so that this one-time cost does not lengthen the pause.
        checker.load_files();
        let check_started = Instant::now();
        let reported_count = checker.edited_code.len();
        // The check at the end of the run tries again, and reports the error.
        let _ = checker.check_and_save();
        if let Some(names) = list_paths(&checker.edited_code[reported_count..]) {
            // Sending fails if nobody follows the run.
            let _ = notices.send(format!("{names} changed; steps use the files on disk"));
        }

        // Check often while the run is young, and back off so that checks take at most 2% of the
        // time.
        let usual = (started.elapsed() / 10).clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX);
        pause = usual.max(check_started.elapsed() * PAUSE_FACTOR);
    }
}

/// Takes a snapshot of the working tree if a submission has none, as when it is made from the
/// record of a run without a snapshot.
pub fn ensure_snapshot(
    backend: &StandaloneBackend,
    submission: &mut Submission,
) -> Result<(), Error> {
    let Submission { graph, context, .. } = submission;
    // A time without a snapshot means that one was attempted, but nothing could be stored.
    if !runs_in_working_tree(context)
        || context.snapshot().is_some()
        || context.snapshot_time.is_some()
    {
        return Ok(());
    }
    replace_snapshot(backend, graph, context)
}

fn runs_in_working_tree(context: &RunContext) -> bool {
    context.code_snapshot.is_none() && context.fresh_directory.is_none()
}

/// Takes a new snapshot. The attempts so far keep the one that they had.
pub(crate) fn replace_snapshot(
    backend: &StandaloneBackend,
    graph: &[u8],
    context: &mut RunContext,
) -> Result<(), Error> {
    let replaced_at = clock::wall();
    // `record` overwrites both of these fields.
    let old_snapshot = context.in_place_snapshot;
    let old_identities = context.code_identities.clone();
    let service = backend.service();
    let project = backend.project.dir();
    in_place_snapshot::record(&*service, project, graph, context, &backend.notices)?;

    let had_recorded_code = !old_identities.is_empty();
    if had_recorded_code && context.in_place_snapshot != old_snapshot {
        // No changes are attributed to steps: nothing shows when an interrupted attempt ended, and
        // so which of the changes it made.
        let replaced = ReplacedSnapshot {
            until: Some(replaced_at),
            snapshot: old_snapshot,
            ..Default::default()
        };
        context.replaced_snapshots.push(replaced);
    }
    context.end_edits(replaced_at);
    context.code_identities.splice(..0, old_identities);
    Ok(())
}

/// Compares the working tree with the run's snapshot from time to time, until it is dropped.
pub struct CodeWatch {
    /// Shared with the polling thread. None once the watch has ended.
    checker: Arc<Mutex<Option<Checker>>>,
    /// Dropping this wakes the polling thread, which then exits.
    _stop: Sender<()>,
}

impl CodeWatch {
    /// Checks for the last time, when all attempts have ended.
    pub fn finish(self, runs: &LiveRuns, run: &RunId) -> Result<(), Error> {
        let Some(mut checker) = self.take_checker() else {
            return Ok(());
        };
        checker.check();
        if let Some(names) = list_paths(checker.pinned_edits.iter().map(|edit| &edit.path)) {
            checker.backend.notices.info(format!(
                "{names} changed; Python steps kept the version with which this run started"
            ));
            checker.record_pinned_edits(runs.run_log(run)?)?;
        }
        if let Some(names) = list_paths(&checker.edited_code) {
            checker.backend.notices.warn(format!(
                "{names} changed during the run, so steps may have run other code than was recorded"
            ));
        }
        checker.save_changes()
    }

    fn take_checker(&self) -> Option<Checker> {
        self.checker.lock().take()
    }
}

/// Waits for a check in progress, which would write into a directory that is being removed.
impl Drop for CodeWatch {
    fn drop(&mut self) {
        self.take_checker();
    }
}

struct Checker {
    backend: StandaloneBackend,
    live_dir: PathBuf,
    graph: Bytes,
    context: RunContext,
    /// The code identity at the time of the snapshot.
    identity: CodeIdentity,
    snapshot_time: WallTime,
    /// Loaded on first use, so that no step waits for it.
    watched: Option<WatchedFiles>,
    /// The last time at which the working tree matched the snapshot, apart from the recorded edits.
    verified_at: WallTime,
    /// Whether the context has an identity that records a change.
    is_commit_doubted: bool,
    is_context_saved: bool,
    /// The changed code that no step declares as its output.
    edited_code: Vec<PathBuf>,
    /// The changed pinned modules, oldest first, which are not in the context.
    pinned_edits: Vec<PinnedEdit>,
}

struct PinnedEdit {
    path: PathBuf,
    /// The last time at which the file was known to match the snapshot.
    since: WallTime,
}

struct WatchedFiles {
    baseline: Baseline,
    outputs: DeclaredOutputs,
    code: CodeFiles,
}

impl Checker {
    /// None unless steps run in place, with a snapshot.
    fn new(
        backend: &StandaloneBackend,
        live_dir: &Path,
        graph: Bytes,
        context: RunContext,
    ) -> Option<Checker> {
        if context.in_place_snapshot.is_none() || !runs_in_working_tree(&context) {
            return None;
        }

        let identity = context.code_identities.last()?.clone();
        let snapshot_time = context.snapshot_time?;
        let saved = std::fs::read_to_string(live_dir.join(VERIFIED_FILE))
            .ok()
            .and_then(|text| text.parse().ok())
            .map(WallTime);
        // A retry can have the snapshot of an earlier generation, whose edits are recorded already.
        let since = snapshot_time.max(identity.since);
        Some(Checker {
            backend: backend.clone(),
            live_dir: live_dir.to_owned(),
            graph,
            context,
            is_commit_doubted: identity.is_change,
            identity,
            snapshot_time,
            watched: None,
            verified_at: saved.map_or(since, |saved| saved.max(since)),
            is_context_saved: true,
            edited_code: Vec::new(),
            pinned_edits: Vec::new(),
        })
    }

    fn load_files(&mut self) {
        if self.watched.is_none() {
            self.watched = self.read_files();
        }
    }

    fn read_files(&self) -> Option<WatchedFiles> {
        let snapshot = code_snapshot::load(&self.backend, self.context.in_place_snapshot?).ok()?;
        let graph = graph::decode(&self.graph).ok()?;
        let root = self.backend.project.root();
        Some(WatchedFiles {
            baseline: Baseline::new(
                root,
                snapshot,
                self.snapshot_time,
                &self.identity.identifier,
            ),
            outputs: DeclaredOutputs::of(&graph, &self.context),
            code: CodeFiles::of(root, &graph),
        })
    }

    /// Adds new changes to the context.
    fn check(&mut self) {
        self.load_files();
        let Some(watched) = &mut self.watched else {
            add_unknown_edits(&mut self.context, Some(self.verified_at));
            self.doubt_commit("the snapshot cannot be read", self.verified_at);
            return;
        };

        // Read the clock first: a file may change after the scan has passed it.
        let now = clock::wall();
        let mut files = watched.baseline.take_changed_files();
        let since = self.verified_at;
        for path in files.extract_if(.., |path| self.context.pins(path)) {
            self.pinned_edits.push(PinnedEdit { path, since });
        }
        self.record_edits(&files, since);
        self.verified_at = now;
    }

    fn record_edits(&mut self, files: &[PathBuf], since: WallTime) {
        let Some(watched) = &self.watched else {
            return;
        };
        for path in files {
            let is_code = watched.code.contains(path);
            let is_output = watched.outputs.contains(path);
            if is_output && !is_code {
                continue;
            }
            let is_new = self.context.add_edit(ProjectEdit {
                path: path.to_string_lossy().into_owned(),
                is_code,
                since: Some(since),
                until: None,
            });
            if is_new {
                self.is_context_saved = false;
            }
            if is_code && !is_output {
                self.edited_code.push(path.clone());
            }
        }

        if let Some(changes) = watched.baseline.changes(files, &watched.outputs) {
            self.doubt_commit(&format!("{changes} changed during the run"), since);
        }
    }

    /// Records the edits of pinned modules that a step which reads the disk may have seen. Only the
    /// log of the ended run tells, since a dynamic function can add such steps.
    fn record_pinned_edits(&mut self, run_log: RunLog) -> Result<(), Error> {
        let graph = run_log.decode_graph()?;
        let tasks = TaskIndex::new(&graph);
        let mut last_read = WallTime(0);
        for_each_step(run_log.entries, |step| {
            if let Some(attempt) = step.attempts.last()
                && let Some(task) = tasks.get(&step.path)
                && !task.gets_pinned_modules()
            {
                last_read = last_read.max(attempt.started_at.plus(attempt.duration));
            }
            Ok(())
        })?;

        for PinnedEdit { path, since } in std::mem::take(&mut self.pinned_edits) {
            if since < last_read {
                self.record_edits(&[path], since);
            }
        }
        Ok(())
    }

    /// Records that the git commit no longer describes the code. Only the first doubt is recorded.
    fn doubt_commit(&mut self, doubt: &str, since: WallTime) {
        if self.is_commit_doubted {
            return;
        }
        let mut identity = CodeIdentity {
            since,
            is_change: true,
            ..self.identity.clone()
        };
        identity.add_doubt(doubt);
        self.context.code_identities.push(identity);
        self.is_commit_doubted = true;
        self.is_context_saved = false;
    }

    fn save_changes(&mut self) -> Result<(), Error> {
        if !self.is_context_saved {
            save(&self.live_dir, &self.context)?;
            self.is_context_saved = true;
        }
        Ok(())
    }

    fn check_and_save(&mut self) -> Result<(), Error> {
        self.check();
        self.save_changes()?;
        // The next owner of the run finds these edits again, and must know how old they can be.
        if !self.pinned_edits.is_empty() {
            return Ok(());
        }
        files::replace_unsynced(
            &self.live_dir.join(VERIFIED_FILE),
            self.verified_at.0.to_string().as_bytes(),
        )
    }
}

/// Records that any file may have changed.
fn add_unknown_edits(context: &mut RunContext, since: Option<WallTime>) {
    // An edit without a path stands for all files with the same `is_code`.
    for is_code in [true, false] {
        context.add_edit(ProjectEdit {
            is_code,
            since,
            ..ProjectEdit::default()
        });
    }
}

/// Makes up for the last check of an owner that has died. Returns whether a pinned module has
/// changed.
pub fn check_interrupted(
    backend: &StandaloneBackend,
    run: &RunId,
    graph: &Bytes,
    context: &mut RunContext,
) -> bool {
    let live_dir = backend.project.live_dir(run);
    let Some(mut checker) = Checker::new(backend, &live_dir, graph.clone(), context.clone()) else {
        return false;
    };
    checker.check();
    *context = checker.context;
    !checker.pinned_edits.is_empty()
}

fn save(live_dir: &Path, context: &RunContext) -> Result<(), Error> {
    let bytes = context.to_bytes();
    files::replace_durably(
        &live_dir.join(CONTEXT_FILE),
        &[&Digest::of(&bytes).0, &bytes[..]].concat(),
    )
}

/// Updates the context from a run's log with what its live directory has recorded since.
pub fn apply(live_dir: &Path, context: &mut RunContext) -> Result<(), Error> {
    let Some(bytes) = files::read_if_exists(&live_dir.join(CONTEXT_FILE))? else {
        return Ok(());
    };
    let intact = bytes
        .split_first_chunk()
        .filter(|(sum, body)| Digest::of(body).0 == **sum);
    let Some(saved) = intact.and_then(|(_, body)| RunContext::from_bytes(body).ok()) else {
        // The run can go on without this file, but nothing can vouch for its code any more.
        for identity in &mut context.code_identities {
            identity.add_doubt("the record of later changes is corrupt");
        }
        add_unknown_edits(context, None);
        return Ok(());
    };

    context.in_place_snapshot = saved.in_place_snapshot;
    context.snapshot_time = saved.snapshot_time;
    context.snapshot_gaps = saved.snapshot_gaps;
    context.replaced_snapshots = saved.replaced_snapshots;
    context.project_edits = saved.project_edits;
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
