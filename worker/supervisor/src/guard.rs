//! The guard of an exclusive task: a process that kills the task if the supervisor dies.
//!
//! The guard is this program, started before its task. It reads a pipe whose other end only the
//! supervisor holds. When that closes, no supervisor is left to enforce the deadline, so the guard
//! kills the task at once, including processes that left their group, which it finds by the
//! environment variables that name their supervisor and their trial's fence.

use std::ffi::OsString;
use std::io::Read;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::process::ExitCode;
use std::time::Duration;

use rustix::io::Errno;
use rustix::pipe::PipeFlags;
use rustix::process::{Pid, Signal, WaitOptions};

use crate::environment::Environment;
use crate::limits::{GUARD_POLL_INTERVAL_US, GUARD_SEARCH_US, SHUTDOWN_TIMEOUT_US};
use crate::packed::PackedStrings;
use crate::{clock, procfs, sys};

/// The second argument of a supervisor that is a guard; mark and fence follow.
pub const ARGUMENT: &str = "guard";

/// The supervisor's handle of a guard. Closing the pipe makes the guard kill.
pub struct Guard {
    pid: Pid,
    pipe: OwnedFd,
}

impl Guard {
    pub fn start(
        attributes: &sys::Attributes,
        mark: &[u8],
        fence: u64,
        null: BorrowedFd<'_>,
    ) -> Result<Self, i32> {
        let pipe = rustix::pipe::pipe_with(PipeFlags::CLOEXEC);
        let (read, write) = pipe.map_err(Errno::raw_os_error)?;
        let mut argv = PackedStrings::new();
        let fence = fence.to_string();
        for word in [
            b"dagmar-guard",
            crate::ARGUMENT.as_bytes(),
            ARGUMENT.as_bytes(),
            mark,
            fence.as_bytes(),
        ] {
            argv.push(word);
        }

        let pid = sys::spawn(
            attributes,
            &sys::SpawnArgs {
                program: c"/proc/self/exe",
                argv: argv.view(),
                // Without the variables that mark a task, so that the guard does not find itself.
                environment: &Environment::default(),
                directory: c"/",
                files: &[read.as_fd(), null, null],
            },
        )?;
        Ok(Guard { pid, pipe: write })
    }

    /// Tells the guard the main process of its task, in the form that `parse_leader` reads. The
    /// write fails if the guard was killed, in which case the supervisor still enforces the
    /// deadline.
    pub fn watch(&self, leader: u32) {
        let ticks = procfs::stat(leader).map_or(0, |stat| stat.start_ticks);
        let mut message = Vec::from(leader.to_le_bytes());
        message.extend(ticks.to_le_bytes());
        let _ = rustix::io::write(&self.pipe, &message);
    }

    pub fn pid(&self) -> u32 {
        procfs::raw_pid(self.pid)
    }

    /// Ends the guard. It is killed before its pipe closes, so that it kills nothing.
    pub fn release(self) {
        let _ = rustix::process::kill_process(self.pid, Signal::KILL);
        let _ = rustix::process::waitpid(Some(self.pid), WaitOptions::empty());
    }
}

/// The trial under guard, identified by mark and fence.
struct GuardedTrial {
    mark: Vec<u8>,
    fence: u64,
    /// None before the main process has started.
    leader: Option<Leader>,
}

/// The main process of a trial. Its start time tells it from a later process with the same pid.
struct Leader {
    pid: u32,
    start_ticks: u64,
}

pub fn main(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let mark = arguments.next().map(OsString::into_vec);
    let fence = arguments
        .next()
        .and_then(|text| text.to_str()?.parse().ok());
    let (Some(mark), Some(fence)) = (mark, fence) else {
        return ExitCode::from(2);
    };

    let mut input = Vec::new();
    // Both the end of the stream and an error mean that the supervisor is gone.
    let _ = std::io::stdin().read_to_end(&mut input);
    let guarded = GuardedTrial {
        mark,
        fence,
        leader: parse_leader(&input),
    };
    let started_at = clock::boot_us();
    loop {
        let found_any = guarded.kill();
        let elapsed_us = clock::boot_us().saturating_sub(started_at);
        // One empty search proves nothing: a process shows its environment only after its exec.
        let are_all_gone = !found_any && elapsed_us >= GUARD_SEARCH_US;
        if are_all_gone || elapsed_us >= SHUTDOWN_TIMEOUT_US {
            return ExitCode::SUCCESS;
        }
        std::thread::sleep(Duration::from_micros(GUARD_POLL_INTERVAL_US));
    }
}

fn parse_leader(input: &[u8]) -> Option<Leader> {
    let (pid, rest) = input.split_first_chunk()?;
    let (ticks, _) = rest.split_first_chunk()?;
    Some(Leader {
        pid: u32::from_le_bytes(*pid),
        start_ticks: u64::from_le_bytes(*ticks),
    })
}

impl GuardedTrial {
    /// Kills all processes of the trial; false if there were none.
    fn kill(&self) -> bool {
        let mut found_any = false;
        if let Some(Leader { pid, start_ticks }) = self.leader
            && let Some(group) = procfs::to_pid(pid)
            && procfs::stat(pid)
                .is_some_and(|stat| stat.start_ticks == start_ticks && !stat.is_zombie())
        {
            found_any = true;
            let _ = rustix::process::kill_process_group(group, Signal::KILL);
        }

        for root in procfs::all_pids() {
            let marks = procfs::marks_of(root);
            if marks.fence != Some(self.fence) || marks.supervisor.as_ref() != Some(&self.mark) {
                continue;
            }
            found_any = true;
            for pid in procfs::tree(root) {
                procfs::kill(pid);
            }
        }
        found_any
    }
}
