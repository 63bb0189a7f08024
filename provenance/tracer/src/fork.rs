//! The tracer of a step that was forked from a Python fork server.
//!
//! The server's child forks once more, and then executes
//! `BINARY __trace-fork STEP SERVER INPUTS PIPE PROJECT REPORT COMMAND…`. So the tracer is the parent
//! of the step and the leader of its process group, as for any other traced step.
//!
//! `STEP` and `SERVER` are pids. `INPUTS` is the descriptor of the report of [`crate::fork_server`],
//! with which the step's own report starts. The step waits on `PIPE` for the filter that it has to
//! install. If it cannot be used, as when one of those inputs has changed, `COMMAND` runs instead.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use dagmar_storage::trace::{EntryName, Listing, ListingFilter, list_directory};
use dagmar_storage::{NoBlobs, hash, metered, regular_file};
use dagmar_supervisor::environment::COLD_START_VARIABLE;
use rustix::process::{Pid, Signal, WaitOptions, getppid, kill_process, waitpid};

use crate::recorder::Recorder;
use crate::report::{Access, Found, Report};
use crate::seccomp_filter;
use crate::tracee::Tracee;
use crate::tracer::{self, CANNOT_EXECUTE, exit_like};

/// The first argument that makes a program the tracer of a fork.
pub const ARGUMENT: &str = "__trace-fork";

struct Fork {
    step: Pid,
    server: Pid,
    inputs: OwnedFd,
    pipe: File,
    project: PathBuf,
    report: PathBuf,
}

/// Runs the tracer. It must be the only thread of its process.
pub fn main(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let Some(mut fork) = Fork::parse(&mut arguments) else {
        eprintln!("`{ARGUMENT}` is for internal use");
        return ExitCode::from(2);
    };

    let mut recorder = Recorder::new(fork.report.clone(), &|_| {});
    let status = match fork.attach(&mut recorder) {
        Ok(()) => {
            let step = fork.tracee();
            drop(fork);
            tracer::finish(step, recorder, None)
        }
        Err(reason) => Err(fork.start_cold(&reason, arguments)),
    };
    status.map(exit_like).unwrap_or_else(|error| {
        eprintln!("dagmar: cannot trace the step: {error}");
        ExitCode::from(CANNOT_EXECUTE)
    })
}

impl Fork {
    fn parse(arguments: &mut impl Iterator<Item = OsString>) -> Option<Fork> {
        let mut number = || {
            let number: i32 = arguments.next()?.to_str()?.parse().ok()?;
            (number > 0).then_some(number)
        };
        let step = Pid::from_raw(number()?)?;
        let server = Pid::from_raw(number()?)?;
        // SAFETY: the caller has left these descriptors open for this program alone.
        let inputs = unsafe { OwnedFd::from_raw_fd(number()?) };
        // SAFETY: as above.
        let pipe = unsafe { File::from_raw_fd(number()?) };
        Some(Fork {
            step,
            server,
            inputs,
            pipe,
            project: arguments.next()?.into(),
            report: arguments.next()?.into(),
        })
    }

    fn tracee(&self) -> Tracee {
        Tracee(self.step.as_raw_nonzero().get())
    }

    /// Lets the step begin once the pipe is closed, or returns why it must not.
    fn attach(&mut self, recorder: &mut Recorder<'_>) -> Result<(), String> {
        let untraceable = |error: io::Error| format!("the fork cannot be traced: {error}");
        let inputs = self.read_inputs().map_err(untraceable)?;
        recorder.inherit_packages(inputs.packages);
        for (path, access) in inputs.accesses {
            let path: PathBuf = self.project.join(path.as_path()).components().collect();
            let Some(access) = if_unchanged(&path, access) else {
                self.stop_server();
                let path = path.display();
                return Err(format!("{path} has changed since the fork server read it"));
            };
            recorder.inherit(path, access);
        }

        // A package may start a thread in each fork, which would get neither tracer nor filter.
        let step = self.tracee();
        let threads = fs::read_dir(step.proc_path("task")).map_err(untraceable)?;
        if threads.count() > 1 {
            return Err("a thread is running after the fork".to_owned());
        }
        step.seize().map_err(untraceable)?;
        tracer::survive_group_signals();
        let filter = seccomp_filter::to_bytes();
        self.pipe.write_all(&filter).map_err(untraceable)
    }

    fn read_inputs(&self) -> io::Result<Report> {
        // The inherited descriptor shares its position with those of all other forks.
        let file = File::open(format!("/proc/self/fd/{}", self.inputs.as_raw_fd()))?;
        metered::read(file, &NoBlobs).map_err(|error| io::Error::other(error.to_string()))
    }

    /// Later steps then get a new server.
    fn stop_server(&self) {
        // Otherwise it is gone, and its pid may have been reused.
        if getppid() == Some(self.server) {
            let _ = kill_process(self.server, Signal::KILL);
        }
    }

    /// Becomes the tracer of a new interpreter. Returns only if that fails.
    fn start_cold(self, reason: &str, command: impl Iterator<Item = OsString>) -> io::Error {
        // Without a filter, the step exits before it has run any code.
        drop((self.inputs, self.pipe));
        let _ = waitpid(Some(self.step), WaitOptions::empty());

        #[allow(
            clippy::disallowed_methods,
            reason = "the tracer already runs as the step's user"
        )]
        let mut tracer = Command::new("/proc/self/exe");
        tracer.arg(crate::ARGUMENT).arg(self.report).args(command);
        tracer.env(COLD_START_VARIABLE, reason).exec()
    }
}

/// The access that the step would have made itself. None if it would have found something else.
fn if_unchanged(path: &Path, access: Access) -> Option<Access> {
    let found = Found::at(path);
    if found != access.before && !is_equal_copy(path, &found, &access) {
        return None;
    }
    if let Some((filter, names)) = &access.listing
        && !has_same_entries(path, *filter, names)
    {
        return None;
    }
    Some(Access {
        before: found,
        hash_before: None,
        ..access
    })
}

/// Whether a file equals the one that the server has read in another copy of the project.
fn is_equal_copy(path: &Path, found: &Found, access: &Access) -> bool {
    let is_executable = |found: &Found| match found {
        Found::File { is_executable, .. } => Some(*is_executable),
        _ => None,
    };
    access.hash_before.is_some()
        && is_executable(found) == is_executable(&access.before)
        && regular_file::open(path).and_then(hash).ok() == access.hash_before
}

fn has_same_entries(directory: &Path, filter: ListingFilter, names: &[EntryName]) -> bool {
    let Ok(present) = list_directory(directory) else {
        return false;
    };
    let listing = Listing {
        filter,
        ..Listing::default()
    };
    let before = names.iter().filter(|name| listing.records(name));
    before.eq(present.iter().filter(|name| listing.records(name)))
}
