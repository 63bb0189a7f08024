//! Leftovers of an earlier daemon: read from its records, and killed before new trials start.
//!
//! Replaying the records gives the trials that the leader has not acknowledged. If their supervisor
//! cannot be adopted, `sweep` finds their processes by pid and start time, and by the variable in
//! their environment that names the supervisor.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use dagmar_storage::files::if_exists;
use dagmar_storage::unsynced::boot_id;
use dagmar_supervisor::procfs::{self, ProcessStat};
use dagmar_types::collections::SortedMap;
use dagmar_types::encoding;
use dagmar_types::envelope::{self, EnvelopeError, EnvelopeKind};
use dagmar_types::ids::Fence;

use super::format::{Record, VERSION};
use super::{OpenTrial, RecordedProcess, watermark};
use crate::host::run_as;
use crate::host::supervisor::{SupervisorMark, kill_marked, wait_until};

/// The time limit for the end of killed processes.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(5);
/// The unit of start times in /proc (USER_HZ), the same on all architectures in use.
const TICKS_PER_SECOND: u128 = 100;
/// The tolerance for start times: they are coarse, and our clock is read a moment before.
const START_SLACK_TICKS: u64 = 100;

/// The trials and processes of an earlier daemon.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leftovers {
    /// None if the host has restarted since, or there are no records.
    pub(super) mark: Option<SupervisorMark>,
    pub open: SortedMap<Fence, OpenTrial>,
    /// Whether there are records at all. They may have been deleted. A power failure can lose them
    /// too, since they are not fsynced until a trial starts that must not run twice.
    pub has_records: bool,
}

struct Replayed {
    leftovers: Leftovers,
    /// The length of the valid records at the start of the file.
    intact_length: u64,
    /// What is wrong with the bytes after them, unless they are just an incomplete record.
    damage: Option<EnvelopeError>,
}

impl Leftovers {
    /// Reads the records at `path`. A missing file means no leftovers.
    pub fn read(path: &Path) -> io::Result<Self> {
        Leftovers::read_in_boot(path, boot_id())
    }

    pub(super) fn read_in_boot(path: &Path, boot_id_now: &str) -> io::Result<Self> {
        let Some(bytes) = if_exists(fs::read(path))? else {
            return Ok(Leftovers::default());
        };
        let Replayed {
            leftovers,
            intact_length,
            damage,
        } = Leftovers::replay_all(&bytes, boot_id_now)?;
        let synced_length = watermark::synced_length(path)?;
        let lacks_synced_bytes = intact_length < synced_length;

        // Only a reboot explains damage, and only in the part that was not synced.
        if let Some(error) = damage
            && (lacks_synced_bytes || leftovers.is_from_this_boot())
        {
            return Err(invalid(error));
        }
        if lacks_synced_bytes {
            let message = format!(
                "the file is truncated: expected {synced_length} bytes, found {intact_length}"
            );
            return Err(invalid(message));
        }
        Ok(leftovers)
    }

    /// Reads records from bytes, and fails on any damage. `boot_id_now` is the boot id of this host.
    pub fn replay(bytes: &[u8], boot_id_now: &str) -> io::Result<Self> {
        let replayed = Leftovers::replay_all(bytes, boot_id_now)?;
        match replayed.damage {
            Some(error) => Err(invalid(error)),
            None => Ok(replayed.leftovers),
        }
    }

    fn replay_all(bytes: &[u8], boot_id_now: &str) -> io::Result<Replayed> {
        let mut leftovers = Leftovers::default();
        let mut damage = None;
        let mut rest = bytes;
        while !rest.is_empty() {
            let (body, remainder) =
                match envelope::open_first(EnvelopeKind::WorkerRecord, VERSION, rest) {
                    Ok(opened) => opened,
                    // The worker was killed during this write, before it asked for these processes.
                    Err(EnvelopeError::Torn { .. }) => break,
                    Err(error @ (EnvelopeError::BadMagic | EnvelopeError::Corrupt { .. })) => {
                        damage = Some(error);
                        break;
                    }
                    Err(error) => return Err(invalid(error)),
                };

            rest = remainder;
            let record: Record = encoding::decode(body).map_err(invalid)?;
            if !leftovers.has_records && !matches!(record, Record::Opened { .. }) {
                return Err(invalid("the first record is missing"));
            }

            leftovers.apply(record, boot_id_now);
        }

        if !leftovers.is_from_this_boot() {
            // The host has restarted, and files that a step wrote may be lost: it runs again.
            for trial in leftovers.open.values_mut() {
                trial.outcome = None;
            }
        }

        let intact_length = (bytes.len() - rest.len()) as u64;
        Ok(Replayed {
            leftovers,
            intact_length,
            damage,
        })
    }

