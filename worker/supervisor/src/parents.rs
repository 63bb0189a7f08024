//! Parents of forked tasks: interpreters that have already imported what such tasks need.
//!
//! A parent is a process like a task, and speaks the socket protocol that is described in
//! `sdk/python/src/dagmar/_forkserver/server.py`. The parent forks a task, but this supervisor
//! starts and monitors it. Only the exit status comes from the parent, or from the kernel if the
//! parent is gone.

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

use crate::bounds::{
    COLD_FOR_US, IMPORTS_AWAITED_US, KINDS_MAX, PARENT_ANSWERS_WITHIN_US, PARENTS_MAX,
};
use crate::clock;
use crate::environment::{Environment, FENCE_NAME};
use crate::packed::Packed;
use crate::protocol::Exit;
use crate::spawn::Job;
use crate::task;

/// The fence in the first environment of a parent. Each fork replaces it by its own.
const NO_FENCE: &[u8] = b"00000000000000000000";

/// Bytes of a parent: it needs its first directory no more; it can fork.
const BEGUN: u8 = 0;
const READY: u8 = b'\n';

/// The pause of a task that waits for a parent.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(2);

/// Properties of a parent: tasks with equal ones share it.
#[derive(Clone, Debug)]
pub struct Kind {
    /// The variables that the parent sees are these with `changes`, of which `name=value` sets one
    /// and `name` removes one.
    pub environment: Arc<Environment>,
    pub changes: Packed,
    /// The interpreter, its program, the file with the names of modules to import, and more such
    /// names. The file is written by the first task of this kind.
    pub words: Packed,
}

impl Kind {
    /// The file with the names of the modules to import.
    fn names(&self) -> Option<&CStr> {
        self.words.view().iter().nth(2)
    }
}

impl PartialEq for Kind {
    fn eq(&self, other: &Kind) -> bool {
        Arc::ptr_eq(&self.environment, &other.environment)
            && (&self.changes, &self.words) == (&other.changes, &other.words)
    }
}

/// All parents.
#[derive(Default)]
pub struct Parents {
    all: Mutex<Vec<(Kind, State)>>,
    forks: Forks,
}

/// The pids of all forks that are not reaped. If their parent dies they become orphans of this
/// supervisor, which must tell them from those that tasks leave behind.
type Forks = Arc<Mutex<BTreeSet<u32>>>;

enum State {
    /// Tasks wait for the parent up to this time, and then start by themselves.
    Importing(Arc<Parent>, u64),
    Ready(Arc<Parent>),
    /// Tasks of this kind cannot be forked. The last of them came at this time.
    Cold(u64),
}

/// A running parent.
pub struct Parent {
    pid: u32,
    pidfd: OwnedFd,
    control: OwnedFd,
    /// The variables that the process was started with.
    variables: HashSet<CString>,
    /// Held from a question to its answer.
    turn: Mutex<()>,
}

/// A task that was forked.
pub struct Fork {
    pub pid: Pid,
    parent: Arc<Parent>,
    all: Forks,
}

impl Parents {
    /// The parent for tasks of this kind, if it is ready. Calls `start` if there is none.
    ///
    /// The task waits while a parent starts in its directory: shims such as that of pyenv read the
    /// directory, and the copy of a project ends with its task.
    pub fn find(
        &self,
        kind: &Kind,
        start: impl FnOnce() -> Result<Parent, i32>,
    ) -> Option<Arc<Parent>> {
        self.provide(kind, start);
        loop {
            let mut all = lock(&self.all);
            let (_, state) = all.iter_mut().find(|(known, _)| known == kind)?;
            let now = clock::boot_us();
            state.advance(now);
            match state {
                State::Ready(parent) => return Some(parent.clone()),
                State::Importing(_, until) if now < *until => drop(all),
                _ => return None,
            }
            std::thread::sleep(LOOK_AGAIN_AFTER);
        }
    }

