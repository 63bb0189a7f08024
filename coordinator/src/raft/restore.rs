//! Disaster recovery: creates a new cluster from a backup, or from a surviving coordinator's log.

use std::fs;
use std::path::Path;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{ClusterId, LogIndex, RequestId, RunId};
use dagmar_common::record::{RunStatus, RunSummary};
use dagmar_common::time::WallTime;
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::command::{Command, CommandBatch, LogPosition, WorkerHello};
use dagmar_coordinator_core::effect::ApplyOutput;
use dagmar_daemon::clock;
use dagmar_replica::durable::BOOTSTRAP;
use dagmar_replica::{HardState, Membership, PersistRequest, SnapshotMeta, WriteToken};
use dagmar_storage::prerelease;

use crate::raft::driver::snapshotting;
use crate::raft::open::{random_u128, read_only};
use crate::raft::peers::{replica_id_of, storage_id};
use crate::raft::replay;
use crate::raft::store::{LocalLogStore, LocalSnapshots, LogOwner};

/// The name in `paused by …`.
const PAUSED_BY: &str = "a restore, because a step with `idempotent: false` may have run";

/// The runs that the old cluster is known to have finished, including those after its backup.
#[derive(Default)]
pub struct FinishedRuns {
    pub archived: Vec<RunSummary>,
    /// Runs that were removed on request, with their generations.
    pub removed: Vec<(RunId, u32)>,
}

/// A summary of the restored state.
pub struct RestoreSummary {
    pub live_runs: usize,
    /// Paused runs, each with the steps that may have run and must not run twice.
    pub paused: Vec<(RunId, Vec<String>)>,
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
    let state = replay::restore_file(file).map_err(|error| {
        Error::new(Code::Damaged, "cannot read the backup")
            .at(file.display().to_string())
            .with_detail(error.to_string())
    })?;
    create_log(state, None, log_dir, finished)
}

/// Turns a survivor's log into a new single-member cluster. Entries not known to be committed are
/// applied too, since others may have acknowledged them.
pub fn from_survivor(
    log_dir: &Path,
    old_log_dir: &Path,
    finished: &FinishedRuns,
) -> Result<RestoreSummary, Error> {
    let (recovered, mut state) = read_only(log_dir).map_err(|error| restore_error(&error))?;
    let (mut last_time, mut applied) = (None, ApplyOutput::default());
    for (position, batch) in replay::decode_batches(&recovered.entries, recovered.base.index) {
        let batch = batch.map_err(|error| restore_error(&error))?;
        last_time = Some(batch.wall);
        state.apply(position, batch, &mut applied);
    }
    fs::rename(log_dir, old_log_dir).map_err(|error| Error::storage("rename", log_dir, &error))?;
    create_log(state, last_time, log_dir, finished)
}

/// Writes the state as the base of a new single-member log. Workers of the old cluster lose their
/// steps, since that cluster may still be running somewhere.
fn create_log(
    mut state: State,
    last_time: Option<WallTime>,
    log_dir: &Path,
    finished: &FinishedRuns,
) -> Result<RestoreSummary, Error> {
    let storage = storage_id(log_dir)?;
    let cluster = ClusterId(random_u128().map_err(|error| restore_error(&error))?);
    let owner = LogOwner { cluster, replica: replica_id_of(storage), storage };
    let last_index = state.last_applied();
    let drained = draining_workers(&state);
    apply(&mut state, vec![Command::Restored { cluster }]);
    state.skip_fences_until(clock::wall());
    finished.apply_to(&mut state);
    let mut commands = Vec::new();
    for hello in drained {
        let worker = state.scoped_worker_id(hello.worker);
        commands.push(Command::Hello(WorkerHello { worker, ..hello }));
        commands.push(Command::Drain { worker, enabled: true });
    }
    // Workers cannot tell: they forget a trial once the old cluster has recorded its outcome.
    let paused = state.pending_non_idempotent_steps();
    for (run, _) in &paused {
        let request = RequestId(random_u128().map_err(|error| restore_error(&error))?);
        commands.push(Command::Pause { request, run: run.clone(), by: Some(PAUSED_BY.into()) });
    }
    let LogPosition { index, term } = apply(&mut state, commands);
    let live = state.runs().filter(|run| run.status() == RunStatus::Running);
    let restored = RestoreSummary { live_runs: live.count(), paused, last_index, last_time };
    let membership = Membership { voters: vec![owner.replica], learners: Vec::new() };
    let base = SnapshotMeta { index, term, membership };
    let snapshots = Box::new(LocalSnapshots::new(log_dir, cluster));
    let written = snapshotting::write(state.freeze(), base.clone(), snapshots);
    written.map_err(|error| restore_error(&error))?;
    let hard_state = HardState { term, vote: None, commit: base.index };
    let snapshot = Some(base.clone());
    let first = PersistRequest {
        token: WriteToken::UNSOLICITED,
        snapshot,
        entries: Vec::new(),
        hard_state,
    };
    LocalLogStore::create(log_dir, owner, &base, &first).map_err(|error| restore_error(&error))?;
    Ok(restored)
}

fn apply(state: &mut State, commands: Vec<Command>) -> LogPosition {
    let index = LogIndex(state.last_applied().0.max(BOOTSTRAP.0.0) + 1);
    let position = LogPosition { index, term: BOOTSTRAP.1 };
    let batch =
        CommandBatch { term: position.term, at: state.log_time(), wall: clock::wall(), commands };
    state.apply(position, batch, &mut ApplyOutput::default());
    position
}

/// The draining workers, under the ids that they have on their own disks.
fn draining_workers(state: &State) -> Vec<WorkerHello> {
    let workers = state.workers().filter(|worker| worker.is_draining && !worker.is_removed);
    let hellos = workers.map(|worker| WorkerHello {
        // The mapping is its own inverse.
        worker: state.scoped_worker_id(worker.id),
        incarnation: worker.incarnation,
        name: worker.name.to_string(),
        ..WorkerHello::default()
    });
    hellos.collect()
}

impl FinishedRuns {
    fn apply_to(&self, state: &mut State) {
        for run in &self.archived {
            let times = (run.submitted_at, run.ended_at.unwrap_or(run.submitted_at));
            state.mark_archived_after_backup((&run.run_id, run.generation), run.status, times);
        }
        for (run, generation) in &self.removed {
            // The status and times of a removed run are no longer known.
            state.mark_archived_after_backup(
                (run, *generation),
                RunStatus::Cancelled,
                Default::default(),
            );
        }
    }
}

fn restore_error(error: &dyn std::fmt::Display) -> Error {
    Error::new(Code::Storage, "cannot recreate the log").with_detail(error.to_string())
}
