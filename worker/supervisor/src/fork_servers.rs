//! Fork servers: Python interpreters that have already imported what their tasks need.
//!
//! A fork server is started like a task, and speaks the socket protocol described in
//! `sdk/python/src/dagmar/_forkserver/server.py`. The server forks a task, but this supervisor
//! releases and monitors it. Only the exit status comes from the server, or from the kernel if the
//! server is gone.

use std::collections::{BTreeSet, HashSet};
use std::ffi::{CStr, CString};
use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketFlags,
    SocketType, recv, send, sendmsg, socketpair,
};
use rustix::process::{Pid, PidfdFlags, Signal, WaitId, WaitIdOptions};

use crate::clock;
use crate::environment::{Environment, FENCE_NAME};
use crate::limits::{
    COLD_FOR_US, FORK_SERVER_TIMEOUT_US, FORK_SERVERS_MAX, IMPORTS_AWAITED_US, KINDS_MAX,
};
use crate::packed::Packed;
use crate::protocol::Exit;
use crate::spawn::Job;
use crate::task;

/// A placeholder for the fence in a server's initial environment. Each fork overwrites it.
const NO_FENCE: &[u8] = b"00000000000000000000";

/// Status bytes from a server: it no longer needs its initial directory; it is ready to fork.
const STARTED: u8 = 0;
const READY: u8 = b'\n';

/// How often a waiting task checks whether its server is ready.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The properties of a fork server. Tasks with equal keys share one.
#[derive(Clone, Debug)]
pub struct ForkKey {
    /// The server's environment is this with `changes` applied: `name=value` sets a variable and
    /// `name` removes one.
    pub environment: Arc<Environment>,
    pub changes: Packed,
    /// The interpreter, its program, the file with the names of modules to import, and more such
    /// names. The file is written by the first task of this kind.
    pub words: Packed,
}

impl ForkKey {
    /// The file with the names of the modules to import.
    fn names(&self) -> Option<&CStr> {
        self.words.view().iter().nth(2)
    }
}

impl PartialEq for ForkKey {
    fn eq(&self, other: &ForkKey) -> bool {
        Arc::ptr_eq(&self.environment, &other.environment)
            && (&self.changes, &self.words) == (&other.changes, &other.words)
    }
}

#[derive(Default)]
pub struct ForkServers {
    all: Mutex<Vec<(ForkKey, State)>>,
    forks: Forks,
}

/// The pids of all unreaped forks. If their server dies they are reparented to this supervisor,
/// which must distinguish them from the orphans of tasks.
type Forks = Arc<Mutex<BTreeSet<u32>>>;

enum State {
    /// Tasks wait for the server until this time, and then start cold.
    Importing(Arc<ForkServer>, u64),
    Ready(Arc<ForkServer>),
    /// Tasks of this kind cannot be forked. The last of them came at this time.
    Cold(u64),
}

/// A running fork server.
pub struct ForkServer {
    pid: u32,
    pidfd: OwnedFd,
    control: OwnedFd,
    /// The variables that the process was started with.
    variables: HashSet<CString>,
    /// Held from a request until its response.
    turn: Mutex<()>,
}

/// A task that was forked.
pub struct Fork {
    pub pid: Pid,
    server: Arc<ForkServer>,
    all: Forks,
}