    /// Starts a parent for this kind, if there is none and there can be one.
    fn provide(&self, kind: &Kind, start: impl FnOnce() -> Result<Parent, i32>) {
        let (mut all, now) = (lock(&self.all), clock::boot_us());
        all.retain(|(known, state)| {
            let is_old = matches!(state, State::Cold(last) if now > last + COLD_FOR_US);
            if is_old {
                // Later pipelines can have other packages, which their first task notes.
                let _ = known.names().map(rustix::fs::unlink);
            }
            !is_old
        });
        if all.iter().any(|(known, _)| known == kind) {
            return;
        }
        let running = all.iter().filter(|(_, state)| !matches!(state, State::Cold(_))).count();
        let has_names = kind.names().is_some_and(|file| rustix::fs::stat(file).is_ok());
        if running < PARENTS_MAX && has_names {
            if all.len() >= KINDS_MAX {
                all.retain(|(_, state)| !matches!(state, State::Cold(_)));
            }
            // Why it cannot start, the task itself will tell.
            if let Ok(parent) = start() {
                let until = now + PARENT_ANSWERS_WITHIN_US;
                all.push((kind.clone(), State::Importing(parent.into(), until)));
            }
        }
    }

    /// Forgets parents that have ended. Returns the reasons why some of them could not fork.
    pub fn forget_ended(&self) -> Vec<String> {
        let mut obstacles = Vec::new();
        lock(&self.all).retain_mut(|(_, state)| match state {
            State::Importing(parent, _) if parent.has_ended() => {
                let obstacle = parent.obstacle();
                let is_cold = !obstacle.is_empty();
                if is_cold {
                    obstacles.push(obstacle);
                    *state = State::Cold(clock::boot_us());
                }
                is_cold
            }
            State::Ready(parent) if parent.has_ended() => {
                // Forks keep the value of their parent, but they fall to this supervisor.
                parent.end();
                false
            }
            _ => true,
        });
        obstacles
    }

    /// Parents and forks, which are no orphans.
    pub fn pids(&self) -> Vec<u32> {
        let all = lock(&self.all);
        let parents = all.iter().filter_map(|(_, state)| match state {
            State::Importing(parent, _) | State::Ready(parent) => Some(parent.pid),
            State::Cold(_) => None,
        });
        parents.chain(lock(&self.forks).iter().copied()).collect()
    }

    /// Ends all parents.
    pub fn end(&self) {
        for (_, state) in lock(&self.all).drain(..) {
            if let State::Ready(parent) = state {
                parent.end();
            }
        }
    }

    /// Starts a task as a fork. None if it has to start by itself.
    pub fn fork(
        &self,
        job: &Job,
        directory: &CStr,
        files: &[BorrowedFd<'_>],
        parent: Arc<Parent>,
    ) -> Option<Fork> {
        let forked = parent.fork(job, directory, files).and_then(|(pid, orders)| {
            let fork = Fork { pid, parent: parent.clone(), all: self.forks.clone() };
            lock(&self.forks).insert(number(pid));
            if parent.has_ended() {
                // The fork, which gets no answer, ends without having begun.
                return Err(Errno::CHILD);
            }
            send(&orders, &[1], SendFlags::NOSIGNAL).map(|_| fork)
        });
        if forked.is_err() {
            // The parent has ended because packages have changed, or it does not work.
            parent.end();
        }
        forked.ok()
    }
}

impl State {
    /// Takes the news of a parent, when a task asks for one.
    fn advance(&mut self, now: u64) {
        match self {
            State::Importing(parent, until) => {
                if parent.has_said(BEGUN) {
                    *until = now + IMPORTS_AWAITED_US;
                }
                if parent.has_said(READY) {
                    *self = State::Ready(parent.clone());
                }
            }
            State::Ready(_) => {}
            State::Cold(last) => *last = now,
        }
    }
}

impl Parent {
    /// Takes the process of a parent. `environment` is what it was started with: programs around
    /// Python may change that.
    pub fn new(pid: Pid, control: OwnedFd, environment: &Packed) -> Result<Self, Errno> {
        let pidfd = rustix::process::pidfd_open(pid, PidfdFlags::empty())?;
        let variables = environment.view().iter().map(CStr::to_owned).collect();
        let parent = Parent { pid: number(pid), pidfd, control, variables, turn: Mutex::default() };
        limit_waits(&parent.control)?;
        send_texts(&parent.control, environment.view().bytes())?;
        Ok(parent)
    }