    fn apply(&mut self, record: Record, boot_id_now: &str) {
        match record {
            Record::Opened { boot, mark } => {
                self.has_records = true;
                self.mark = (boot == boot_id_now).then_some(SupervisorMark(mark));
            }
            Record::Requested { fence, trial } => {
                self.open.insert(fence, OpenTrial::new(trial));
            }
            Record::Started(process) => {
                self.open.entry(process.fence).or_default().process = Some(process);
            }
            Record::Finished(outcome) => {
                let trial = self.open.entry(outcome.fence).or_default();
                trial.process = None;
                trial.outcome = Some(outcome);
            }
            Record::Acknowledged { fence } => {
                self.open.remove(&fence);
            }
        }
    }

    /// The mark of the earlier supervisor, if its processes may still run.
    pub fn mark(&self) -> Option<&SupervisorMark> {
        self.mark.as_ref()
    }

    /// Whether the host has stayed up since.
    pub fn is_from_this_boot(&self) -> bool {
        self.mark.is_some()
    }

    fn processes(&self) -> impl Iterator<Item = &RecordedProcess> {
        self.open
            .values()
            .filter_map(|trial| trial.process.as_ref())
    }

    /// Kills all processes that are left, and returns their number.
    pub fn sweep(&self) -> usize {
        let Some(mark) = &self.mark else { return 0 };
        // Kill by pid first, since a process that has cleared its environment has no mark.
        kill_groups(self.processes()) + kill_marked(mark, SWEEP_TIMEOUT)
    }
}

/// Kills the groups of these processes, waits until they are gone, and returns their number.
pub(super) fn kill_groups<'a>(processes: impl Iterator<Item = &'a RecordedProcess>) -> usize {
    let killed: Vec<ProcessStat> = processes.flat_map(group_of).collect();
    for stat in killed.iter() {
        procfs::kill(stat.pid);
    }

    wait_until(SWEEP_TIMEOUT, || !killed.iter().any(is_alive));
    killed.len()
}

fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

fn is_alive(original: &ProcessStat) -> bool {
    let now = procfs::stat(original.pid);
    now.is_some_and(|now| now.start_ticks == original.start_ticks && !now.is_zombie())
}

/// The members of a recorded process's group. Empty if the process is gone or its pid was reused,
/// which its start time shows.
fn group_of(process: &RecordedProcess) -> Vec<ProcessStat> {
    let Some(leader) = procfs::stat(process.pid) else {
        return Vec::new();
    };
    let ticks = u128::from(process.boot_us) * TICKS_PER_SECOND;
    let expected = u64::try_from(ticks / 1_000_000).unwrap_or(u64::MAX);
    if leader.start_ticks.abs_diff(expected) > START_SLACK_TICKS || leader.group != process.pid {
        return Vec::new();
    }

    // The pid is not trusted: the supervisor has reported it, and steps can take over the
    // supervisor, which runs as their user.
    if !run_as::may_own_process(process.pid) {
        return Vec::new();
    }
    let all_processes = procfs::all_pids().filter_map(procfs::stat);
    all_processes
        .filter(|stat| stat.group == process.pid && !stat.is_zombie())
        .collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::{Child, Command, Stdio};

    use super::*;

    /// A sleeping process, killed on drop.
    struct Sleeper(Child);

    impl Sleeper {
        fn new(mark: &str) -> Self {
            let mut command = Command::new("sleep");
            command.arg("1000").env_clear().process_group(0);
            command
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            if !mark.is_empty() {
                command.env("DAGMAR_SUPERVISOR", mark);
            }
            Sleeper(command.spawn().unwrap())
        }

        /// Whether the process has ended, reaped or not.
        fn is_gone(&self) -> bool {
            procfs::stat(self.0.id()).is_none_or(|stat| stat.is_zombie())
        }

        fn recorded(&self, boot_us: u64) -> Option<RecordedProcess> {
            Some(RecordedProcess {
                fence: Fence(1),
                pid: self.0.id(),
                boot_us,
            })
        }
    }

    impl Drop for Sleeper {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    fn leftovers_with(mark: &SupervisorMark, process: Option<RecordedProcess>) -> Leftovers {
        let open = [(
            Fence(1),
            OpenTrial {
                process,
                ..OpenTrial::default()
            },
        )]
        .into();
        Leftovers {
            mark: Some(mark.clone()),
            open,
            has_records: true,
        }
    }

    #[test]
    fn a_sweep_kills_by_mark_and_by_identity_and_nothing_else() {
        let mark = SupervisorMark::random().unwrap();
        let boot_us = dagmar_supervisor::clock::boot_us();
        let marked = Sleeper::new(&mark.0);
        let unmarked = Sleeper::new("");
        let unrelated = Sleeper::new("another");
        let later = Sleeper::new("");
        assert!(leftovers_with(&mark, None).sweep() >= 1);
        assert!(marked.is_gone());

        // The same pid with another start time is not the recorded process.
        leftovers_with(&mark, later.recorded(boot_us.saturating_sub(3_600_000_000))).sweep();
        leftovers_with(&mark, unmarked.recorded(boot_us)).sweep();
        assert!(unmarked.is_gone());
        assert!(!unrelated.is_gone() && !later.is_gone());
    }
}
