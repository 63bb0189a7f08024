//! Disaster recovery: creates a new cluster from a backup, or from a surviving coordinator's log.
//!
//! The old cluster may have done more than the restored state knows. So the state is adjusted
//! before it becomes the first snapshot of a new log: leases end, the [`Evidence`] in the store is
//! applied, and runs that might repeat a non-idempotent step are paused.

mod evidence;
mod inventory;
mod revocations;

use std::fs;
use std::path::{Path, PathBuf};

use dagmar_automation::LostRun;
use dagmar_daemon::clock;
use dagmar_raft::replica::durable::BOOTSTRAP;
use dagmar_raft::replica::{HardState, Membership, PersistRequest, SnapshotMeta, WriteToken};
use dagmar_raft_io::driver::snapshot_writer;
use dagmar_raft_io::open::{random_u128, read_only};
use dagmar_raft_io::peers::{replica_id_of, storage_id};
use dagmar_raft_io::replay;
use dagmar_raft_io::store::{LocalLogStore, LocalSnapshots, LogOwner};
use dagmar_run_log::RunStatus;
use dagmar_scheduler::command::WorkerHello;
use dagmar_state_machine::State;
use dagmar_state_machine::command::{Command, CommandBatch, LogPosition};
use dagmar_state_types::effect::ApplyOutput;
use dagmar_storage::files;
use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{ClusterId, LogIndex, RequestId, RunId};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::WallTime;

pub use self::evidence::Evidence;
pub use self::inventory::{BlobLocation, Depth, Inventory};

/// The name in `paused by …`.
const PAUSED_BY: &str = "a restore, because a step with `idempotent: false` may have run";

/// The first state of a new cluster. It exists only in memory until it is written as a log.
pub struct RestoredCluster {
    pub(crate) state: State,
    pub(crate) summary: RestoreSummary,
    cluster: ClusterId,
    position: LogPosition,
}

pub struct RestoreSummary {
    pub(crate) live_runs: usize,
    pub(crate) paused: Vec<PausedRun>,
    pub(crate) lost_runs: Vec<LostRun>,
    /// Describes the objects of the store that could not be read.
    pub(crate) damage: Vec<String>,
    /// The last entry of the old log that is known.
    pub(crate) last_index: LogIndex,
}

/// A run that the restore has paused, so that the operator can decide whether it may continue.
pub struct PausedRun {
    pub(crate) namespace: Namespace,
    pub(crate) run: RunId,
    /// The steps that may have run since the backup, and must not run twice.
    pub(crate) steps: Vec<String>,
}

/// What the log of a surviving coordinator holds.
pub struct Survivor {
    pub(crate) state: State,
    /// The time of the last entry, if the log has it.
    pub(crate) last_time: Option<WallTime>,
}

impl Survivor {
    /// Also applies the entries that are not known to be committed, since the other coordinators
    /// may have acknowledged them.
    pub fn read(log_dir: &Path) -> Result<Survivor, Error> {
        refuse_interrupted(log_dir)?;
        let (recovered, mut state) = read_only(log_dir).map_err(|error| restore_error(&error))?;
        let mut last_time = None;
        let mut applied = ApplyOutput::default();
        for (position, batch) in replay::decode_batches(&recovered.entries, recovered.base.index) {
            let batch = batch.map_err(|error| restore_error(&error))?;
            last_time = Some(batch.wall);
            state.apply(position, batch, &mut applied);
        }
        Ok(Survivor { state, last_time })
    }
}

pub fn new_cluster_id() -> Result<ClusterId, Error> {
    random_u128()
        .map(ClusterId)
        .map_err(|error| restore_error(&error))
}

impl RestoredCluster {
    pub fn new(mut state: State, cluster: ClusterId, evidence: Evidence) -> Result<Self, Error> {
        let last_index = state.last_applied();
        // Compare the clusters now, because the state is about to get a new one.
        let successor = evidence
            .later_state
            .as_ref()
            .filter(|later| later.is_same_cluster(&state));
        // Workers get new ids in the new cluster. Remember which were draining, to drain them again.
        let drained = draining_workers(&state);
        // This ends all leases, since the old cluster may still be running somewhere.
        apply(&mut state, vec![Command::Restored { cluster }]);

        // The old cluster may have issued more fencing tokens, history positions and stamps than
        // this state knows. Jump ahead of them, so that none is used twice.
        state.skip_fences_until(clock::wall());
        state.skip_history_until(clock::wall());
        state.skip_stamps_until(clock::wall());

        end_finished_runs(&mut state, &evidence);
        if let Some(successor) = successor {
            state.drop_removed(successor);
        }
        // This comes after the runs have ended, because their successes are events too.
        let lost_runs = skip_handled_events(&mut state, &evidence);
        for (namespace, removed_at) in &evidence.removals {
            state.mark_removed_runs(namespace, removed_at);
        }
        if let Some(later) = &evidence.later_state {
            state.restrict_members(later.members());
        }
        state.restrict_members(&evidence.audited_members);
        // This comes after the builds have been restored, because it marks some of them as bad.
        state.restore_results(&evidence.registries);

        // Pause the runs whose non-idempotent steps may have run since the backup. Workers cannot
        // tell whether they did: a worker forgets a trial once its outcome has been recorded.
        let mut paused = Vec::new();
        let mut commands = drain_commands(&state, drained);
        for (namespace, run, steps) in state.pending_non_idempotent_steps() {
            commands.push(pause_command(&namespace, &run)?);
            paused.push(PausedRun {
                namespace,
                run,
                steps,
            });
        }
        let position = apply(&mut state, commands);

        let live = state
            .runs()
            .filter(|run| run.status() == RunStatus::Running);
        let summary = RestoreSummary {
            live_runs: live.count(),
            paused,
            lost_runs,
            damage: evidence.damage,
            last_index,
        };
        Ok(RestoredCluster {
            state,
            summary,
            cluster,
            position,
        })
    }

