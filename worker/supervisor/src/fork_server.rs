//! A fork server: a Python interpreter that has imported the packages of a task's module.
//!
//! A fork server is started like a task, and speaks the socket protocol described in
//! `sdk/python/src/dagmar/runtime/forkserver/server.py`. The server forks a task, but this supervisor
//! releases and monitors it. Only the exit status and the usage come from the server, or from the
//! kernel if the server is gone.
//!
//! Forking saves a task the startup and imports of Python. It is only an optimization: whenever it
//! is not possible, the task starts as an ordinary new process.

use std::collections::{BTreeSet, HashSet};
use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socketpair,
};
use rustix::process::{Pid, PidfdFlags, Signal, WaitId, WaitIdOptions};

use crate::cgroup::Cgroup;
use crate::descriptors::send_files;
use crate::environment::Environment;
use crate::limits::FORK_SERVER_TIMEOUT_US;
use crate::procfs::raw_pid;
use crate::protocol::{ProcessExit, Usage};
use crate::spawn::Job;
use crate::sync::lock;
use crate::{procfs, sys};

/// From a server: it has imported its modules, and can fork.
const READY: u8 = b'\n';
/// To a server, together with file descriptors: make a fork.
const FORK_REQUEST: [u8; 4] = [0; 4];
/// To a new fork: run the task.
const RELEASE: u8 = 1;

/// The pids of all unreaped forks. If their server dies they are reparented to this supervisor,
/// which must distinguish them from the orphans of tasks.
pub type Forks = Arc<Mutex<BTreeSet<u32>>>;

/// A running fork server.
pub struct ForkServer {
    pub(crate) pid: u32,
    pidfd: OwnedFd,
    control: OwnedFd,
    /// The variables that the process was started with.
    variables: HashSet<CString>,
    /// Held from a request until its response.
    request_lock: Mutex<()>,
    forks: Forks,
}

/// A task that was forked.
pub struct Fork {
    pub(crate) pid: Pid,
    server: Arc<ForkServer>,
}

impl ForkServer {
    /// Wraps a started server, and sends it the environment with which it was started. The server
    /// cannot look that up itself, since a wrapper around Python may have changed it.
    pub fn new(
        pid: Pid,
        control: OwnedFd,
        environment: &Environment,
        forks: Forks,
    ) -> Result<Self, Errno> {
        let pidfd = rustix::process::pidfd_open(pid, PidfdFlags::empty())?;
        let variables = environment.entries().iter().map(CStr::to_owned).collect();
        let server = ForkServer {
            pid: raw_pid(pid),
            pidfd,
            control,
            variables,
            request_lock: Mutex::default(),
            forks,
        };
        set_timeouts(&server.control)?;
        // No task needs the server, so it should be killed first when memory runs out.
        procfs::mark_best_effort(server.pid);
        send_strings(&server.control, environment.entries().bytes())?;
        Ok(server)
    }

    /// The first is readable when the server has finished its imports, and the second when it has
    /// exited.
    pub fn descriptors(&self) -> [&OwnedFd; 2] {
        [&self.control, &self.pidfd]
    }

    /// Takes the server's message that it is ready, if that has arrived.
    pub fn take_ready(&self) -> bool {
        let mut next = [0; 1];
        let flags = RecvFlags::DONTWAIT | RecvFlags::PEEK;
        let has_byte = matches!(recv(&self.control, &mut next, flags), Ok((1, _)));
        // Any other byte starts an error message, which is left for `failure_reason`.
        has_byte && next == [READY] && recv(&self.control, &mut next, RecvFlags::DONTWAIT).is_ok()
    }

    /// Why a server has exited without becoming ready.
    pub fn failure_reason(&self) -> String {
        let mut line = [0; 512];
        match recv(&self.control, &mut line, RecvFlags::DONTWAIT) {
            Ok((length @ 1.., _)) => {
                let text = String::from_utf8_lossy(&line[..length]);
                text.trim_end().to_owned()
            }
            _ => "the fork server died".to_owned(),
        }
    }

