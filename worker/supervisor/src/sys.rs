//! System calls that need unsafe code: starting and reaping, signals, closing files.

#![allow(unsafe_code)]

use std::ffi::CStr;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use libc::{c_char, c_int, c_short, c_void, pid_t};
use rustix::io::Errno;
use rustix::pipe::PipeFlags;
use rustix::process::{Pid, WaitOptions};

use crate::environment::Environment;
use crate::packed::PackedView;
use crate::protocol::{ProcessExit, Usage};

/// Attributes of every task process: its own process group, no signal blocked and none ignored,
/// even if this process ignores some (the Rust runtime and `nohup` do that).
pub struct Attributes(libc::posix_spawnattr_t);

// SAFETY: filled once and only read afterwards; posix_spawn takes it const.
unsafe impl Send for Attributes {}
// SAFETY: as above.
unsafe impl Sync for Attributes {}

impl Attributes {
    /// None if there is no memory.
    pub fn new() -> Option<Self> {
        let mut raw = MaybeUninit::uninit();
        // SAFETY: init fills `raw` or fails; both signal sets are filled before they are read.
        unsafe {
            if libc::posix_spawnattr_init(raw.as_mut_ptr()) != 0 {
                return None;
            }
            let mut raw = raw.assume_init();
            let mut set = MaybeUninit::uninit();
            libc::sigemptyset(set.as_mut_ptr());
            let mut set = set.assume_init();
            libc::posix_spawnattr_setsigmask(&mut raw, &set);
            libc::sigfillset(&mut set);
            libc::posix_spawnattr_setsigdefault(&mut raw, &set);
            libc::posix_spawnattr_setpgroup(&mut raw, 0);
            let flags = libc::POSIX_SPAWN_SETPGROUP
                | libc::POSIX_SPAWN_SETSIGMASK
                | libc::POSIX_SPAWN_SETSIGDEF;
            libc::posix_spawnattr_setflags(&mut raw, flags as c_short);
            Some(Attributes(raw))
        }
    }
}

impl Drop for Attributes {
    fn drop(&mut self) {
        // SAFETY: initialised in `new`, and dropped once.
        unsafe { libc::posix_spawnattr_destroy(&mut self.0) };
    }
}

/// Arguments of posix_spawn.
pub struct SpawnArgs<'a> {
    pub(crate) program: &'a CStr,
    pub(crate) argv: PackedView<'a>,
    pub(crate) environment: &'a Environment,
    pub(crate) directory: &'a CStr,
    /// The open files of the new process, from stdin on; their numbers here must be above 2.
    pub(crate) files: &'a [BorrowedFd<'a>],
}

/// Starts a process, and waits until it is in its exec. The error is an errno.
pub fn spawn(attributes: &Attributes, spawn: &SpawnArgs<'_>) -> Result<Pid, i32> {
    let argv = pointers(spawn.argv);
    let environment = pointers(spawn.environment.entries());
    let mut actions = FileActions::new()?;
    for (target_fd, file) in spawn.files.iter().enumerate() {
        actions.duplicate(*file, target_fd as c_int)?;
    }

    actions.change_directory(spawn.directory)?;
    let mut pid: pid_t = 0;
    // SAFETY: both lists end in a null pointer, and what they point into outlives the call, for
    // it is borrowed by `spawn`; actions and attributes are initialised.
    let errno = unsafe {
        libc::posix_spawn(
            &mut pid,
            spawn.program.as_ptr(),
            &actions.0,
            &attributes.0,
            argv.as_ptr().cast(),
            environment.as_ptr().cast(),
        )
    };
    match (errno, Pid::from_raw(pid)) {
        (0, Some(pid)) => Ok(pid),
        (0, None) => Err(libc::EAGAIN),
        (errno, _) => Err(errno),
    }
}

/// The open files with which a new process enters a cgroup.
pub struct CgroupEntry {
    /// A cgroup of version 2, in which the kernel can create the process.
    pub(crate) directory: Option<OwnedFd>,
    /// Otherwise the process writes `0` to each of these.
    pub(crate) member_files: Vec<OwnedFd>,
}

