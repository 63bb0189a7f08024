//! System calls that need unsafe code: posix_spawn, signal dispositions, closing files.

#![allow(unsafe_code)]

use std::ffi::CStr;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd};

use libc::{c_char, c_int, c_short, pid_t};
use rustix::process::Pid;

use crate::packed::PackedView;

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
    pub program: &'a CStr,
    pub argv: PackedView<'a>,
    /// Two lists that together form the environment.
    pub environment: [PackedView<'a>; 2],
    pub directory: &'a CStr,
    /// The open files of the new process, from stdin on; their numbers here must be above 2.
    pub files: &'a [BorrowedFd<'a>],
}

/// Starts a process, and waits until it is in its exec. The error is an errno.
pub fn spawn(attributes: &Attributes, spawn: &SpawnArgs<'_>) -> Result<Pid, i32> {
    let argv = pointers(&[spawn.argv]);
    let environment = pointers(&spawn.environment);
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

/// Pointers to all strings, followed by a null pointer.
fn pointers(lists: &[PackedView<'_>]) -> Vec<*const c_char> {
    let mut pointers = Vec::with_capacity(64);
    pointers.extend(lists.iter().flat_map(|list| list.iter()).map(CStr::as_ptr));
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