    /// Writes the state as the base of a log with a single member.
    pub fn create_log(&mut self, log_dir: &Path) -> Result<(), Error> {
        let storage = storage_id(log_dir)?;
        let owner = LogOwner {
            cluster: self.cluster,
            replica: replica_id_of(storage),
            storage,
        };
        write_log(&mut self.state, self.position, owner, log_dir)
    }

    /// Like [`create_log`](Self::create_log), but moves an existing log to `old_log_dir`.
    pub fn replace_log(&mut self, log_dir: &Path, old_log_dir: &Path) -> Result<(), Error> {
        // The old log stays in place until the new one is durable.
        let staged = staging_dir(log_dir);
        if staged.exists() {
            fs::remove_dir_all(&staged)
                .map_err(|error| Error::storage("remove", &staged, &error))?;
        }
        self.create_log(&staged)?;

        // Not every file system can swap two directories atomically. A crash between these renames
        // leaves no log in place, which `refuse_interrupted` detects at the next start.
        rename_durably(log_dir, old_log_dir)?;
        rename_durably(&staged, log_dir)
    }
}

fn end_finished_runs(state: &mut State, evidence: &Evidence) {
    for run in &evidence.finished_runs {
        if let Some(event) = &run.event {
            state.report_archived_build(&run.namespace, event);
        }
        state.mark_archived_after_backup(&run.namespace, &run.run, run.generation, run.status);
        match run.ended_at {
            Some(ended_at) => state.doubt_deliveries(&run.namespace, ended_at),
            None => state.dismiss_deliveries(&run.namespace, &run.run),
        }
    }
}

/// Keeps triggers and idempotency keys from starting a run twice. Returns the runs that are lost.
fn skip_handled_events(state: &mut State, evidence: &Evidence) -> Vec<LostRun> {
    let mut runs = Vec::from_iter(&evidence.finished_runs);
    // A pipeline keeps only its latest keys, so they must arrive in order.
    runs.sort_by_key(|run| run.event.as_ref().map(|event| event.submitted));
    for run in &runs {
        if let Some(event) = &run.event {
            state.mark_handled(&run.namespace, event);
        }
    }

    let Some(later) = &evidence.later_state else {
        return Vec::new();
    };
    let finished: SortedSet<_> = runs.iter().map(|run| (&run.namespace, &run.run)).collect();
    state.adopt_handled(later, |namespace, run| finished.contains(&(namespace, run)))
}

/// Fails if [`RestoredCluster::replace_log`] stopped between its renames. The directory then has no
/// log, and would pass for that of a new coordinator.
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

pub fn rename_durably(from: &Path, to: &Path) -> Result<(), Error> {
    fs::rename(from, to)
        .and_then(|()| files::sync_parent(to))
        .map_err(|error| Error::storage("rename", from, &error))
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
    let workers = state.workers().filter(|worker| worker.is_draining);
    let hellos = workers.map(|worker| WorkerHello {
        // `scoped_worker_id` is its own inverse, so applying it again gives the original id.
        worker: state.scoped_worker_id(worker.id),
        incarnation: worker.incarnation,
        name: worker.name.to_string(),
        ..WorkerHello::default()
    });
    hellos.collect()
}

fn restore_error(error: &dyn std::fmt::Display) -> Error {
    Error::new(Code::Storage, "cannot recreate the log").with_detail(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_recovery_never_looks_like_a_new_coordinator() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let old = dir.path().join("log-old");
        let mut restored =
            RestoredCluster::new(State::new(), ClusterId(1), Evidence::default()).unwrap();
        refuse_interrupted(&log).unwrap();
        restored.create_log(&log).unwrap();

        // Fails at the first rename, by when the replacement must be complete.
        assert!(restored.replace_log(&log, &old.join("absent")).is_err());
        assert!(read_only(&staging_dir(&log)).is_ok());
        refuse_interrupted(&log).unwrap();

        fs::rename(&log, &old).unwrap();
        assert_eq!(refuse_interrupted(&log).unwrap_err().code, Code::Damaged);

        fs::rename(&old, &log).unwrap();
        restored.replace_log(&log, &old).unwrap();
        assert!(read_only(&log).is_ok());
        assert!(!staging_dir(&log).exists());
    }
}