impl ForkServers {
    /// The server for tasks of this kind, if it is ready. Calls `start` if there is none.
    ///
    /// The task waits while a server starts in its directory: shims such as pyenv's read that
    /// directory, and a project copy is removed with its task.
    pub fn find(
        &self,
        kind: &ForkKey,
        start: impl FnOnce() -> Result<ForkServer, i32>,
    ) -> Option<Arc<ForkServer>> {
        self.provide(kind, start);
        loop {
            let mut all = lock(&self.all);
            let (_, state) = all.iter_mut().find(|(known, _)| known == kind)?;
            let now = clock::boot_us();
            state.advance(now);
            match state {
                State::Ready(server) => return Some(server.clone()),
                State::Importing(_, until) if now < *until => drop(all),
                _ => return None,
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Starts a server for this kind, if there is none and the limit allows it.
    fn provide(&self, kind: &ForkKey, start: impl FnOnce() -> Result<ForkServer, i32>) {
        let (mut all, now) = (lock(&self.all), clock::boot_us());
        all.retain(|(known, state)| {
            let is_old = matches!(state, State::Cold(last) if now > last + COLD_FOR_US);
            if is_old {
                // Later pipelines can have other packages, which their first task records.
                let _ = known.names().map(rustix::fs::unlink);
            }
            !is_old
        });
        if all.iter().any(|(known, _)| known == kind) {
            return;
        }
        let running = all.iter().filter(|(_, state)| !matches!(state, State::Cold(_))).count();
        let has_names = kind.names().is_some_and(|file| rustix::fs::stat(file).is_ok());
        if running < FORK_SERVERS_MAX && has_names {
            if all.len() >= KINDS_MAX {
                all.retain(|(_, state)| !matches!(state, State::Cold(_)));
            }
            // If it cannot start, the task's cold start reports why.
            if let Ok(server) = start() {
                let until = now + FORK_SERVER_TIMEOUT_US;
                all.push((kind.clone(), State::Importing(server.into(), until)));
            }
        }
    }

    /// Forgets servers that have exited. Returns the reasons why some of them could not fork.
    pub fn forget_ended(&self) -> Vec<String> {
        let mut obstacles = Vec::new();
        lock(&self.all).retain_mut(|(_, state)| match state {
            State::Importing(server, _) if server.has_ended() => {
                let obstacle = server.obstacle();
                let is_cold = !obstacle.is_empty();
                if is_cold {
                    obstacles.push(obstacle);
                    *state = State::Cold(clock::boot_us());
                }
                is_cold
            }
            State::Ready(server) if server.has_ended() => {
                // Forks keep their handle to the server, but are reparented to this supervisor.
                server.end();
                false
            }
            _ => true,
        });
        obstacles
    }

    /// The pids of servers and forks, which must not be treated as orphans.
    pub fn pids(&self) -> Vec<u32> {
        let all = lock(&self.all);
        let fork_servers = all.iter().filter_map(|(_, state)| match state {
            State::Importing(server, _) | State::Ready(server) => Some(server.pid),
            State::Cold(_) => None,
        });
        fork_servers.chain(lock(&self.forks).iter().copied()).collect()
    }

    /// Stops all servers.
    pub fn end(&self) {
        for (_, state) in lock(&self.all).drain(..) {
            if let State::Ready(server) = state {
                server.end();
            }
        }
    }

    /// Starts a task as a fork. None if it has to start cold.
    pub fn fork(
        &self,
        job: &Job,
        directory: &CStr,
        files: &[BorrowedFd<'_>],
        server: Arc<ForkServer>,
    ) -> Option<Fork> {
        let forked = server.fork(job, directory, files).and_then(|(pid, channel)| {
            let fork = Fork { pid, server: server.clone(), all: self.forks.clone() };
            lock(&self.forks).insert(number(pid));
            if server.has_ended() {
                // The fork is never released, so it exits without running the task.
                return Err(Errno::CHILD);
            }
            send(&channel, &[1], SendFlags::NOSIGNAL).map(|_| fork)
        });
        if forked.is_err() {
            // The server exited because packages changed, or it is broken.
            server.end();
        }
        forked.ok()
    }
}

impl State {
    /// Reads the server's status, when a task needs it.
    fn advance(&mut self, now: u64) {
        match self {
            State::Importing(server, until) => {
                if server.consume_byte(STARTED) {
                    *until = now + IMPORTS_AWAITED_US;
                }
                if server.consume_byte(READY) {
                    *self = State::Ready(server.clone());
                }
            }
            State::Ready(_) => {}
            State::Cold(last) => *last = now,
        }
    }
}

impl ForkServer {
    /// Wraps a started server. `environment` is what it was started with, which wrappers around
    /// Python may change.
    pub fn new(pid: Pid, control: OwnedFd, environment: &Packed) -> Result<Self, Errno> {
        let pidfd = rustix::process::pidfd_open(pid, PidfdFlags::empty())?;
        let variables = environment.view().iter().map(CStr::to_owned).collect();
        let server =
            ForkServer { pid: number(pid), pidfd, control, variables, turn: Mutex::default() };
        limit_waits(&server.control)?;
        send_texts(&server.control, environment.view().bytes())?;
        Ok(server)
    }

    /// Readable when the process has ended.
    pub fn pidfd(&self) -> &OwnedFd {
        &self.pidfd
    }

    /// Consumes the next byte from the server if it equals `byte`.
    fn consume_byte(&self, byte: u8) -> bool {
        let mut next = [0; 1];
        let flags = RecvFlags::DONTWAIT | RecvFlags::PEEK;
        let is_it = matches!(recv(&self.control, &mut next, flags), Ok((1, _))) && next == [byte];
        // A reason stays in the socket until the process has ended.
        is_it && recv(&self.control, &mut next, RecvFlags::DONTWAIT).is_ok()
    }

    /// Why a server that has exited could not fork. Empty if it could.
    fn obstacle(&self) -> String {
        self.consume_byte(STARTED);
        let mut line = [0; 512];
        match recv(&self.control, &mut line, RecvFlags::DONTWAIT) {
            Ok((length @ 1.., _)) => String::from_utf8_lossy(&line[..length]).trim_end().to_owned(),
            _ => "the process that imported modules for them has died".to_owned(),
        }
    }

    /// Requests a fork, which waits to be released over the returned socket.
    fn fork(
        &self,
        job: &Job,
        directory: &CStr,
        files: &[BorrowedFd<'_>],
    ) -> Result<(Pid, OwnedFd), Errno> {
        let (channel, theirs) = pair()?;
        limit_waits(&channel)?;
        let [_, stdout, stderr, lock @ ..] = files else { return Err(Errno::INVAL) };
        let mut passed = vec![*stdout, *stderr, theirs.as_fd()];
        passed.extend(lock);
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(4))];
        let mut rights = SendAncillaryBuffer::new(&mut space);
        rights.push(SendAncillaryMessage::ScmRights(&passed));
        sendmsg(&self.control, &[IoSlice::new(&[0; 4])], &mut rights, SendFlags::NOSIGNAL)?;
        // So that the death of the other side is noticed here.
        drop(theirs);
        send_texts(&channel, &self.fork_request(job, directory))?;
        let pid = receive::<4>(&channel).map(i32::from_ne_bytes)?;
        let pid = Pid::from_raw(pid).filter(|_| pid > 1).ok_or(Errno::INVAL)?;
        Ok((pid, channel))
    }

    /// The request for a fork: the argument count, the directory, the arguments, and the variables
    /// that the server lacks. The server's variables are a subset of the job's.
    fn fork_request(&self, job: &Job, directory: &CStr) -> Vec<u8> {
        let count = job.words.view().iter().count().to_string();
        let mut texts = Vec::with_capacity(4 << 10);
        for text in [count.as_bytes(), directory.to_bytes()] {
            texts.extend_from_slice(text);
            texts.push(0);
        }
        texts.extend_from_slice(job.words.view().bytes());
        let entries = job.environment.entries().iter();
        for entry in entries.filter(|entry| !self.variables.contains(*entry)) {
            texts.extend_from_slice(entry.to_bytes_with_nul());
        }
        texts.extend_from_slice(job.additions.view().bytes());
        texts
    }

    fn has_ended(&self) -> bool {
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        poll(&mut [PollFd::new(&self.pidfd, PollFlags::IN)], Some(&now)) != Ok(0)
    }

    /// The exit status of a fork. The server reaps it after responding.
    fn exit_of(&self, pid: Pid) -> Result<Exit, Errno> {
        let _turn = lock(&self.turn);
        let pid = pid.as_raw_nonzero().get();
        send(&self.control, &pid.to_ne_bytes(), SendFlags::NOSIGNAL)?;
        let [exited, status] = receive::<2>(&self.control)?;
        Ok(if exited == 1 { Exit::Code(status) } else { Exit::Signal(status) })
    }

    /// Kills and reaps the process.
    fn end(&self) {
        let _ = rustix::process::pidfd_send_signal(&self.pidfd, Signal::KILL);
        let _ = rustix::process::waitid(WaitId::PidFd(self.pidfd.as_fd()), WaitIdOptions::EXITED);
    }
}

impl Drop for ForkServer {
    fn drop(&mut self) {
        self.end();
    }
}

impl Fork {
    /// Waits for the exit, and lets the server reap the process. An error means that the server is
    /// gone and the process now belongs to this supervisor.
    pub fn exit(&self) -> Result<Exit, Errno> {
        self.server.exit_of(self.pid).inspect_err(|_| self.server.end())
    }
}

impl Drop for Fork {
    fn drop(&mut self) {
        lock(&self.all).remove(&number(self.pid));
    }
}

/// Reaps the main process of a task, which has ended. Afterwards its pid may be reused.
pub fn reap(pidfd: &OwnedFd, fork: Option<&Fork>) -> Option<Exit> {
    fork.and_then(|fork| fork.exit().ok()).or_else(|| task::reap(pidfd))
}

fn number(pid: Pid) -> u32 {
    pid.as_raw_nonzero().get().unsigned_abs()
}

/// The environment that a server is started with.
pub fn environment_of(kind: &ForkKey) -> Packed {
    let mut entries = kind.environment.changed(kind.changes.view());
    entries.push_entry(FENCE_NAME, NO_FENCE);
    entries
}

pub fn pair() -> Result<(OwnedFd, OwnedFd), Errno> {
    socketpair(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)
}

/// A process that does not answer, such as one that was stopped by a signal, must not stop us.
fn limit_waits(socket: &OwnedFd) -> Result<(), Errno> {
    let limit = Some(Duration::from_micros(FORK_SERVER_TIMEOUT_US));
    set_socket_timeout(socket, Timeout::Recv, limit)?;
    set_socket_timeout(socket, Timeout::Send, limit)
}

fn send_texts(socket: &OwnedFd, texts: &[u8]) -> Result<(), Errno> {
    let length = u32::try_from(texts.len()).map_err(|_| Errno::TOOBIG)?;
    let mut message = Vec::with_capacity(4 + texts.len());
    message.extend(length.to_ne_bytes());
    message.extend_from_slice(texts);
    let mut rest = &message[..];
    while !rest.is_empty() {
        rest = &rest[send(socket, rest, SendFlags::NOSIGNAL)?..];
    }
    Ok(())
}

fn receive<const N: usize>(socket: &OwnedFd) -> Result<[u8; N], Errno> {
    let mut answer = [0; N];
    match recv(socket, &mut answer, RecvFlags::WAITALL)? {
        (length, _) if length == N => Ok(answer),
        _ => Err(Errno::PIPE),
    }
}

/// No update under these locks can be left half done by a panic.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