/// Like [`spawn`], but the process is in a cgroup before it can start another. posix_spawn cannot
/// do that, and moving a process afterwards also waits for an RCU grace period.
///
/// A process that cannot enter the cgroup starts anyway, and is left to the watchdog.
pub fn spawn_in_cgroup(cgroup: &CgroupEntry, spawn: &SpawnArgs<'_>) -> Result<Pid, i32> {
    let argv = pointers(spawn.argv);
    let environment = pointers(spawn.environment.entries());
    let (errno_reader, errno_writer) = errno_pipe(spawn).map_err(Errno::raw_os_error)?;
    let last_signal = libc::SIGRTMAX();
    let run_child = |member_files: &[OwnedFd]| -> c_int {
        for file in member_files {
            let _ = rustix::io::write(file, b"0");
        }
        // SAFETY: an exec or an exit follows, and both lists end in a null pointer.
        unsafe {
            if prepare_child(spawn, last_signal) {
                libc::execve(spawn.program.as_ptr(), argv.as_ptr(), environment.as_ptr());
            }
            let _ = rustix::io::write(&errno_writer, &last_errno().to_ne_bytes());
            libc::_exit(127)
        }
    };

    // SAFETY: the child only makes system calls: it neither allocates nor takes a lock.
    let pid = unsafe {
        match cgroup
            .directory
            .as_ref()
            .and_then(|directory| fork_into(directory))
        {
            // This is the child, and it is in the cgroup already.
            Some(0) => run_child(&[]),
            Some(pid) => pid,
            None => vfork(&|| run_child(&cgroup.member_files)),
        }
    };
    // A failed `vfork` returns -1, which must not be passed to `from_raw`.
    let Some(pid) = Pid::from_raw(pid.max(0)) else {
        return Err(last_errno());
    };

    // The pipe is close-on-exec: end-of-file means that the exec worked, and four bytes are the
    // child's errno.
    drop(errno_writer);
    let mut errno = [0; 4];
    if rustix::io::retry_on_intr(|| rustix::io::read(&errno_reader, &mut errno)) != Ok(errno.len())
    {
        return Ok(pid);
    }
    let _ = rustix::process::waitpid(Some(pid), WaitOptions::empty());
    Err(i32::from_ne_bytes(errno))
}

/// The pipe over which a child reports why it could not exec. The child overwrites its lowest
/// descriptors with `spawn.files`, so the writing end gets a number above those.
fn errno_pipe(spawn: &SpawnArgs<'_>) -> Result<(OwnedFd, OwnedFd), Errno> {
    let (reader, writer) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC)?;
    let writer = rustix::io::fcntl_dupfd_cloexec(writer, spawn.files.len() as c_int)?;
    Ok((reader, writer))
}

/// Runs `child` in a new process that shares this one's memory, as posix_spawn does, and waits for
/// its exec or its exit. Copying the page tables would cost as much as a tiny task does.
///
/// # Safety
///
/// `child` may only make system calls, and this process must have no signal handler that returns.
unsafe fn vfork<F: Fn() -> c_int>(child: &F) -> pid_t {
    const STACK_BYTES: usize = 64 << 10;
    extern "C" fn enter<F: Fn() -> c_int>(child: *mut c_void) -> c_int {
        // SAFETY: the parent waits, so the reference is still valid.
        unsafe { (*child.cast::<F>())() }
    }
    let mut stack = Box::<[u128]>::new_uninit_slice(STACK_BYTES / size_of::<u128>());
    let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;
    let top = stack.as_mut_ptr_range().end;
    let child = std::ptr::from_ref(child).cast_mut();
    // SAFETY: the stack grows down from `top`, and outlives its use.
    unsafe { libc::clone(enter::<F>, top.cast(), flags, child.cast()) }
}

/// Forks into a cgroup. None if that fails, as before Linux 5.7 and under Docker's seccomp filter.
///
/// # Safety
///
/// The child may only make system calls, since the C library does not know of it.
unsafe fn fork_into(cgroup: &OwnedFd) -> Option<pid_t> {
    const CLONE_INTO_CGROUP: u64 = 1 << 33;
    // The fields of `struct clone_args`; these three are `flags`, `exit_signal` and `cgroup`.
    let mut arguments = [0_u64; 11];
    arguments[0] = CLONE_INTO_CGROUP;
    arguments[4] = libc::SIGCHLD as u64;
    arguments[10] = cgroup.as_raw_fd() as u64;

    // SAFETY: the kernel reads no more than the given size.
    let pid = unsafe {
        libc::syscall(
            libc::SYS_clone3,
            &raw const arguments,
            size_of_val(&arguments),
        )
    };
    (pid >= 0).then_some(pid as pid_t)
}

/// Does in a forked child what [`Attributes`] and [`FileActions`] do. False if a step
/// failed, which leaves the reason in errno.
///
/// # Safety
///
/// It replaces open files, so nothing but an exec or an exit may follow.
unsafe fn prepare_child(spawn: &SpawnArgs<'_>, last_signal: c_int) -> bool {
    // SAFETY: the set is filled before its use, and the directory is a C string.
    unsafe {
        for signal in 1..=last_signal {
            libc::signal(signal, libc::SIG_DFL);
        }
        let mut set = MaybeUninit::uninit();
        libc::sigemptyset(set.as_mut_ptr());
        libc::sigprocmask(libc::SIG_SETMASK, set.as_ptr(), std::ptr::null_mut());
        let install = |(target, file): (c_int, &BorrowedFd<'_>)| {
            // dup2 leaves close-on-exec set if the file has that number already.
            libc::dup2(file.as_raw_fd(), target) >= 0 && libc::fcntl(target, libc::F_SETFD, 0) == 0
        };
        libc::setpgid(0, 0) == 0
            && (0..).zip(spawn.files).all(install)
            && libc::chdir(spawn.directory.as_ptr()) == 0
    }
}

fn last_errno() -> i32 {
    std::io::Error::last_os_error()
        .raw_os_error()
        .unwrap_or(libc::EINVAL)
}

