//! The placeholder process that the supervisor starts for `dagmar run --cache -- COMMAND`.
//!
//! The real command needs the user's terminal, so it is run by the calling `dagmar` process.
//!
//! In `BINARY __stand-in MODE REPORT COMMAND…`, `MODE` is normally the socket of the caller. The
//! stand-in sends it the pipes of the log and a [`Launch`], and waits for the command's exit
//! status. In `retry` and `reproduce` there is no caller, and the stand-in becomes the tracer
//! itself.

use std::ffi::{OsStr, OsString};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode, ExitStatus};

use dagmar_supervisor::descriptors::{receive_two_files, send_files};
use dagmar_types::graph::{AttachedStreams, CommandInput};
use rustix::net::SendFlags;
use rustix::stdio;
use serde::{Deserialize, Serialize};

use super::CALLER_SOCKET;
use crate::task::thread_counts;

pub const ARGUMENT: &str = "__stand-in";

/// The modes without a caller.
const SEPARATE_OUTPUT: &str = "separate";
const MERGED_OUTPUT: &str = "merged";
const INPUT_LOST: &str = "input-lost";

/// The exit code of a shell for a command that it cannot start.
const CANNOT_EXECUTE: u8 = 126;

/// What the worker has prepared for the command.
#[derive(Serialize, Deserialize)]
pub(super) struct Launch {
    /// The path for the tracer's report, followed by the command.
    arguments: Vec<OsString>,
    variables: Vec<(OsString, OsString)>,
}

/// What the caller receives from the stand-in.
pub(super) struct Handover {
    pub(crate) launch: Launch,
    pub(crate) stdout_log: OwnedFd,
    pub(crate) stderr_log: OwnedFd,
}

/// The `MODE` for a stand-in that this process starts.
pub fn mode_argument(streams: AttachedStreams) -> &'static str {
    match CALLER_SOCKET.get() {
        Some(socket) => socket,
        None if streams.input == CommandInput::Redirected => INPUT_LOST,
        None if streams.is_merged => MERGED_OUTPUT,
        None => SEPARATE_OUTPUT,
    }
}

pub fn main(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let mode = arguments.next().unwrap_or_default();
    let launch = Launch {
        arguments: arguments.collect(),
        // The command is the only step, so its libraries may use all CPUs, as without Dagmar.
        variables: thread_counts::own_environment().collect(),
    };
    let mut tracer = launch.tracer(dagmar_tracer::ARGUMENT);
    let error = match mode.to_str() {
        Some(SEPARATE_OUTPUT) => tracer.exec(),
        Some(MERGED_OUTPUT) => tracer.stderr(io::stdout()).exec(),
        Some(INPUT_LOST) => {
            io::Error::other("its input was not recorded; start it again with `dagmar run --cache`")
        }
        _ => match launch.hand_over(&mode) {
            Ok(status) => return dagmar_tracer::exit_like(status),
            Err(error) => error,
        },
    };
    eprintln!("dagmar: cannot run the command: {error}");
    ExitCode::from(CANNOT_EXECUTE)
}

impl Launch {
    /// The process that runs the command. `mode` is the first argument, which selects the tracer.
    pub(super) fn tracer(&self, mode: &str) -> Command {
        #[allow(
            clippy::disallowed_methods,
            reason = "the stand-in and the caller already run as the step's user"
        )]
        let mut tracer = Command::new("/proc/self/exe");
        tracer.arg(mode).args(&self.arguments);
        tracer.env_clear().envs(self.variables.iter().cloned());
        tracer
    }

    fn hand_over(&self, socket: &OsStr) -> io::Result<ExitStatus> {
        let address = SocketAddr::from_abstract_name(socket.as_bytes())?;
        let mut caller = UnixStream::connect_addr(&address)?;
        if !is_same_user(&caller) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }

        let logs = [stdio::stdout(), stdio::stderr()];
        send_files(&caller, &[0], &logs, SendFlags::empty())?;
        writeln!(caller, "{}", serde_json::to_string(self)?)?;

        let mut status = [0; 4];
        caller.read_exact(&mut status)?;
        Ok(ExitStatus::from_raw(i32::from_ne_bytes(status)))
    }
}

impl Handover {
    pub fn receive(stand_in: &UnixStream) -> io::Result<Handover> {
        let logs = receive_two_files(stand_in, &mut [0])?;
        let [stdout_log, stderr_log] = logs.ok_or(io::ErrorKind::UnexpectedEof)?;

        let mut line = String::new();
        BufReader::new(stand_in).read_line(&mut line)?;
        Ok(Handover {
            launch: serde_json::from_str(&line)?,
            stdout_log,
            stderr_log,
        })
    }
}

/// Makes the stand-in exit with the status of the command.
pub(super) fn release(mut stand_in: &UnixStream, status: ExitStatus) {
    // It is gone already if the run was cancelled.
    let _ = stand_in.write_all(&status.into_raw().to_ne_bytes());
}

/// Both sides check this, because any user of the host can use an abstract socket.
pub(super) fn is_same_user(peer: &UnixStream) -> bool {
    rustix::net::sockopt::socket_peercred(peer)
        .is_ok_and(|credentials| credentials.uid == rustix::process::geteuid())
}
