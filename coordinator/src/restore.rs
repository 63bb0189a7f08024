//! Disaster recovery: creates a new cluster from a backup, or from a surviving coordinator's log.
//!
//! The old cluster may have done more than the restored state knows. So the state is adjusted
//! before it becomes the first snapshot of a new log: leases end, runs that the store shows as
//! finished are marked so, and runs that might repeat a non-idempotent step are paused.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{ClusterId, Digest, HistoryPosition, LogIndex, RequestId, RunId};
use dagmar_common::namespace::Namespace;
use dagmar_common::record::RunStatus;
use dagmar_common::time::WallTime;
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::command::{Command, CommandBatch, LogPosition, WorkerHello};
use dagmar_coordinator_core::effect::ApplyOutput;
use dagmar_coordinator_core::query::NamespaceView;
use dagmar_coordinator_core::stored::RestoreError;
use dagmar_daemon::clock;
use dagmar_replica::durable::BOOTSTRAP;
use dagmar_replica::{HardState, Membership, PersistRequest, SnapshotMeta, WriteToken};
use dagmar_runs::history::segment::EntryKind;
use dagmar_storage::{files, prerelease};

use crate::history::store::{SegmentStore, position_of};
use crate::raft::driver::snapshot_writer;
use crate::raft::open::{random_u128, read_only};
use crate::raft::peers::{replica_id_of, storage_id};
use crate::raft::replay::{self, RestoreFailure};
use crate::raft::store::{LocalLogStore, LocalSnapshots, LogOwner};

/// The name in `paused by …`.
const PAUSED_BY: &str = "a restore, because a step with `idempotent: false` may have run";

/// How far the history of finished runs had advanced in each namespace.
pub type HistoryPositions = BTreeMap<Namespace, HistoryPosition>;

/// Where to find the runs that the old cluster has finished or removed after its backup.
#[derive(Default)]
pub struct FinishedRuns {
    pub store: Option<SegmentStore>,
    /// Where to start reading each namespace's history; by default, at the position in the state.
    /// A restore advances that position, so a second pass over a restored state must be given
    /// the [`RestoreSummary::history_positions`] of the first.
    pub since: HistoryPositions,
}

struct FinishedRun {
    namespace: Namespace,
    run: RunId,
    generation: u32,
    status: RunStatus,
    /// None if the run was removed.
    ended_at: Option<WallTime>,
}

/// A deployed pipeline, with the template of its current version.
pub struct RestoredPipeline {
    pub namespace: Namespace,
    pub name: String,
    pub template: Digest,
}

/// A summary of the restored state.
pub struct RestoreSummary {
    pub live_runs: usize,
    pub pipelines: Vec<RestoredPipeline>,
    /// The positions that the state had before it was restored.
    pub history_positions: HistoryPositions,
    /// Paused runs, each with the steps that may have run and must not run twice.
    pub paused: Vec<(Namespace, RunId, Vec<String>)>,
    /// The last entry of the old log that is known.
    pub last_index: LogIndex,
    /// The time of that entry, if the log has it.
    pub last_time: Option<WallTime>,
}

/// Creates the log of a new cluster in `log_dir` from a backup.
pub fn from_backup(
    file: &Path,
    log_dir: &Path,
    finished: &FinishedRuns,
) -> Result<RestoreSummary, Error> {
    if prerelease::is_prerelease_file(file) {
        return Err(prerelease::error(&format!("the backup {}", file.display())));
    }
    let state = replay::restore_file(file)
        .map_err(|failure| backup_error(&failure).at(file.display().to_string()))?;
    let finished = finished.unknown_to(&state)?;
    create_log(state, None, log_dir, finished)
}

/// Turns a survivor's log into a new single-member cluster. Entries not known to be committed are
/// applied too, since others may have acknowledged them. The old log moves to `old_log_dir`,
/// and the new one takes its place in `log_dir`.
pub fn from_survivor(
    log_dir: &Path,
    old_log_dir: &Path,
    finished: &FinishedRuns,
) -> Result<RestoreSummary, Error> {
    refuse_interrupted(log_dir)?;
    let (recovered, mut state) = read_only(log_dir).map_err(|error| {
        error
            .upgrade_error()
            .unwrap_or_else(|| restore_error(&error))
    })?;
    let mut last_time = None;
    let mut applied = ApplyOutput::default();
    for (position, batch) in replay::decode_batches(&recovered.entries, recovered.base.index) {
        let batch = batch.map_err(|error| restore_error(&error))?;
        last_time = Some(batch.wall);
        state.apply(position, batch, &mut applied);
    }

    // Read the store before moving the log, so that an unreachable store changes nothing.
    let finished = finished.unknown_to(&state)?;

    // The old log stays in place until the new one is durable.
    let staged = staging_dir(log_dir);
    if staged.exists() {
        fs::remove_dir_all(&staged).map_err(|error| Error::storage("remove", &staged, &error))?;
    }
    let restored = create_log(state, last_time, &staged, finished)?;

    // Not every file system can exchange two directories, so `refuse_interrupted` guards the gap.
    rename_durably(log_dir, old_log_dir)?;
    rename_durably(&staged, log_dir)?;
    Ok(restored)
}

