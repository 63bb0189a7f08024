//! The child process: it puts the limits of each job on itself, and runs the job.
//!
//! The coordinator starts its own executable with a special argument, and a socket as stdin. A job
//! that exceeds its rlimit on memory or CPU time kills this process rather than the daemon.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::process::ExitCode;

use dagmar_compiler::CONDITION_STACK_BYTES;
use dagmar_daemon::panics::isolated;
use dagmar_storage::BlobSource;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use rustix::process::{
    DumpableBehavior, Resource, Rlimit, Signal, getrlimit, set_dumpable_behavior,
    set_parent_process_death_signal, setrlimit,
};
use rustix::time::{ClockId, clock_gettime};

use crate::evaluator::jobs::{self, Context, Job, JobKind};
use crate::evaluator::protocol::{self, Header, Limits, Message};

/// The first argument of the child.
pub const ARGUMENT: &str = "__evaluator";

/// Runs the child if the first argument asks for it. Every program that has a coordinator calls this
/// at the start of `main`, after it has installed the panic hook.
pub fn dispatch() -> Option<ExitCode> {
    if std::env::args_os().nth(1)? != ARGUMENT {
        return None;
    }
    // Get a large stack without starting a thread. The allocator would reserve address space for a
    // thread in advance, which jobs could then fill without reaching the memory limit.
    let served = stacker::grow(CONDITION_STACK_BYTES, serve);
    Some(if served.is_ok() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Runs jobs until the daemon closes the socket.
fn serve() -> io::Result<()> {
    // If the host or the cgroup runs out of memory, the kernel should kill this process rather than
    // the daemon. Some sandboxes forbid the write, and the limits hold without it.
    let _ = fs::write("/proc/self/oom_score_adj", "1000");
    let idle_bytes = address_space_bytes()?;
    // The limits end this process with signals that would dump its core.
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;

    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut session = Session {
        input: BufReader::new(&socket),
        daemon: Daemon(&socket),
        context: Context::default(),
    };
    session.daemon.send(&Message::Ready)?;

    while !session.input.fill_buf()?.is_empty() {
        let Header { kind, limits } = protocol::read(&mut session.input)?;
        apply_limits(limits, idle_bytes)?;
        match kind {
            JobKind::CompilePipeline => session.run::<jobs::CompilePipeline>(limits),
            JobKind::CompileSection => session.run::<jobs::CompileSection>(limits),
            JobKind::CheckConditions => session.run::<jobs::CheckConditions>(limits),
            JobKind::FindUsedParameters => session.run::<jobs::FindUsedParameters>(limits),
            JobKind::EvaluateConditions => session.run::<jobs::EvaluateConditions>(limits),
            JobKind::FindFalseConditions => session.run::<jobs::FindFalseConditions>(limits),
            JobKind::ListItems => session.run::<jobs::ListItems>(limits),
            JobKind::HashItems => session.run::<jobs::HashItems>(limits),
            JobKind::LayOutDiagram => session.run::<jobs::LayOutDiagram>(limits),
        }?;
    }
    Ok(())
}

fn address_space_bytes() -> io::Result<u64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let size = status.lines().find_map(|line| line.strip_prefix("VmSize:"));
    let kib = size.and_then(|size| size.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kib.map(|kib| kib << 10)
        .ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Limits the next job. `idle_bytes` is the address space of this process before its first job.
/// The limit is on CPU time rather than elapsed time, so that a busy host cannot fail a job.
fn apply_limits(limits: Limits, idle_bytes: u64) -> io::Result<()> {
    if limits.dies_with_parent_thread {
        set_parent_process_death_signal(Some(Signal::KILL))?;
    }
    // The kernel counts whole seconds from the start of the process, so add the time of earlier
    // jobs, rounded up.
    let used_seconds = clock_gettime(ClockId::ProcessCPUTime).tv_sec as u64 + 1;
    set_soft_limit(Resource::Cpu, used_seconds + limits.cpu_seconds)?;
    set_soft_limit(Resource::As, idle_bytes + limits.memory_bytes)
}

fn set_soft_limit(resource: Resource, wanted: u64) -> io::Result<()> {
    // Leave the hard limit alone: once lowered, it could not be raised for the next job.
    let maximum = getrlimit(resource).maximum;
    let current = Some(maximum.map_or(wanted, |maximum| maximum.min(wanted)));
    Ok(setrlimit(resource, Rlimit { current, maximum })?)
}

struct Session<'a> {
    input: BufReader<&'a UnixStream>,
    daemon: Daemon<'a>,
    context: Context,
}

impl Session<'_> {
    fn run<J: Job>(&mut self, limits: Limits) -> io::Result<()> {
        let job: J = protocol::read(&mut self.input)?;
        let output = match isolated(|| job.run(&mut self.context, &self.daemon)) {
            Ok(output) => output,
            Err(error) => return self.daemon.send(&Message::Failed(error)),
        };
        if protocol::encoded_size(&output)? > limits.result_bytes {
            return self.daemon.send(&Message::ResultTooLarge);
        }
        self.daemon.send(&(Message::Succeeded, output))
    }
}

/// The child opens no files. It asks the daemon, which has only the blobs of the job's namespace.
struct Daemon<'a>(&'a UnixStream);

impl Daemon<'_> {
    fn send(&self, message: &impl bincode::Encode) -> io::Result<()> {
        let mut socket = BufWriter::new(self.0);
        protocol::write(&mut socket, message)?;
        socket.flush()
    }
}

impl BlobSource for Daemon<'_> {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        self.send(&Message::Open(blob)).map_err(connection_error)?;
        protocol::receive_file(self.0).map_err(connection_error)
    }

    fn prefetch(&self, blobs: &[Digest]) -> Result<(), Error> {
        self.send(&Message::Prefetch(blobs.to_vec()))
            .map_err(connection_error)
    }
}

fn connection_error(error: io::Error) -> Error {
    Error::new(
        Code::Busy,
        format!("the evaluator process cannot get a blob: {error}"),
    )
}
