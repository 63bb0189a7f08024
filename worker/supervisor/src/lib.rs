//! The supervisor: a small process that starts and owns the processes of tasks.
//!
//! The supervisor is this binary, re-executed before it has any threads. Its stdin is one end of a
//! socket pair, over which it speaks [`protocol`]. When the daemon's end closes, the supervisor
//! kills every process that it started, with all descendants, and exits. If the daemon requested
//! it, the supervisor instead keeps running and waits for another daemon on the listening socket
//! that is its stdout. It has no async runtime.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod cgroup;
mod cleanup;
pub mod clock;
mod control;
mod cpu_queue;
pub mod descriptors;
pub mod environment;
mod event_loop;
mod file_limit;
mod fork_server;
mod fork_servers;
mod guard;
mod item;
pub mod launcher;
mod limit_enforcement;
pub mod limits;
mod live_usage;
pub mod locks;
pub mod masks;
mod outgoing;
mod output;
pub mod pacing;
pub mod packed;
pub mod procfs;
pub mod protocol;
mod requests;
mod resident_processes;
mod shared_processes;
mod shutdown;
mod spawn;
mod spawners;
pub mod stacks;
mod started_fences;
pub mod sync;
mod sys;
mod task;
mod task_processes;
mod task_table;
pub mod time_limit;
pub mod variables;
mod waiting;

use std::io;
use std::os::fd::{OwnedFd, RawFd};
use std::process::ExitCode;

use rustix::fs::{FileType, Mode, OFlags};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};

/// The first argument that makes a program its own supervisor.
pub const ARGUMENT: &str = "__supervisor";

const FIRST_NON_STDIO_FD: RawFd = 3;

/// Runs the supervisor; must be called before anything else in `main`, if the first argument is
/// [`ARGUMENT`].
pub fn main() -> ExitCode {
    sys::close_inherited();
    sys::ignore_signals();
    let mut arguments = std::env::args_os().skip(2);
    if arguments
        .next()
        .is_some_and(|argument| argument == guard::ARGUMENT)
    {
        return guard::main(arguments);
    }

    // Steps of the same user could read the secrets of others in our memory. Where that cannot be
    // forbidden, everything else works all the same.
    let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);
    let listener = take_listener();
    let unread_file = take_unread_file();
    let supervisor = take_control()
        .and_then(|control| event_loop::Supervisor::new(control, listener, unread_file));
    match supervisor {
        Ok(supervisor) => {
            supervisor.run();
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!(
                "supervisor: cannot start: {error}; `{ARGUMENT}` is for internal use and needs a \
                 socket as stdin"
            );
            ExitCode::from(2)
        }
    }
}

/// Takes stdout if it is a listening socket, over which later daemons connect, and replaces it by
/// /dev/null.
fn take_listener() -> Option<OwnedFd> {
    let stdout = rustix::stdio::stdout();
    if !rustix::net::sockopt::socket_acceptconn(stdout).is_ok_and(|listens| listens) {
        return None;
    }
    let listener = rustix::io::fcntl_dupfd_cloexec(stdout, FIRST_NON_STDIO_FD).ok()?;
    let null = rustix::fs::open("/dev/null", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()).ok()?;
    rustix::stdio::dup2_stdout(&null).ok()?;
    Some(listener)
}

/// Takes stderr if it is a plain file, which is for events that the daemon did not read, and
/// replaces it by /dev/null.
fn take_unread_file() -> Option<OwnedFd> {
    let stderr = rustix::stdio::stderr();
    let mode = rustix::fs::fstat(stderr).ok()?.st_mode;
    if FileType::from_raw_mode(mode) != FileType::RegularFile {
        return None;
    }
    let unread = rustix::io::fcntl_dupfd_cloexec(stderr, FIRST_NON_STDIO_FD).ok()?;
    let null = rustix::fs::open("/dev/null", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()).ok()?;
    rustix::stdio::dup2_stderr(&null).ok()?;
    Some(unread)
}

/// Takes stdin as the control socket, replaces it by /dev/null, and makes this process a session
/// leader and subreaper.
fn take_control() -> io::Result<OwnedFd> {
    let stdin = rustix::stdio::stdin();
    rustix::net::sockopt::socket_type(stdin)?;
    let control = rustix::io::fcntl_dupfd_cloexec(stdin, FIRST_NON_STDIO_FD)?;
    let null = rustix::fs::open("/dev/null", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
    rustix::stdio::dup2_stdin(&null)?;
    // A new session, so that a Ctrl-C in the daemon's terminal reaches only the daemon. The call
    // fails only for a process that leads a group of its own already.
    let _ = rustix::process::setsid();
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    Ok(control)
}