/// Fails if [`from_survivor`] stopped between its renames. The directory then has no log, and would
/// pass for that of a new coordinator.
pub fn refuse_interrupted(log_dir: &Path) -> Result<(), Error> {
    if staging_dir(log_dir).exists() && LocalLogStore::is_uninitialized(log_dir) {
        return Err(Error::new(Code::Damaged, "a recovery was interrupted")
            .at(log_dir.display().to_string())
            .with_detail("the log is intact, in the newest `log-*` directory beside this path")
            .with_help("rename that directory to `log`, and repeat the interrupted command"));
    }
    Ok(())
}

fn staging_dir(log_dir: &Path) -> PathBuf {
    log_dir.with_extension("new")
}

fn rename_durably(from: &Path, to: &Path) -> Result<(), Error> {
    fs::rename(from, to)
        .and_then(|()| files::sync_parent(to))
        .map_err(|error| Error::storage("rename", from, &error))
}

/// Adapts the state to a new cluster, and writes it as the base of a single-member log.
fn create_log(
    mut state: State,
    last_time: Option<WallTime>,
    log_dir: &Path,
    finished: Vec<FinishedRun>,
) -> Result<RestoreSummary, Error> {
    let storage = storage_id(log_dir)?;
    let cluster = ClusterId(random_u128().map_err(|error| restore_error(&error))?);
    let owner = LogOwner {
        cluster,
        replica: replica_id_of(storage),
        storage,
    };

    let last_index = state.last_applied();
    // Workers get new ids in the new cluster. Remember which were draining, to drain them again.
    let drained = draining_workers(&state);
    // This ends all leases, since the old cluster may still be running somewhere.
    apply(&mut state, vec![Command::Restored { cluster }]);

    let history_positions = history_positions_of(&state);
    // The old cluster may have issued more fencing tokens and history positions than this state
    // knows. Jump ahead of both, so that none is used twice.
    state.skip_fences_until(clock::wall());
    state.skip_history_until(clock::wall());
    for run in finished {
        state.mark_archived_after_backup(&run.namespace, &run.run, run.generation, run.status);
        match run.ended_at {
            Some(ended_at) => state.doubt_deliveries(&run.namespace, ended_at),
            None => state.dismiss_deliveries(&run.namespace, &run.run),
        }
    }

    // Pause the runs whose non-idempotent steps may have run since the backup. Workers cannot tell
    // whether they did: a worker forgets a trial once the old cluster has recorded its outcome.
    let paused = state.pending_non_idempotent_steps();
    let mut commands = drain_commands(&state, drained);
    for (namespace, run, _steps) in &paused {
        commands.push(pause_command(namespace, run)?);
    }
    let position = apply(&mut state, commands);

    let live = state
        .runs()
        .filter(|run| run.status() == RunStatus::Running);
    let restored = RestoreSummary {
        live_runs: live.count(),
        pipelines: deployed_pipelines(&state),
        history_positions,
        paused,
        last_index,
        last_time,
    };
    write_log(&mut state, position, owner, log_dir)?;
    Ok(restored)
}

fn history_positions_of(state: &State) -> HistoryPositions {
    let names = state.namespaces().names();
    names
        .map(|name| (name.clone(), state.within(name).history_position()))
        .collect()
}

fn pause_command(namespace: &Namespace, run: &RunId) -> Result<Command, Error> {
    let request = RequestId(random_u128().map_err(|error| restore_error(&error))?);
    Ok(Command::Pause {
        namespace: namespace.clone(),
        request,
        run: run.clone(),
        by: Some(PAUSED_BY.into()),
    })
}

/// The commands that make these workers known again, and drain them.
fn drain_commands(state: &State, workers: Vec<WorkerHello>) -> Vec<Command> {
    let mut commands = Vec::new();
    for hello in workers {
        let worker = state.scoped_worker_id(hello.worker);
        commands.push(Command::Hello(WorkerHello { worker, ..hello }));
        commands.push(Command::Drain {
            worker,
            enabled: true,
        });
    }
    commands
}

/// Saves the state as a snapshot, and creates an empty log that follows it.
fn write_log(
    state: &mut State,
    LogPosition { index, term }: LogPosition,
    owner: LogOwner,
    log_dir: &Path,
) -> Result<(), Error> {
    let membership = Membership {
        voters: vec![owner.replica],
        learners: Vec::new(),
    };
    let base = SnapshotMeta {
        index,
        term,
        membership,
    };
    let snapshots = Box::new(LocalSnapshots::new(log_dir, owner.cluster));
    let written = snapshot_writer::write(state.freeze(), base.clone(), snapshots);
    written.map_err(|error| restore_error(&error))?;

    let hard_state = HardState {
        term,
        vote: None,
        commit: base.index,
    };
    let snapshot = Some(base.clone());
    let first = PersistRequest {
        token: WriteToken::UNSOLICITED,
        snapshot,
        entries: Vec::new(),
        hard_state,
    };
    LocalLogStore::create(log_dir, owner, &base, &first).map_err(|error| restore_error(&error))?;
    Ok(())
}

