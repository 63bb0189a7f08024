//! Leftovers of an earlier daemon: read from its records, and killed before new trials start.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use dagmar_common::envelope::{self, EnvelopeError, Kind};
use dagmar_common::ids::Fence;
use dagmar_supervisor::procfs::{self, ProcessStat};

use super::format::{Record, VERSION};
use super::watermark;
use super::{OpenTrial, RecordedProcess, boot_id};
use crate::run_as;
use crate::supervisor::{Mark, kill_marked};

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
    pub(super) mark: Option<Mark>,
    pub open: BTreeMap<Fence, OpenTrial>,
    /// Whether there are records at all. They may have been deleted, or lost with the power of the
    /// host before a trial was started that must not run twice.
    pub has_records: bool,
}

impl Leftovers {
    /// Reads the records at `path`. A missing file means no leftovers.
    pub fn read(path: &Path) -> io::Result<Self> {
        match fs::read(path) {
            Ok(bytes) => {
                let (left, intact) = Leftovers::replay_all(&bytes, &boot_id()?)?;
                intact.map_or(Ok(()), |(file_mark, length)| {
                    watermark::check(path, &file_mark, length)
                })?;
                Ok(left)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Leftovers::default()),
            Err(error) => Err(error),
        }
    }

    /// Reads records from bytes. `boot_now` is the boot id of this host.
    pub fn replay(bytes: &[u8], boot_now: &str) -> io::Result<Self> {
        Leftovers::replay_all(bytes, boot_now).map(|(left, _)| left)
    }

    /// Also returns the mark of the supervisor and the length of the intact records.
    fn replay_all(bytes: &[u8], boot_now: &str) -> io::Result<(Self, Option<(Mark, u64)>)> {
        let (mut left, mut file_mark, mut rest) = (Leftovers::default(), None, bytes);
        while !rest.is_empty() {
            let (body, behind) = match envelope::open_first(Kind::WorkerRecord, VERSION, rest) {
                Ok((_, body, behind)) => (body, behind),
                // The worker was killed during this write, before it asked for these processes.
                Err(EnvelopeError::Torn { .. }) => break,
                Err(error) => return Err(io::Error::new(io::ErrorKind::InvalidData, error)),
            };
            rest = behind;
            let Some(record) = Record::read(body) else {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "an unknown record"));
            };
            if !left.has_records && !matches!(record, Record::Opened { .. }) {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "their first record is missing",
                ));
            }
            match record {
                Record::Opened { boot, mark } => {
                    left.has_records = true;
                    left.mark = (boot == boot_now).then(|| Mark(mark.clone()));
                    file_mark = Some(Mark(mark));
                }
                Record::Asked { fence, trial } => {
                    left.open.insert(fence, OpenTrial { trial, ..OpenTrial::default() });
                }
                Record::Began(process) => {
                    left.open.entry(process.fence).or_default().process = Some(process);
                }
                Record::Finished(outcome) => {
                    let trial = left.open.entry(outcome.fence).or_default();
                    trial.process = None;
                    trial.outcome = Some(outcome);
                }
                Record::Ended { fence } => {
                    left.open.remove(&fence);
                }
            }
        }
        if left.mark.is_none() {
            // The host has restarted, and files that a step wrote may be lost: it runs again.
            left.open.values_mut().for_each(|trial| trial.outcome = None);
        }
        let whole = (bytes.len() - rest.len()) as u64;
        Ok((left, file_mark.map(|file_mark| (file_mark, whole))))
    }

    /// The mark of the earlier supervisor, if its processes may still run.
    pub fn mark(&self) -> Option<&Mark> {
        self.mark.as_ref()
    }

    /// Whether the host has stayed up since.
    pub fn is_of_this_boot(&self) -> bool {
        self.mark.is_some()
    }

    fn processes(&self) -> impl Iterator<Item = &RecordedProcess> {
        self.open.values().filter_map(|trial| trial.process.as_ref())
    }

    /// Kills all processes that are left, and returns their number.
    pub fn sweep(&self) -> usize {
        let Some(mark) = &self.mark else { return 0 };
        // By identity first, since a process may have cleared its environment with the mark.
        kill_groups(self.processes()) + kill_marked(mark, SWEEP_TIMEOUT)
    }
}

/// Kills the groups of these processes, waits until they are gone, and returns their number.
pub(super) fn kill_groups<'a>(all: impl Iterator<Item = &'a RecordedProcess>) -> usize {
    let give_up_at = Instant::now() + SWEEP_TIMEOUT;
    let killed: Vec<ProcessStat> = all.flat_map(group_of).collect();
    killed.iter().for_each(|info| procfs::kill(info.pid));
    let lives = |was: &ProcessStat| {
        let now = procfs::stat(was.pid);
        now.is_some_and(|now| now.start_ticks == was.start_ticks && !now.zombie)
    };
    while killed.iter().any(lives) && Instant::now() < give_up_at {
        std::thread::sleep(Duration::from_millis(2));
    }
    killed.len()
}

/// The members of a recorded process's group. Empty if the process is gone or its pid was reused,
/// which its start time shows.
fn group_of(began: &RecordedProcess) -> Vec<ProcessStat> {
    let Some(leader) = procfs::stat(began.pid) else { return Vec::new() };
    let ticks = u128::from(began.boot_us) * TICKS_PER_SECOND;
    let expected = u64::try_from(ticks / 1_000_000).unwrap_or(u64::MAX);
    if leader.start_ticks.abs_diff(expected) > START_SLACK_TICKS || leader.group != began.pid {
        return Vec::new();
    }
    // The supervisor has reported this pid, and steps can take over a process of their own user.
    let owner = fs::metadata(format!("/proc/{}", began.pid)).map(|found| found.uid());
    if run_as::current().is_some_and(|user| owner.ok() != Some(user.uid)) {
        return Vec::new();
    }
    let all_pids = procfs::all_pids().filter_map(procfs::stat);
    all_pids.filter(|info| info.group == began.pid && !info.zombie).collect()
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
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            if !mark.is_empty() {
                command.env("DAGMAR_SUPERVISOR", mark);
            }
            Sleeper(command.spawn().unwrap())
        }

        /// Whether the process has ended, reaped or not.
        fn is_gone(&self) -> bool {
            procfs::stat(self.0.id()).is_none_or(|info| info.zombie)
        }

        fn named(&self, boot_us: u64) -> Option<RecordedProcess> {
            Some(RecordedProcess { fence: Fence(1), pid: self.0.id(), boot_us })
        }
    }

    impl Drop for Sleeper {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    fn left(mark: &Mark, process: Option<RecordedProcess>) -> Leftovers {
        let open = [(Fence(1), OpenTrial { process, ..OpenTrial::default() })].into();
        Leftovers { mark: Some(mark.clone()), open, has_records: true }
    }

    #[test]
    fn a_sweep_kills_by_mark_and_by_identity_and_nothing_else() {
        let mark = Mark::random().unwrap();
        let boot_us = dagmar_supervisor::clock::boot_us();
        let (marked, bare) = (Sleeper::new(&mark.0), Sleeper::new(""));
        let (stranger, later) = (Sleeper::new("another"), Sleeper::new(""));
        assert!(left(&mark, None).sweep() >= 1);
        assert!(marked.is_gone());
        // The same pid with another start time is not the recorded process.
        left(&mark, later.named(boot_us.saturating_sub(3_600_000_000))).sweep();
        left(&mark, bare.named(boot_us)).sweep();
        assert!(bare.is_gone());
        assert!(!stranger.is_gone() && !later.is_gone());
    }
}