/// How a process has ended, and what it has used.
#[derive(Debug, Clone, Copy)]
pub struct Reaped {
    pub(crate) exit: ProcessExit,
    pub(crate) usage: Usage,
}

/// Reaps a child of this process that has ended. The usage includes the processes that it has
/// waited for. This makes the raw system call, since the C library's `waitid` omits the usage.
pub fn reap(pidfd: &OwnedFd) -> Option<Reaped> {
    // SAFETY: zeros are valid for both structs, and the kernel writes nothing else. The fields of
    // `info` are those of SIGCHLD, or still zero.
    let (code, status, usage) = unsafe {
        let (mut info, mut usage): (libc::siginfo_t, libc::rusage) = std::mem::zeroed();
        let id = pidfd.as_raw_fd();
        let options = libc::WEXITED | libc::WNOHANG;
        libc::syscall(
            libc::SYS_waitid,
            libc::P_PIDFD,
            id,
            &raw mut info,
            options,
            &raw mut usage,
        );
        (info.si_code, info.si_status() as u8, usage)
    };
    let exit = match code {
        libc::CLD_EXITED => ProcessExit::Code(status),
        libc::CLD_KILLED | libc::CLD_DUMPED => ProcessExit::Signal(status),
        _ => return None,
    };

    let micros = |time: libc::timeval| time.tv_sec as u64 * 1_000_000 + time.tv_usec as u64;
    let cpu_us = micros(usage.ru_utime) + micros(usage.ru_stime);
    Some(Reaped {
        exit,
        usage: Usage {
            cpu_us,
            peak_memory: (usage.ru_maxrss as u64) << 10,
        },
    })
}

/// Pointers to all strings, followed by a null pointer.
fn pointers(list: PackedView<'_>) -> Vec<*const c_char> {
    let mut pointers = Vec::with_capacity(64);
    pointers.extend(list.iter().map(CStr::as_ptr));
    pointers.push(std::ptr::null());
    pointers
}

/// Steps of the new process before its exec.
struct FileActions(libc::posix_spawn_file_actions_t);

impl FileActions {
    fn new() -> Result<Self, i32> {
        let mut raw = MaybeUninit::uninit();
        // SAFETY: init fills `raw` or fails.
        unsafe {
            check_errno(libc::posix_spawn_file_actions_init(raw.as_mut_ptr()))?;
            Ok(FileActions(raw.assume_init()))
        }
    }

    fn duplicate(&mut self, file: BorrowedFd<'_>, target_fd: c_int) -> Result<(), i32> {
        // SAFETY: initialised in `new`.
        check_errno(unsafe {
            libc::posix_spawn_file_actions_adddup2(&mut self.0, file.as_raw_fd(), target_fd)
        })
    }

    fn change_directory(&mut self, directory: &CStr) -> Result<(), i32> {
        // SAFETY: initialised in `new`; the path is copied.
        check_errno(unsafe {
            libc::posix_spawn_file_actions_addchdir_np(&mut self.0, directory.as_ptr())
        })
    }
}

impl Drop for FileActions {
    fn drop(&mut self) {
        // SAFETY: initialised in `new`, and dropped once.
        unsafe { libc::posix_spawn_file_actions_destroy(&mut self.0) };
    }
}

fn check_errno(errno: c_int) -> Result<(), i32> {
    if errno == 0 { Ok(()) } else { Err(errno) }
}

/// Ignores every signal that can be ignored: a terminal or a user may send any of them to a group,
/// and the supervisor must neither stop nor end before its tasks. A fault of its own still ends it.
/// SIGCHLD gets its default back: if a parent ignored it, the exit status of children would be
/// lost. SIGTERM is also blocked, so that it stays pending and the worker can see it.
pub fn ignore_signals() {
    // SAFETY: no handler is installed, only dispositions change. The set is filled before its use.
    unsafe {
        for signal in 1..=libc::SIGRTMAX() {
            libc::signal(signal, libc::SIG_IGN);
        }
        libc::signal(libc::SIGCHLD, libc::SIG_DFL);
        let mut set = MaybeUninit::uninit();
        libc::sigemptyset(set.as_mut_ptr());
        libc::sigaddset(set.as_mut_ptr(), libc::SIGTERM);
        libc::pthread_sigmask(libc::SIG_BLOCK, set.as_ptr(), std::ptr::null_mut());
    }
}

/// Closes inherited files except stdin, stdout and stderr, so that neither the supervisor nor a
/// task holds another program's pipe or lock open.
pub fn close_inherited() {
    // SAFETY: called first thing in `main`, before anything here owns a file above 2.
    unsafe { libc::syscall(libc::SYS_close_range, 3, libc::c_uint::MAX, 0) };
}

/// Sends a signal to one thread of a process. Does nothing if that thread is gone.
pub fn signal_thread(pid: u32, thread: u32, signal: c_int) {
    // SAFETY: the call takes no pointers.
    unsafe { libc::syscall(libc::SYS_tgkill, pid, thread, signal) };
}