    /// Readable when the process has ended.
    pub fn pidfd(&self) -> &OwnedFd {
        &self.pidfd
    }

    /// Takes the next byte from the parent, if that byte equals `byte`.
    fn has_said(&self, byte: u8) -> bool {
        let mut next = [0; 1];
        let flags = RecvFlags::DONTWAIT | RecvFlags::PEEK;
        let is_it = matches!(recv(&self.control, &mut next, flags), Ok((1, _))) && next == [byte];
        // A reason stays in the socket until the process has ended.
        is_it && recv(&self.control, &mut next, RecvFlags::DONTWAIT).is_ok()
    }

    /// The reason why a parent that has ended could not fork. Empty if it could.
    fn obstacle(&self) -> String {
        self.has_said(BEGUN);
        let mut line = [0; 512];
        match recv(&self.control, &mut line, RecvFlags::DONTWAIT) {
            Ok((length @ 1.., _)) => String::from_utf8_lossy(&line[..length]).trim_end().to_owned(),
            _ => "the process that imported modules for them has died".to_owned(),
        }
    }

    /// Asks for a fork, which begins once it gets an answer over the socket.
    fn fork(
        &self,
        job: &Job,
        directory: &CStr,
        files: &[BorrowedFd<'_>],
    ) -> Result<(Pid, OwnedFd), Errno> {
        let (orders, theirs) = pair()?;
        limit_waits(&orders)?;
        let [_, stdout, stderr, lock @ ..] = files else { return Err(Errno::INVAL) };
        let mut passed = vec![*stdout, *stderr, theirs.as_fd()];
        passed.extend(lock);
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(4))];
        let mut rights = SendAncillaryBuffer::new(&mut space);
        rights.push(SendAncillaryMessage::ScmRights(&passed));
        sendmsg(&self.control, &[IoSlice::new(&[0; 4])], &mut rights, SendFlags::NOSIGNAL)?;
        // So that the death of the other side is noticed here.
        drop(theirs);
        send_texts(&orders, &self.orders_for(job, directory))?;
        let pid = receive::<4>(&orders).map(i32::from_ne_bytes)?;
        let pid = Pid::from_raw(pid).filter(|_| pid > 1).ok_or(Errno::INVAL)?;
        Ok((pid, orders))
    }

    /// The texts for a fork: the number of words, the directory, the words, and the variables that
    /// this process does not have. It has no others than the job, but fewer.
    fn orders_for(&self, job: &Job, directory: &CStr) -> Vec<u8> {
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

    /// The exit of a fork that has ended. The parent reaps it after its answer.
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

impl Drop for Parent {
    fn drop(&mut self) {
        self.end();
    }
}

impl Fork {
    /// Waits for the exit, and lets the parent reap the process. An error means that the parent is
    /// gone, and that the process belongs to this supervisor.
    pub fn exit(&self) -> Result<Exit, Errno> {
        self.parent.exit_of(self.pid).inspect_err(|_| self.parent.end())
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

/// The variables that a parent is started with.
pub fn environment_of(kind: &Kind) -> Packed {
    let mut entries = kind.environment.changed(kind.changes.view());
    entries.push_entry(FENCE_NAME, NO_FENCE);
    entries
}

pub fn pair() -> Result<(OwnedFd, OwnedFd), Errno> {
    socketpair(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)
}

/// A process that does not answer, such as one that was stopped by a signal, must not stop us.
fn limit_waits(socket: &OwnedFd) -> Result<(), Errno> {
    let limit = Some(Duration::from_micros(PARENT_ANSWERS_WITHIN_US));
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