/// Applies commands as if they were the next entry of the log, and returns its position.
fn apply(state: &mut State, commands: Vec<Command>) -> LogPosition {
    let (bootstrap_index, term) = BOOTSTRAP;
    let previous = state.last_applied().max(bootstrap_index);
    let position = LogPosition {
        index: LogIndex(previous.0 + 1),
        term,
    };
    let batch = CommandBatch {
        term: position.term,
        at: state.log_time(),
        wall: clock::wall(),
        commands,
    };
    state.apply(position, batch, &mut ApplyOutput::default());
    position
}

/// The draining workers, under the ids that they have on their own disks.
fn draining_workers(state: &State) -> Vec<WorkerHello> {
    let workers = state
        .workers()
        .filter(|worker| worker.is_draining && !worker.is_removed);
    let hellos = workers.map(|worker| WorkerHello {
        // `scoped_worker_id` is its own inverse, so applying it again gives the original id.
        worker: state.scoped_worker_id(worker.id),
        incarnation: worker.incarnation,
        name: worker.name.to_string(),
        ..WorkerHello::default()
    });
    hellos.collect()
}

impl FinishedRuns {
    fn unknown_to(&self, state: &State) -> Result<Vec<FinishedRun>, Error> {
        let mut finished = Vec::new();
        for namespace in state.namespaces().names() {
            finished.extend(self.in_namespace(state.within(namespace))?);
        }
        Ok(finished)
    }

    /// Reads only the segments that are newer than the backup, however long the history is.
    fn in_namespace(&self, state: NamespaceView<'_>) -> Result<Vec<FinishedRun>, Error> {
        let Some(store) = &self.store else {
            return Ok(Vec::new());
        };
        let store = store.for_namespace(state.name());
        let mut finished = Vec::new();
        let since = self
            .since
            .get(state.name())
            .copied()
            .unwrap_or(state.history_position());
        for segment in &store.list()? {
            if position_of(segment).is_none_or(|position| position < since) {
                continue;
            }
            let entries = match store.contents(segment) {
                Err(error) if error.code == Code::Damaged => {
                    tracing::warn!("some finished runs may run again: {error}");
                    continue;
                }
                entries => entries?,
            };
            for entry in entries {
                // A merged segment also has runs that were archived before the backup.
                let known = state.find_summary(&entry.run);
                let known_since = known.map(|known| known.submitted);
                let summary = match entry.kind {
                    EntryKind::Archive { run, .. }
                        if Some(run.summary.submitted_at) <= known_since =>
                    {
                        continue;
                    }
                    EntryKind::Archive { run, .. } => Some(run.summary),
                    EntryKind::Removal(_) => None,
                    EntryKind::Output(_) | EntryKind::OutputComplete => continue,
                };
                finished.push(FinishedRun {
                    namespace: state.name().clone(),
                    run: entry.run,
                    generation: entry.generation,
                    // The status of a removed run is no longer known.
                    status: summary
                        .as_ref()
                        .map_or(RunStatus::Cancelled, |run| run.status),
                    ended_at: summary.and_then(|run| run.ended_at),
                });
            }
        }
        Ok(finished)
    }
}

fn deployed_pipelines(state: &State) -> Vec<RestoredPipeline> {
    let mut pipelines = Vec::new();
    for namespace in state.namespaces().names() {
        for (name, pipeline) in state.within(namespace).deployments().iter() {
            pipelines.push(RestoredPipeline {
                namespace: namespace.clone(),
                name: name.to_string(),
                template: pipeline.current_version().template,
            });
        }
    }
    pipelines
}

fn restore_error(error: &dyn std::fmt::Display) -> Error {
    Error::new(Code::Storage, "cannot recreate the log").with_detail(error.to_string())
}

fn backup_error(failure: &RestoreFailure) -> Error {
    match failure {
        RestoreFailure::State(RestoreError::RetiredRuns) => {
            Error::new(Code::Older, "this backup of Dagmar 0.1.0 has live runs")
                .with_detail("this version cannot continue them; nothing was changed")
                .with_help("with 0.1.0, let them end or cancel them, and take another backup")
        }
        _ => Error::new(Code::Damaged, "cannot read the backup").with_detail(failure.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_recovery_never_looks_like_a_new_coordinator() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let old = dir.path().join("log-old");
        let finished = FinishedRuns::default();
        refuse_interrupted(&log).unwrap();
        create_log(State::new(), None, &log, Vec::new()).unwrap();

        // Fails at the first rename, by when the replacement must be complete.
        assert!(from_survivor(&log, &old.join("absent"), &finished).is_err());
        assert!(read_only(&staging_dir(&log)).is_ok());
        refuse_interrupted(&log).unwrap();

        fs::rename(&log, &old).unwrap();
        assert_eq!(refuse_interrupted(&log).unwrap_err().code, Code::Damaged);

        fs::rename(&old, &log).unwrap();
        from_survivor(&log, &old, &finished).unwrap();
        assert!(read_only(&log).is_ok());
        assert!(!staging_dir(&log).exists());
    }
}
