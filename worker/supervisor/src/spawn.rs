//! Start of one process, from the request to its exec.
//!
//! The threads of `spawners` call this once a job has its CPUs. It sets up the pipes, the guard and
//! the cgroup, then forks the process from a Python fork server if there is one, and otherwise
//! executes the program.

use std::ffi::{CStr, CString, OsStr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use rustix::event::epoll::EventFlags;
use rustix::fs::{Access, Mode, OFlags};
use rustix::io::Errno;
use rustix::pipe::PipeFlags;
use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions};

use crate::cgroup::{Cgroup, CgroupParents};
use crate::environment::{COLD_START_VARIABLE, Environment};
use crate::event_loop::{FORK_SERVER, watch};
use crate::file_limit::FileLimit;
use crate::fork_server::{self, Fork, ForkServer, Forks};
use crate::guard::Guard;
use crate::packed::{PackedStrings, PackedView};
use crate::protocol::{Limits, SpawnStage};
use crate::resident_processes::{Resident, ResidentJob};
use crate::{clock, procfs, sys};

/// The delay before retrying when no file descriptor is available.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// One process to start.
pub struct Job {
    pub(crate) task_index: u32,
    pub(crate) fence: u64,
    pub(crate) cpu_millis: u32,
    /// How long a spawn thread waits for its exit.
    pub(crate) exit_wait_us: u64,
    /// Set for an exclusive task: the mark by which its guard recognises its processes.
    pub(crate) guard_mark: Option<Vec<u8>>,
    pub(crate) environment: Arc<Environment>,
    /// The task's own changes to `environment`.
    pub(crate) additions: PackedStrings,
    /// The working directory, as a list of one.
    pub(crate) directory: PackedStrings,
    pub(crate) argv: PackedStrings,
    /// The server from which the task is forked.
    pub(crate) server: Option<Arc<ForkServer>>,
    pub(crate) limits: Limits,
    pub(crate) resident: Option<ResidentJob>,
    /// Whether it waits until the idle processes of released process sets are gone.
    pub(crate) awaits_released: bool,
    /// Set if the task gets a cgroup.
    pub(crate) cgroup_parents: Option<Arc<CgroupParents>>,
    /// The lock that the task holds.
    pub(crate) lock: Option<Arc<OwnedFd>>,
}

impl Job {
    pub fn full_environment(&self) -> Environment {
        self.environment.with_changes(self.additions.view())
    }

    /// The variables of a new process for this job.
    pub fn process_environment(&self) -> Environment {
        let environment = self.full_environment();
        match self.resident {
            Some(resident) => resident.marked(&environment),
            None => environment,
        }
    }
}

/// A fork server to start.
pub struct ServerLaunch {
    pub(crate) argv: PackedStrings,
    pub(crate) environment: Environment,
    /// Where its program is searched.
    pub(crate) path: Vec<u8>,
    /// The working directory, as a list of one.
    pub(crate) directory: PackedStrings,
    pub(crate) forks: Forks,
}

/// A process that has started.
pub struct Spawned {
    pub(crate) pid: Pid,
    pub(crate) pidfd: OwnedFd,
    /// The reading ends of its stdout and stderr.
    pub(crate) pipes: [OwnedFd; 2],
    /// Bytes that were read from the pipes already.
    pub(crate) early_output: [Vec<u8>; 2],
    pub(crate) guard: Option<Guard>,
    /// For a process that was forked.
    pub(crate) fork: Option<Fork>,
    pub(crate) resident: Option<Box<Resident>>,
    pub(crate) lock: Option<Arc<OwnedFd>>,
    pub(crate) cgroup: Option<Cgroup>,
    pub(crate) wall_us: i64,
    pub(crate) boot_us: u64,
}

/// Why a process could not be started.
#[derive(Clone, Copy, Debug)]
pub struct SpawnError {
    pub(crate) stage: SpawnStage,
    pub(crate) errno: i32,
}

/// Resources shared by all starts.
pub struct SpawnContext {
    null: OwnedFd,
    attributes: sys::Attributes,
    pub(crate) file_limit: FileLimit,
    /// Reports when a fork server is ready or has exited.
    epoll: Arc<OwnedFd>,
}