    /// Starts a task as a fork. None if it has to start cold.
    pub fn fork(
        self: &Arc<Self>,
        job: &Job,
        directory: &CStr,
        files: &[BorrowedFd<'_>],
        cgroup: Option<&Cgroup>,
    ) -> Option<Fork> {
        let forked = self
            .request_fork(job, directory, files)
            .and_then(|(pid, channel)| self.release(job, pid, &channel, cgroup));
        if forked.is_err() {
            // The server exited because packages changed, or it is broken.
            self.kill();
        }
        forked.ok()
    }

    /// Registers a new fork, which waits on `channel`, and lets it run its task.
    fn release(
        self: &Arc<Self>,
        job: &Job,
        pid: Pid,
        channel: &OwnedFd,
        cgroup: Option<&Cgroup>,
    ) -> Result<Fork, Errno> {
        let fork = Fork {
            pid,
            server: self.clone(),
        };
        lock(&self.forks).insert(raw_pid(pid));
        if self.has_exited() {
            // The fork is never released, so it exits without running the task.
            return Err(Errno::CHILD);
        }

        // The fork of a traced task forks again at once, and the mark has to be inherited.
        if job.limits.is_best_effort {
            procfs::mark_best_effort(raw_pid(pid));
        } else {
            procfs::unmark_best_effort(raw_pid(pid));
        }
        // A fork that cannot be moved is left to the watchdog.
        if let Some(cgroup) = cgroup {
            let _ = cgroup.add(pid);
        }
        send_all(channel, &[RELEASE])?;
        Ok(fork)
    }

    /// Requests a fork, which waits to be released over the returned socket.
    fn request_fork(
        &self,
        job: &Job,
        directory: &CStr,
        files: &[BorrowedFd<'_>],
    ) -> Result<(Pid, OwnedFd), Errno> {
        let (channel, child_end) = socket_pair()?;
        set_timeouts(&channel)?;
        // A further file is a lock, or the socket of a resident process.
        let [_stdin, stdout, stderr, further @ ..] = files else {
            return Err(Errno::INVAL);
        };

        let mut passed = vec![*stdout, *stderr, child_end.as_fd()];
        passed.extend(further);
        retry_on_intr(|| send_files(&self.control, &FORK_REQUEST, &passed, SendFlags::NOSIGNAL))?;

        // Close our copy, or the read below would not see end-of-file if the fork dies.
        drop(child_end);
        send_strings(&channel, &self.task_message(job, directory))?;
        let pid = receive::<4>(&channel).map(i32::from_ne_bytes)?;
        // The server runs user code, and this pid is later signalled as a process group. For 1 that
        // would be `kill(-1)`, which hits every process of the user.
        if pid <= 1 {
            return Err(Errno::INVAL);
        }
        let pid = Pid::from_raw(pid).ok_or(Errno::INVAL)?;
        Ok((pid, channel))
    }

    /// The task for a new fork: the argument count, the directory, the arguments, and the variables
    /// that the server lacks. The server's variables are a subset of the job's.
    fn task_message(&self, job: &Job, directory: &CStr) -> Vec<u8> {
        let count = job.argv.view().iter().count().to_string();
        let mut strings = Vec::with_capacity(4 << 10);
        for text in [count.as_bytes(), directory.to_bytes()] {
            strings.extend_from_slice(text);
            strings.push(0);
        }

        strings.extend_from_slice(job.argv.view().bytes());
        let environment = job.process_environment();
        let entries = environment.entries().iter();
        for entry in entries.filter(|entry| !self.variables.contains(*entry)) {
            strings.extend_from_slice(entry.to_bytes_with_nul());
        }
        strings
    }

    pub fn has_exited(&self) -> bool {
        let mut exit = [PollFd::new(&self.pidfd, PollFlags::IN)];
        poll(&mut exit, Some(&Timespec::default())) != Ok(0)
    }

    /// The exit status of a fork. The server reaps it after sending that, and then knows its usage.
    fn exit_status(&self, pid: Pid) -> Result<sys::Reaped, Errno> {
        let _request = lock(&self.request_lock);
        let pid = pid.as_raw_nonzero().get();
        send_all(&self.control, &pid.to_ne_bytes())?;
        let [has_exit_code, status] = receive::<2>(&self.control)?;
        let exit = if has_exit_code == 1 {
            ProcessExit::Code(status)
        } else {
            ProcessExit::Signal(status)
        };

        // If the usage came late it would be taken for the next response, so kill the server.
        let usage = receive::<16>(&self.control)
            .inspect_err(|_| self.kill())
            .ok()
            .and_then(|bytes| Usage::from_ne_bytes(&bytes))
            .unwrap_or_default();
        Ok(sys::Reaped { exit, usage })
    }

    /// Kills a server that has no forks yet, and the processes that its imports have started.
    pub fn abort_imports(&self) {
        for pid in procfs::tree(self.pid) {
            procfs::kill(pid);
        }
        self.kill();
    }

    /// Kills and reaps the process.
    pub fn kill(&self) {
        let _ = rustix::process::pidfd_send_signal(&self.pidfd, Signal::KILL);
        let _ = rustix::process::waitid(WaitId::PidFd(self.pidfd.as_fd()), WaitIdOptions::EXITED);
    }
}

impl Drop for ForkServer {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Fork {
    /// Waits for the exit, and lets the server reap the process. An error means that the server is
    /// gone and the process now belongs to this supervisor.
    pub fn wait(&self) -> Result<sys::Reaped, Errno> {
        self.server
            .exit_status(self.pid)
            .inspect_err(|_| self.server.kill())
    }
}

impl Drop for Fork {
    fn drop(&mut self) {
        lock(&self.server.forks).remove(&raw_pid(self.pid));
    }
}

/// Reaps the main process of a task, which has ended. Afterwards its pid may be reused.
pub fn reap(pidfd: &OwnedFd, fork: Option<&Fork>) -> Option<sys::Reaped> {
    fork.and_then(|fork| fork.wait().ok())
        .or_else(|| sys::reap(pidfd))
}

pub fn socket_pair() -> Result<(OwnedFd, OwnedFd), Errno> {
    socketpair(
        AddressFamily::UNIX,
        SocketType::STREAM,
        SocketFlags::CLOEXEC,
        None,
    )
}

/// Keeps an unresponsive peer, such as one stopped by a signal, from blocking the supervisor.
///
/// The kernel never restarts a call on a socket with a timeout, so callers have to. Even a process
/// without handlers is interrupted: by a stop, or by a SIGCHLD for a thread that is spawning.
fn set_timeouts(socket: &OwnedFd) -> Result<(), Errno> {
    let limit = Some(Duration::from_micros(FORK_SERVER_TIMEOUT_US));
    set_socket_timeout(socket, Timeout::Recv, limit)?;
    set_socket_timeout(socket, Timeout::Send, limit)
}

fn send_strings(socket: &OwnedFd, strings: &[u8]) -> Result<(), Errno> {
    let length = u32::try_from(strings.len()).map_err(|_| Errno::TOOBIG)?;
    let mut message = Vec::with_capacity(4 + strings.len());
    message.extend(length.to_ne_bytes());
    message.extend_from_slice(strings);
    send_all(socket, &message)
}

fn send_all(socket: &OwnedFd, mut bytes: &[u8]) -> Result<(), Errno> {
    while !bytes.is_empty() {
        let sent = retry_on_intr(|| send(socket, bytes, SendFlags::NOSIGNAL))?;
        bytes = &bytes[sent..];
    }
    Ok(())
}

fn receive<const N: usize>(socket: &OwnedFd) -> Result<[u8; N], Errno> {
    let mut response = [0; N];
    let mut filled = 0;
    while filled < N {
        match retry_on_intr(|| recv(socket, &mut response[filled..], RecvFlags::empty()))? {
            (0, _) => return Err(Errno::PIPE),
            (length, _) => filled += length,
        }
    }
    Ok(response)
}
