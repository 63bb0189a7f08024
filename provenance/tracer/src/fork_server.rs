//! Traces the start of a Python fork server, whose imports are inputs of every step that it forks.
//!
//! `BINARY __trace-server COMMAND…` becomes the server, and its child is the tracer. A seccomp filter
//! could never be removed, and would tie all steps to this one tracer. So there is none, and the
//! server stops at every system call until it announces that it is ready. The tracer then leaves a
//! report for [`crate::fork`] in a file in memory, and exits. If the imports have done more than to
//! read files, it leaves the reason there instead, and fails.

use std::env::current_dir;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, PipeWriter, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use dagmar_storage::metered;
use dagmar_storage::trace::TracedPath;
use dagmar_types::collections::SortedMap;
use libc::c_int;
use rustix::fs::{MemfdFlags, Mode, OFlags, memfd_create};
use rustix::process::{PTracer, getpid, set_ptracer};

use crate::paths::record_hash_before;
use crate::recorder::{Recorder, ServerPhase};
use crate::report::{Access, Found, Report, Seen};
use crate::tracee::Tracee;
use crate::tracer::{
    CANNOT_EXECUTE, PTRACE_EVENT_STOP, RETURN_STOP, command_for, exit_unstarted,
    wait_for_any_thread,
};
use crate::{bytecode, seccomp_filter};

/// The first argument that makes a program the launcher of a traced fork server.
pub const ARGUMENT: &str = "__trace-server";

/// Tells the server the pid of its tracer, and the descriptors of this program and of the report.
const TRACER_VARIABLE: &str = "_DAGMAR_TRACER";

/// Runs the launcher. It must be the only thread of its process.
pub fn main(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    launch(arguments).unwrap_or_else(|error| {
        eprintln!("dagmar: cannot start the fork server: {error}");
        ExitCode::from(CANNOT_EXECUTE)
    })
}

/// Returns only in the tracer, or with an error.
fn launch(mut arguments: impl Iterator<Item = OsString>) -> io::Result<ExitCode> {
    let program = arguments.next().ok_or(io::ErrorKind::InvalidInput)?;
    // The server inherits these two. With the first, its forks can start their tracers even after
    // an upgrade has replaced the file.
    let own_program = rustix::fs::open("/proc/self/exe", OFlags::PATH, Mode::empty())?;
    let report = File::from(memfd_create("trace", MemfdFlags::empty())?);

    // Yama lets a process trace its parent only with this. The call fails if there is no Yama.
    let server = getpid();
    let _ = set_ptracer(PTracer::ProcessID(server));
    let (mut attached, notify) = io::pipe()?;
    // SAFETY: this process has one thread, so the child can do anything.
    let tracer = match unsafe { libc::fork() } {
        ..0 => return Err(io::Error::last_os_error()),
        0 => return run_tracer(Tracee(server.as_raw_nonzero().get()), notify, report),
        pid => pid,
    };

    // The tracer closes the pipe when it has attached, or has failed to.
    drop(notify);
    attached.read_to_end(&mut Vec::new())?;
    let _ = set_ptracer(PTracer::None);

    let mut command = command_for(&program, &Vec::from_iter(arguments));
    let numbers = format!(
        "{tracer},{},{}",
        own_program.as_raw_fd(),
        report.as_raw_fd()
    );
    command.env(TRACER_VARIABLE, numbers);
    let error = command.exec();
    exit_unstarted(&command, &error)
}

fn run_tracer(server: Tracee, notify: PipeWriter, mut file: File) -> io::Result<ExitCode> {
    let inputs = trace(server, notify)
        .map_err(|error| format!("the fork server cannot be traced: {error}"))
        .and_then(Startup::into_inputs);
    match inputs {
        Ok(report) => {
            file.write_all(&metered::seal(&report))?;
            Ok(ExitCode::SUCCESS)
        }
        Err(reason) => {
            file.write_all(reason.as_bytes())?;
            Ok(ExitCode::FAILURE)
        }
    }
}

/// What a server has done until it was ready.
struct Startup {
    report: Report,
    directory: PathBuf,
    /// The project in which it has started, if each step has its own copy of that.
    copy: Option<PathBuf>,
}