impl SpawnContext {
    pub fn new(epoll: Arc<OwnedFd>) -> io::Result<Self> {
        let null = rustix::fs::open("/dev/null", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
        Ok(SpawnContext {
            null,
            attributes: sys::Attributes::new().ok_or(io::ErrorKind::OutOfMemory)?,
            file_limit: FileLimit::current(),
            epoll,
        })
    }

    pub fn spawn(&self, job: &Job) -> Result<Spawned, SpawnError> {
        let Some(directory) = job.directory.view().iter().next() else {
            return Err(SpawnError {
                stage: SpawnStage::Directory,
                errno: libc::ENOENT,
            });
        };

        let (stdout, stdout_writer) = pipe().map_err(pipe_error)?;
        let (stderr, stderr_writer) = pipe().map_err(pipe_error)?;
        self.file_limit.ensure_capacity(&stderr_writer);
        let resident = job
            .resident
            .map(|resident| Resident::new(job, resident).map(Box::new))
            .transpose()
            .map_err(pipe_error)?;
        let files = self.inherited_files(job, &stdout_writer, &stderr_writer, resident.as_deref());
        let guard = self.start_guard(job)?;

        // If the cgroup cannot be created, as while systemd restarts the daemon, the watchdog alone
        // enforces the limits.
        let cgroup = job
            .cgroup_parents
            .as_ref()
            .and_then(|parents| Cgroup::create(parents, job.fence, job.limits).ok());

        // Try to fork from a warm interpreter, and fall back to executing the program.
        let wall_us = clock::wall_us();
        let boot_us = clock::boot_us();
        let server = job.server.as_ref();
        let fork = server.and_then(|server| server.fork(job, directory, &files, cgroup.as_ref()));
        let started = match &fork {
            Some(fork) => Ok(fork.pid),
            None => self.exec(job, directory, &files, cgroup.as_ref()),
        };
        let pid = match started {
            Ok(pid) => pid,
            Err(errno) => {
                if let Some(guard) = guard {
                    guard.release();
                }
                return Err(spawn_error(directory, errno));
            }
        };
        self.configure_process(job, pid, guard.as_ref());

        // The pipes reach end-of-file only when our write ends are closed too.
        drop((stdout_writer, stderr_writer));
        let pidfd = match open_pidfd(pid) {
            Ok(pidfd) => pidfd,
            Err(errno) => return Err(abort_spawn(pid, fork, guard, errno)),
        };
        Ok(Spawned {
            pid,
            pidfd,
            pipes: [stdout, stderr],
            early_output: Default::default(),
            guard,
            fork,
            resident,
            lock: job.lock.clone(),
            cgroup,
            wall_us,
            boot_us,
        })
    }

    /// The descriptors of the new process, in the order of their numbers.
    fn inherited_files<'a>(
        &'a self,
        job: &'a Job,
        stdout: &'a OwnedFd,
        stderr: &'a OwnedFd,
        resident: Option<&'a Resident>,
    ) -> Vec<BorrowedFd<'a>> {
        let mut files = vec![self.null.as_fd(), stdout.as_fd(), stderr.as_fd()];
        if let Some(resident) = resident {
            // A resident process outlives its task, so only the supervisor holds the lock.
            files.push(resident.peer());
        } else if let Some(lock) = &job.lock {
            files.push(lock.as_fd());
        }
        files
    }

    /// The settings that the supervisor makes from outside, once the process exists.
    fn configure_process(&self, job: &Job, pid: Pid, guard: Option<&Guard>) {
        self.file_limit.restore_for(pid);

        let raw_pid = procfs::raw_pid(pid);
        if let Some(guard) = guard {
            guard.watch(raw_pid);
        }
        if job.limits.is_best_effort {
            procfs::mark_best_effort(raw_pid);
        }
    }

    /// Starts the guard first, so that the task is never without one.
    fn start_guard(&self, job: &Job) -> Result<Option<Guard>, SpawnError> {
        let Some(mark) = &job.guard_mark else {
            return Ok(None);
        };
        let guard = Guard::start(&self.attributes, mark, job.fence, self.null.as_fd());
        guard.map(Some).map_err(|errno| SpawnError {
            stage: SpawnStage::Guard,
            errno,
        })
    }

    pub fn start_fork_server(&self, launch: ServerLaunch) -> Option<ForkServer> {
        let argv0 = launch.argv.view().iter().next()?;
        let directory = launch.directory.view().iter().next()?;
        let program = find_executable(argv0, &launch.path, directory).ok()?;
        let (control, child_end) = fork_server::socket_pair().ok()?;
        let null = self.null.as_fd();
        let spawn = sys::SpawnArgs {
            program: &program,
            argv: launch.argv.view(),
            environment: &launch.environment,
            directory,
            files: &[null, null, null, child_end.as_fd()],
        };
        let pid = sys::spawn(&self.attributes, &spawn).ok()?;
        self.file_limit.restore_for(pid);

        let server = ForkServer::new(pid, control, &launch.environment, launch.forks).ok()?;
        for descriptor in server.descriptors() {
            let once = EventFlags::IN | EventFlags::ONESHOT;
            watch(&self.epoll, descriptor, FORK_SERVER, once).ok()?;
        }
        Some(server)
    }

    fn exec(
        &self,
        job: &Job,
        directory: &CStr,
        files: &[BorrowedFd<'_>],
        cgroup: Option<&Cgroup>,
    ) -> Result<Pid, i32> {
        let argv0 = job.argv.view().iter().next().ok_or(libc::ENOENT)?;
        let mut environment = job.process_environment();
        if job.server.is_some() {
            let reason = b"its fork server has ended, as it does when installed packages change";
            environment = environment.with_variable(COLD_START_VARIABLE, reason);
        }
        let program = find_executable(argv0, environment.path(), directory)?;
        let cgroup_entry = cgroup.and_then(|cgroup| cgroup.entry().ok());
        let start = |program: &CStr, argv: PackedView<'_>| {
            let spawn = sys::SpawnArgs {
                program,
                argv,
                environment: &environment,
                directory,
                files,
            };
            match &cgroup_entry {
                Some(entry) => sys::spawn_in_cgroup(entry, &spawn),
                None => sys::spawn(&self.attributes, &spawn),
            }
        };

        match start(&program, job.argv.view()) {
            // A script without a `#!` line is run by sh, as execvp does.
            Err(libc::ENOEXEC) => {
                let mut argv = PackedStrings::new();
                argv.push(b"/bin/sh");
                argv.push(program.to_bytes());
                for argument in job.argv.view().iter().skip(1) {
                    argv.push(argument.to_bytes());
                }
                start(c"/bin/sh", argv.view())
            }
            result => result,
        }
    }
}

