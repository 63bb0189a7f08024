//! The daemon's handle to an evaluator process: a child that runs untrusted jobs under resource
//! limits.
//!
//! The daemon sends a job, serves the child's requests for blobs, and reads the result. A child
//! that runs out of memory or CPU time cannot report that, so its exit signal tells which limit it
//! was.

use std::fmt::Display;
use std::io::{self, BufReader, BufWriter, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use dagmar_storage::BlobSource;
use dagmar_types::error::{Code, Error};
use rustix::process::Signal;

use crate::evaluator::child::ARGUMENT;
use crate::evaluator::jobs::Job;
use crate::evaluator::protocol::{self, Header, Limits, Message};

/// The running program, even if its file was replaced meanwhile.
const THIS_PROGRAM: &str = "/proc/self/exe";
const PROCESS_NAME: &str = "dagmar-evaluator";
/// A child that computes reaches its limit on CPU time long before this. One that was stopped, or
/// gets no CPU, must not keep its turn for ever.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(600);

static PROGRAM: OnceLock<PathBuf> = OnceLock::new();

/// Names the program of the children, for a process whose own `main` does not call
/// [`dispatch`](crate::evaluator::dispatch). Only the first call counts.
pub fn use_program(program: &Path) {
    PROGRAM.get_or_init(|| program.to_owned());
}

#[derive(Clone, Copy, Debug)]
pub enum Limit {
    Memory,
    CpuTime,
    Result,
}

pub enum Failure {
    Exceeded(Limit),
    Error(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Failure::Error(error)
    }
}

/// Dropping it kills the child.
pub struct Process {
    child: Child,
    socket: BufReader<UnixStream>,
    /// False while a job is unfinished, and after one that may have left the child inconsistent.
    is_between_jobs: bool,
}

impl Process {
    pub fn start() -> Result<Process, Error> {
        let mut process = Process::spawn().map_err(|error| unavailable("cannot start", &error))?;
        // Wait for the child, so that a failed start is not mistaken for a job exceeding a limit.
        match protocol::read(&mut process.socket) {
            Ok(Message::Ready) => Ok(process),
            _ => Err(unavailable("cannot start", &"it has exited")),
        }
    }

    fn spawn() -> io::Result<Process> {
        let (socket, child_socket) = UnixStream::pair()?;
        socket.set_read_timeout(Some(SILENCE_TIMEOUT))?;
        socket.set_write_timeout(Some(SILENCE_TIMEOUT))?;
        let program = PROGRAM
            .get()
            .map_or(Path::new(THIS_PROGRAM), PathBuf::as_path);
        let child = Command::new(program)
            .arg0(PROCESS_NAME)
            .arg(ARGUMENT)
            // Printing a backtrace needs the memory that has just run out.
            .env_remove("RUST_BACKTRACE")
            // Ctrl-C is for the daemon, which may still have conditions of finalizers to evaluate.
            .process_group(0)
            .stdin(OwnedFd::from(child_socket))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        Ok(Process {
            child,
            socket: BufReader::new(socket),
            is_between_jobs: true,
        })
    }

    /// Whether the child can take a job.
    pub fn is_ready(&mut self) -> bool {
        self.is_between_jobs && matches!(self.child.try_wait(), Ok(None))
    }

    pub fn run<J: Job>(
        &mut self,
        job: &J,
        limits: Limits,
        blobs: &dyn BlobSource,
    ) -> Result<J::Output, Failure> {
        // An early return leaves the child in the middle of a job, so it must not be reused.
        self.is_between_jobs = false;
        self.send(job, limits)
            .map_err(|error| self.kill_and_diagnose(&error))?;
        loop {
            let message = protocol::read(&mut self.socket);
            match message.map_err(|error| self.kill_and_diagnose(&error))? {
                Message::Ready => {}
                Message::Open(blob) => {
                    let sent = protocol::send_file(self.socket.get_ref(), &blobs.open_blob(blob)?);
                    sent.map_err(|error| self.kill_and_diagnose(&error))?;
                }
                Message::Prefetch(digests) => blobs.prefetch(&digests)?,
                Message::Succeeded => {
                    let output = protocol::read(&mut self.socket);
                    self.is_between_jobs = output.is_ok();
                    return output.map_err(|error| self.kill_and_diagnose(&error));
                }
                Message::ResultTooLarge => {
                    self.is_between_jobs = true;
                    return Err(Failure::Exceeded(Limit::Result));
                }
                Message::Failed(error) => {
                    // An internal error may be a caught panic, after which the child is not
                    // trusted.
                    self.is_between_jobs = error.code != Code::Internal;
                    return Err(error.into());
                }
            }
        }
    }

    fn send<J: Job>(&self, job: &J, limits: Limits) -> io::Result<()> {
        let mut socket = BufWriter::new(self.socket.get_ref());
        protocol::write(
            &mut socket,
            &Header {
                kind: J::KIND,
                limits,
            },
        )?;
        protocol::write(&mut socket, job)?;
        socket.flush()
    }

    /// Ends the child after its connection broke, and finds the cause from its exit status. If the
    /// child was already dying, the status has the original signal rather than that of this kill.
    fn kill_and_diagnose(&mut self, error: &io::Error) -> Failure {
        let status = match self.child.kill().and_then(|()| self.child.wait()) {
            Ok(status) => status,
            Err(_) => return unavailable("has lost", error).into(),
        };
        match status.signal().and_then(Signal::from_named_raw) {
            Some(Signal::XCPU) => Failure::Exceeded(Limit::CpuTime),
            // A failed allocation aborts, and the stack ends in a guard page.
            Some(Signal::ABORT | Signal::SEGV) => Failure::Exceeded(Limit::Memory),
            // For example, the host has run out of memory.
            _ => unavailable("has lost", &status).into(),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // This fails only if the child is gone already.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

fn unavailable(verb: &str, cause: &dyn Display) -> Error {
    Error::new(
        Code::Busy,
        format!("the coordinator {verb} its evaluator process: {cause}"),
    )
    .with_help("try again, and check the limits on the coordinator's memory and processes")
}
