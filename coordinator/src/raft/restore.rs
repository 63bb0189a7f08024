//! Disaster recovery: creates a new cluster from a backup, or from a surviving coordinator's log.

use std::fs;
use std::path::Path;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{ClusterId, LogIndex, RequestId, RunId};
use dagmar_common::record::{RunStatus, RunSummary};
use dagmar_common::time::WallTime;
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::command::{Batch, Command, Position, WorkerHello};
use dagmar_coordinator_core::effect::Applied;
use dagmar_replica::durable::BOOTSTRAP;
use dagmar_replica::{HardState, Membership, Persist, SnapshotMeta, Token};
use dagmar_storage::prerelease;

use crate::raft::driver::snapshotting;
use crate::raft::opening::{look, random};
use crate::raft::peers::{identity, member_of};
use crate::raft::replay;
use crate::raft::store::{LocalSnapshots, LocalStore, Owner};
use dagmar_daemon::clock;

/// The name in `paused by …`.
const PAUSED_BY: &str = "a restore, since a step with `idempotent: false` may have run";

/// The runs that the old cluster is known to have finished, including those after its backup.
#[derive(Default)]
pub struct Finished {
    pub archived: Vec<RunSummary>,
    /// Runs that were removed on request, with their generations.
    pub removed: Vec<(RunId, u32)>,
}

/// A summary of the restored state.
pub struct Restored {
    pub live_runs: usize,
    /// Paused runs, each with the steps that may have run and must not run twice.
    pub paused: Vec<(RunId, Vec<String>)>,
    /// The last entry of the old log that is known.
    pub until: LogIndex,
    /// The time of that entry, if the log has it.
    pub at: Option<WallTime>,
}

/// Creates the log of a new cluster in `log` from a backup.
pub fn from_backup(file: &Path, log: &Path, finished: &Finished) -> Result<Restored, Error> {
    if prerelease::wrote(file) {
        return Err(prerelease::error(&format!("the backup {}", file.display())));
    }
    let state = replay::restore_file(file).map_err(|error| {
        Error::new(Code::Damaged, "the backup cannot be read")
            .at(file.display().to_string())
            .with_detail(error.to_string())
    })?;
    begin(state, None, log, finished)
}

/// Turns a survivor's log into a new single-member cluster. Entries not known to be committed are
/// applied too, since others may have acknowledged them.
pub fn from_survivor(log: &Path, aside: &Path, finished: &Finished) -> Result<Restored, Error> {
    let (recovered, mut state) = look(log).map_err(|error| unusable(&error))?;
    let (mut at, mut applied) = (None, Applied::default());
    for (position, batch) in replay::decoded(&recovered.entries, recovered.base.index) {
        let batch = batch.map_err(|error| unusable(&error))?;
        at = Some(batch.wall);
        state.apply(position, batch, &mut applied);
    }
    fs::rename(log, aside).map_err(|error| Error::storage("rename", log, &error))?;
    begin(state, at, log, finished)
}

/// Writes the state as the base of a new single-member log. Workers of the old cluster lose their
/// steps, since that cluster may still be running somewhere.
fn begin(
    mut state: State,
    at: Option<WallTime>,
    log: &Path,
    finished: &Finished,
) -> Result<Restored, Error> {
    let storage = identity(log)?;
    let cluster = ClusterId(random().map_err(|error| unusable(&error))?);
    let owner = Owner { cluster, replica: member_of(storage), storage };
    let until = state.last_applied();
    let drained = drained(&state);
    apply(&mut state, vec![Command::Restored { cluster }]);
    state.skip_fences_until(clock::wall());
    finished.tell(&mut state);
    let mut commands = Vec::new();
    for hello in drained {
        let worker = state.id_here(hello.worker);
        commands.push(Command::Hello(WorkerHello { worker, ..hello }));
        commands.push(Command::Drain { worker, is_on: true });
    }
    // Workers cannot tell: they forget a trial once the old cluster has recorded its outcome.
    let paused = state.unrepeatable_steps();
    for (run, _) in &paused {
        let request = RequestId(random().map_err(|error| unusable(&error))?);
        commands.push(Command::Pause { request, run: run.clone(), by: Some(PAUSED_BY.into()) });
    }
    let Position { index, term } = apply(&mut state, commands);
    let live = state.runs().filter(|run| run.status() == RunStatus::Running);
    let restored = Restored { live_runs: live.count(), paused, until, at };
    let membership = Membership { voters: vec![owner.replica], learners: Vec::new() };
    let base = SnapshotMeta { index, term, membership };
    let snapshots = Box::new(LocalSnapshots::new(log, cluster));
    let written = snapshotting::write(state.freeze(), base.clone(), snapshots);
    written.map_err(|error| unusable(&error))?;
    let hard_state = HardState { term, vote: None, commit: base.index };
    let snapshot = Some(base.clone());
    let first = Persist { token: Token::UNSOLICITED, snapshot, entries: Vec::new(), hard_state };
    LocalStore::create(log, owner, &base, &first).map_err(|error| unusable(&error))?;
    Ok(restored)
}

fn apply(state: &mut State, commands: Vec<Command>) -> Position {
    let index = LogIndex(state.last_applied().0.max(BOOTSTRAP.0.0) + 1);
    let position = Position { index, term: BOOTSTRAP.1 };
    let batch = Batch { term: position.term, at: state.log_time(), wall: clock::wall(), commands };
    state.apply(position, batch, &mut Applied::default());
    position
}

/// The draining workers, under the ids that they have on their own disks.
fn drained(state: &State) -> Vec<WorkerHello> {
    let workers = state.workers().filter(|worker| worker.drains && !worker.is_removed);
    let hellos = workers.map(|worker| WorkerHello {
        // The mapping is its own inverse.
        worker: state.id_here(worker.id),
        incarnation: worker.incarnation,
        name: worker.name.to_string(),
        ..WorkerHello::default()
    });
    hellos.collect()
}

impl Finished {
    fn tell(&self, state: &mut State) {
        for run in &self.archived {
            let times = (run.submitted, run.ended.unwrap_or(run.submitted));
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

fn unusable(error: &dyn std::fmt::Display) -> Error {
    Error::new(Code::Storage, "the log cannot be made anew").with_detail(error.to_string())
}