/// A missing working directory and a missing program both give `ENOENT`, so this looks at the
/// directory to tell them apart.
fn spawn_error(directory: &CStr, errno: i32) -> SpawnError {
    let stage = if Path::new(OsStr::from_bytes(directory.to_bytes())).is_dir() {
        SpawnStage::Program
    } else {
        SpawnStage::Directory
    };
    SpawnError { stage, errno }
}

impl SpawnError {
    pub fn lock_failed(errno: Errno) -> Self {
        SpawnError {
            stage: SpawnStage::Lock,
            errno: errno.raw_os_error(),
        }
    }
}

fn pipe_error(errno: Errno) -> SpawnError {
    SpawnError {
        stage: SpawnStage::Pipes,
        errno: errno.raw_os_error(),
    }
}

/// Opens a pidfd. The task is already running, so a lack of descriptors is waited out instead of
/// failing it. The wait is short: the caller has just closed two, and every exit frees more.
fn open_pidfd(pid: Pid) -> Result<OwnedFd, Errno> {
    loop {
        match rustix::process::pidfd_open(pid, PidfdFlags::empty()) {
            Err(Errno::MFILE | Errno::NFILE | Errno::NOMEM) => thread::sleep(POLL_INTERVAL),
            opened => return opened,
        }
    }
}

/// Kills and reaps a process whose exit could not be observed.
pub fn abort_spawn(pid: Pid, fork: Option<Fork>, guard: Option<Guard>, errno: Errno) -> SpawnError {
    if let Some(guard) = guard {
        guard.release();
    }
    let _ = rustix::process::kill_process_group(pid, Signal::KILL);
    if fork.is_none_or(|fork| fork.wait().is_err()) {
        let _ = rustix::process::waitpid(Some(pid), WaitOptions::empty());
    }
    pipe_error(errno)
}

/// Finds a program like execvp, but in the PATH of the task: the first file that can be executed,
/// or else EACCES if there was one that cannot.
fn find_executable(argv0: &CStr, path: &[u8], directory: &CStr) -> Result<CString, i32> {
    let name = argv0.to_bytes();
    if name.is_empty() {
        return Err(libc::ENOENT);
    }
    if name.contains(&b'/') {
        return Ok(argv0.to_owned());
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
        let Ok(candidate) = CString::new(candidate) else {
            continue;
        };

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

    fn resolve(name: &str, path: &str) -> Result<String, i32> {
        let name = CString::new(name).unwrap();
        find_executable(&name, path.as_bytes(), c"/usr").map(|path| path.into_string().unwrap())
    }

    #[test]
    fn executables_are_resolved_like_execvp() {
        assert_eq!(resolve("sh", "/nowhere:/bin"), Ok("/bin/sh".into()));
        assert_eq!(resolve("env", "bin"), Ok("/usr/bin/env".into()));
        assert_eq!(resolve("./x", "/bin"), Ok("./x".into()));
        assert_eq!(
            resolve("no-such-program", "/bin:/usr/bin"),
            Err(libc::ENOENT)
        );
        assert_eq!(
            resolve("bin", "/usr"),
            Err(libc::EACCES),
            "a directory is no program"
        );
        assert_eq!(resolve("", "/bin"), Err(libc::ENOENT));
    }
}
