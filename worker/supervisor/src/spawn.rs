//! Start of one process, from the request to its exec.

use std::ffi::{CStr, CString, OsStr};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::fs::{Access, Mode, OFlags};
use rustix::io::Errno;
use rustix::pipe::PipeFlags;
use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions};

use crate::clock;
use crate::environment::Environment;
use crate::files::FileLimit;
use crate::guard::Guard;
use crate::packed::{Packed, PackedView};
use crate::parents::{self, Fork, Kind, Parent, Parents};
use crate::protocol::StartStep;
use crate::serve::PARENT;
use crate::sys;

/// The pause before another look for a free file.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(1);

/// One process to start.
pub struct Job {
    pub slot: u32,
    pub cpu_millis: u32,
    /// How long a spawn thread waits for its exit.
    pub stay_us: u64,
    /// For an exclusive task: mark and fence, which its guard needs.
    pub guarded: Option<(Vec<u8>, u64)>,
    /// The epoll token that reports its exit.
    pub token: u64,
    pub environment: Arc<Environment>,
    pub additions: Packed,
    pub directory: Packed,
    pub words: Packed,
    /// For a task that can be a fork of a parent.
    pub kind: Option<Kind>,
    /// The lock that the task holds.
    pub lock: Option<Arc<OwnedFd>>,
}

/// A process that has started.
pub struct Begun {
    pub pid: Pid,
    pub pidfd: OwnedFd,
    /// The reading ends of its stdout and stderr.
    pub pipes: [OwnedFd; 2],
    /// Bytes that were read from the pipes already.
    pub early: [Vec<u8>; 2],
    pub guard: Option<Guard>,
    /// For a process that was forked.
    pub fork: Option<Fork>,
    pub lock: Option<Arc<OwnedFd>>,
    pub wall_us: i64,
    pub boot_us: u64,
}

/// Why a process could not be started.
#[derive(Clone, Copy, Debug)]
pub struct NotStarted {
    pub step: StartStep,
    pub errno: i32,
}

/// Resources shared by all starts.
pub struct Spawning {
    null: OwnedFd,
    attributes: sys::Attributes,
    files: FileLimit,
    /// Reports the end of parents.
    epoll: Arc<OwnedFd>,
    pub parents: Parents,
}