fn trace(server: Tracee, notify: PipeWriter) -> io::Result<Startup> {
    let directory = current_dir()?;
    let mut recorder = Recorder::new(PathBuf::new(), &|_| {});
    server.seize_without_filter()?;
    drop(notify);

    let copy = loop {
        let (thread, status) = wait_for_any_thread()?;
        if libc::WIFSTOPPED(status) {
            on_stop(thread, status, &mut recorder);
        } else if thread == server {
            return Err(io::Error::other("it has exited"));
        } else {
            recorder.on_exit(thread);
        }
        if let ServerPhase::Ready { copy } = recorder.server_phase() {
            break copy.clone();
        }
    };

    // The copy of a cancelled step gets another name, under which its files are not recognized.
    if current_dir()? != directory {
        return Err(io::Error::other("its directory was moved"));
    }
    Ok(Startup {
        report: recorder.report(),
        directory,
        copy,
    })
}

fn on_stop(thread: Tracee, status: c_int, recorder: &mut Recorder<'_>) {
    let mut delivered = None;
    match (status >> 16, libc::WSTOPSIG(status)) {
        (0, RETURN_STOP) => on_system_call(thread, recorder),
        (libc::PTRACE_EVENT_EXEC, _) => recorder.on_exec(thread),
        (PTRACE_EVENT_STOP, signal) if signal != libc::SIGTRAP => return thread.keep_stopped(),
        (0, signal) => {
            thread.hide_interruption();
            delivered = Some(signal);
        }
        _ => {}
    }
    thread.resume_until_system_call(delivered);
}

/// Passes on the calls at which a filter would have stopped the thread.
fn on_system_call(thread: Tracee, recorder: &mut Recorder<'_>) {
    match thread.system_call() {
        Ok(call) if call.has_returned() => {
            if recorder.awaits_return(thread) {
                recorder.on_return(thread);
            }
        }
        Ok(call) if call.number == libc::SYS_io_uring_setup as u64 => {
            recorder.note_gap("it uses io_uring".to_owned());
        }
        Ok(call) if !seccomp_filter::stops_at(&call) => {}
        // The recorder also notes the error.
        _ => recorder.on_call(thread),
    }
}

impl Startup {
    /// Returns a report with nothing but inputs, or why steps have to do these imports themselves.
    /// Paths in the copy of the project are relative, and its files have their hashes.
    fn into_inputs(self) -> Result<Report, String> {
        let mut report = self.report;
        if let Some(gap) = report.gap {
            return Err(format!("the fork server cannot be traced: {gap}"));
        }
        if !report.connections.is_empty() || !report.sockets.is_empty() {
            return Err("an import uses the network".to_owned());
        }
        let project = self.copy.as_ref().unwrap_or(&self.directory);
        bytecode::remove_derived(&mut report.accesses, project);

        let mut inputs = SortedMap::new();
        for (mut path, access) in report.accesses {
            let Some(mut access) = as_input(path.as_path(), access)? else {
                continue;
            };
            if let Some(copy) = &self.copy {
                if copy.starts_with(path.as_path()) && access.listing.is_none() {
                    // Other directories lead to the other copies.
                    continue;
                }
                if path.as_path().starts_with(copy) {
                    record_hash_before(path.as_path(), &mut access);
                    path = TracedPath::within(copy, path.as_path());
                }
            }
            inputs.insert(path, access);
        }
        Ok(Report {
            accesses: inputs,
            packages: report.packages,
            ..Report::default()
        })
    }
}

/// None for a temporary file. A lasting write is an error, since it would be the output of no step.
fn as_input(path: &Path, access: Access) -> Result<Option<Access>, String> {
    let (seen, found) = match (&access.before, &access.after) {
        (_, None) => return Ok(Some(access)),
        (Found::Absent, Some(Found::Absent)) => return Ok(None),
        // Many packages make sure that they have a directory for their settings.
        (Found::Absent | Found::Directory, Some(Found::Directory)) => {
            (Seen::Metadata, Found::Directory)
        }
        // It was only opened for writing.
        (before, Some(after)) if before == after => (Seen::Content, before.clone()),
        _ => return Err(format!("an import writes to {}", path.display())),
    };
    Ok(Some(Access {
        seen,
        listing: access.listing,
        ..Access::new(found)
    }))
}