impl Spawning {
    pub fn new(epoll: Arc<OwnedFd>) -> io::Result<Self> {
        let null = rustix::fs::open("/dev/null", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
        let Some(attributes) = sys::Attributes::new() else {
            return Err(io::ErrorKind::OutOfMemory.into());
        };
        let files = FileLimit::of_this_process();
        Ok(Spawning { null, attributes, files, epoll, parents: Parents::default() })
    }

    pub fn spawn(&self, job: &Job, parent: Option<Arc<Parent>>) -> Result<Begun, NotStarted> {
        let Some(directory) = job.directory.view().iter().next() else {
            return Err(NotStarted { step: StartStep::Directory, errno: libc::ENOENT });
        };
        let (stdout, stdout_end) = pipe().map_err(no_files)?;
        let (stderr, stderr_end) = pipe().map_err(no_files)?;
        self.files.make_room(&stderr_end);
        let mut files = vec![self.null.as_fd(), stdout_end.as_fd(), stderr_end.as_fd()];
        files.extend(job.lock.as_ref().map(|lock| lock.as_fd()));
        let guard = self.guard(job)?;
        let (wall_us, boot_us) = (clock::wall_us(), clock::boot_us());
        let fork = parent.and_then(|parent| self.parents.fork(job, directory, &files, parent));
        let started = match &fork {
            Some(fork) => Ok(fork.pid),
            None => self.exec(job, directory, &files),
        };
        let pid = match started {
            Ok(pid) => pid,
            Err(errno) => {
                guard.into_iter().for_each(Guard::release);
                return Err(could_not(directory, errno));
            }
        };
        self.files.restore_for(pid);
        if let Some(guard) = &guard {
            guard.watch(pid.as_raw_nonzero().get().unsigned_abs());
        }
        drop((stdout_end, stderr_end));
        match handle(pid) {
            Ok(pidfd) => {
                let (pipes, early) = ([stdout, stderr], Default::default());
                let lock = job.lock.clone();
                Ok(Begun { pid, pidfd, pipes, early, guard, fork, lock, wall_us, boot_us })
            }
            Err(errno) => Err(give_up(pid, fork, guard, errno)),
        }
    }

    /// Starts the guard first, so that the task is never without one.
    fn guard(&self, job: &Job) -> Result<Option<Guard>, NotStarted> {
        let Some((mark, fence)) = &job.guarded else { return Ok(None) };
        let guard = Guard::start(&self.attributes, mark, *fence, self.null.as_fd());
        guard.map(Some).map_err(|errno| NotStarted { step: StartStep::Guard, errno })
    }

    /// The parent from which the task can be forked. Waits shortly for one that is starting.
    pub fn parent(&self, job: &Job) -> Option<Arc<Parent>> {
        let (kind, directory) = (job.kind.as_ref()?, job.directory.view().iter().next()?);
        self.parents.find(kind, || self.start_parent(job, kind, directory))
    }

    fn start_parent(&self, job: &Job, kind: &Kind, directory: &CStr) -> Result<Parent, i32> {
        let Some(word) = kind.words.view().iter().next() else { return Err(libc::ENOENT) };
        let program = find(word, job.environment.path(), directory)?;
        let (control, theirs) = parents::pair().map_err(Errno::raw_os_error)?;
        let environment = parents::environment_of(kind);
        let null = self.null.as_fd();
        let spawn = sys::Spawn {
            program: &program,
            words: kind.words.view(),
            environment: [environment.view(), PackedView::default()],
            directory,
            files: &[null, null, null, theirs.as_fd()],
        };
        let pid = sys::spawn(&self.attributes, &spawn)?;
        self.files.restore_for(pid);
        let parent = Parent::new(pid, control, &environment).map_err(Errno::raw_os_error)?;
        let (data, once) = (EventData::new_u64(PARENT), EventFlags::IN | EventFlags::ONESHOT);
        epoll::add(&*self.epoll, parent.pidfd(), data, once).map_err(Errno::raw_os_error)?;
        Ok(parent)
    }

    fn exec(&self, job: &Job, directory: &CStr, files: &[BorrowedFd<'_>]) -> Result<Pid, i32> {
        let Some(word) = job.words.view().iter().next() else { return Err(libc::ENOENT) };
        let program = find(word, job.environment.path(), directory)?;
        let start = |program: &CStr, words: PackedView<'_>| {
            let environment = [job.environment.entries(), job.additions.view()];
            let spawn = sys::Spawn { program, words, environment, directory, files };
            sys::spawn(&self.attributes, &spawn)
        };
        match start(&program, job.words.view()) {
            // A script without a `#!` line is run by sh, as execvp does.
            Err(libc::ENOEXEC) => {
                let mut words = Packed::new();
                words.push(b"/bin/sh");
                words.push(program.to_bytes());
                for word in job.words.view().iter().skip(1) {
                    words.push(word.to_bytes());
                }
                start(c"/bin/sh", words.view())
            }
            result => result,
        }
    }
}

fn could_not(directory: &CStr, errno: i32) -> NotStarted {
    let step = match Path::new(OsStr::from_bytes(directory.to_bytes())).is_dir() {
        true => StartStep::Program,
        false => StartStep::Directory,
    };
    NotStarted { step, errno }
}

impl NotStarted {
    pub fn unlocked(errno: Errno) -> Self {
        NotStarted { step: StartStep::Lock, errno: errno.raw_os_error() }
    }
}

fn no_files(errno: Errno) -> NotStarted {
    NotStarted { step: StartStep::Pipes, errno: errno.raw_os_error() }
}

/// Opens the handle of a process. Its task has begun, so a lack of files must not end it: other
/// tasks end and free theirs, and this one has just closed two.
fn handle(pid: Pid) -> Result<OwnedFd, Errno> {
    loop {
        match rustix::process::pidfd_open(pid, PidfdFlags::empty()) {
            Err(Errno::MFILE | Errno::NFILE | Errno::NOMEM) => thread::sleep(LOOK_AGAIN_AFTER),
            opened => return opened,
        }
    }
}

/// Kills and reaps a process whose exit could not be observed.
pub fn give_up(pid: Pid, fork: Option<Fork>, guard: Option<Guard>, errno: Errno) -> NotStarted {
    guard.into_iter().for_each(Guard::release);
    let _ = rustix::process::kill_process_group(pid, Signal::KILL);
    if fork.is_none_or(|fork| fork.exit().is_err()) {
        let _ = rustix::process::waitpid(Some(pid), WaitOptions::empty());
    }
    no_files(errno)
}

/// Finds a program like execvp, but in the PATH of the task: the first file that can be executed,
/// or else EACCES if there was one that cannot.
fn find(word: &CStr, path: &[u8], directory: &CStr) -> Result<CString, i32> {
    let name = word.to_bytes();
    if name.is_empty() {
        return Err(libc::ENOENT);
    }
    if name.contains(&b'/') {
        return Ok(word.to_owned());
    }
    let mut errno = libc::ENOENT;
    for entry in path.split(|byte| *byte == b':') {
        let mut candidate = Vec::with_capacity(64);
        // Empty and relative entries are relative to the task's working directory.
        if !entry.starts_with(b"/") {
            candidate.extend_from_slice(directory.to_bytes());
            candidate.push(b'/');
        }
        candidate.extend_from_slice(entry);
        candidate.push(b'/');
        candidate.extend_from_slice(name);
        let Ok(candidate) = CString::new(candidate) else { continue };
        match rustix::fs::access(&candidate, Access::EXEC_OK) {
            Ok(()) if Path::new(OsStr::from_bytes(candidate.to_bytes())).is_file() => {
                return Ok(candidate);
            }
            Ok(()) | Err(Errno::ACCESS) => errno = libc::EACCES,
            Err(_) => {}
        }
    }
    Err(errno)
}

/// Creates a pipe of which only the reading end is non-blocking.
fn pipe() -> Result<(OwnedFd, OwnedFd), Errno> {
    let (read, write) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC)?;
    rustix::io::ioctl_fionbio(&read, true)?;
    Ok((read, write))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(name: &str, path: &str) -> Result<String, i32> {
        let name = CString::new(name).unwrap();
        find(&name, path.as_bytes(), c"/usr").map(|path| path.into_string().unwrap())
    }

    #[test]
    fn programs_are_found_as_execvp_finds_them() {
        assert_eq!(found("sh", "/nowhere:/bin"), Ok("/bin/sh".into()));
        assert_eq!(found("env", "bin"), Ok("/usr/bin/env".into()));
        assert_eq!(found("./x", "/bin"), Ok("./x".into()));
        assert_eq!(found("no-such-program", "/bin:/usr/bin"), Err(libc::ENOENT));
        assert_eq!(found("bin", "/usr"), Err(libc::EACCES), "a directory is no program");
        assert_eq!(found("", "/bin"), Err(libc::ENOENT));
    }
}
