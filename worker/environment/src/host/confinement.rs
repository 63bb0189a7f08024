//! Sandboxes the steps of a namespace with Landlock, `no_new_privs` and a private /proc.
//!
//! File permissions keep the files of namespaces apart. Confinement closes the ways around them:
//! setuid programs, directories that all users can write, abstract sockets, and the command lines
//! in /proc. It is applied to the supervisor process that starts the steps. They inherit it, so it
//! adds nothing to their start.

use std::ffi::{CStr, CString};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::{io, thread};

use landlock::{
    ABI, AccessFs, BitFlags, CompatLevel, Compatible, PathBeneath, Ruleset, RulesetAttr,
    RulesetCreated, RulesetCreatedAttr, RulesetError, Scope, path_beneath_rules,
};
use rustix::fs::{Mode, OFlags};
use rustix::thread::{UnshareFlags, set_no_new_privs, unshare_unsafe};
use tracing::warn;

/// The files of the host that can have an [`Overlay`].
pub const ACCOUNT_FILES: [&str; 2] = ["/etc/passwd", "/etc/group"];
/// Where programs expect to write, and the supervisor creates cgroups.
const SHARED_DIRS: [&str; 4] = ["/tmp", "/var/tmp", "/dev", "/sys/fs/cgroup"];
const PRIVATE_UMASK: Mode = Mode::RWXG.union(Mode::RWXO);

/// Whether the kernel has Landlock with the `Refer` right. Older versions are of no use, because
/// they forbid every move of a file to another directory.
static HAS_LANDLOCK: LazyLock<bool> = LazyLock::new(|| {
    let ruleset = Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
    let has_landlock = ruleset.handle_access(AccessFs::Refer).is_ok();
    if !has_landlock {
        warn!("steps can write wherever their user can: Landlock needs Linux 5.19, and must be on");
    }
    has_landlock
});

static CAN_HIDE_PROCESSES: LazyLock<bool> = LazyLock::new(|| {
    // Probe on a throwaway thread, whose mount namespace disappears with it.
    let probe = thread::Builder::new().spawn(hide_processes);
    let can_hide = probe.is_ok_and(|probe| matches!(probe.join(), Ok(Ok(()))));
    if !can_hide {
        warn!(
            "steps can see the command lines of other users: hiding them needs CAP_SYS_ADMIN and \
             Linux 5.8, or /proc mounted with `hidepid=2`"
        );
    }
    can_hide
});

pub struct Confinement {
    /// The paths below which steps may write; None if writes are not restricted. Steps that mount
    /// file systems need None, since Landlock forbids mounts once it restricts any file access.
    writable: Option<Vec<PathBuf>>,
    overlays: Vec<Overlay>,
}

/// A file that steps see in place of another, if the worker can give them mounts of their own.
#[derive(Clone)]
pub struct Overlay {
    source: CString,
    target: CString,
}

impl Overlay {
    pub fn new(source: &Path, target: &str) -> io::Result<Overlay> {
        let source = CString::new(source.as_os_str().as_encoded_bytes())?;
        Ok(Overlay {
            source,
            target: CString::new(target)?,
        })
    }
}

enum LandlockSetup {
    /// The kernel lacks Landlock, so the command starts without it.
    Unsupported,
    /// The command must not start.
    Failed,
    Ready(RulesetCreated),
}

impl Confinement {
    /// Allows writes below these paths, besides temporary files and devices.
    pub fn new(mut writable: Vec<PathBuf>, overlays: Vec<Overlay>) -> Confinement {
        // Only `/` has no parent, and granting it lifts the restriction altogether.
        let is_limited = writable.iter().all(|path| path.parent().is_some());
        writable.extend(SHARED_DIRS.map(PathBuf::from));
        writable.push(std::env::temp_dir());
        Confinement {
            writable: is_limited.then_some(writable),
            overlays,
        }
    }

    /// Makes the command start confined, or not at all.
    pub fn apply_to(&self, command: &mut Command) {
        let landlock = self.set_up_landlock();
        let hides_processes = *CAN_HIDE_PROCESSES;
        let limits_writes = self.writable.is_some();
        let overlays = self.overlays.clone();
        let confine = move || -> io::Result<()> {
            rustix::process::umask(PRIVATE_UMASK);
            set_no_new_privs(true)?;
            if hides_processes {
                hide_processes()?;
                // The overlays need the private mount namespace that `hide_processes` has created.
                for Overlay { source, target } in &overlays {
                    mount(source, target, libc::MS_BIND, c"")?;
                }
            }

            let denied = io::ErrorKind::PermissionDenied;
            let mut ruleset = match &landlock {
                LandlockSetup::Unsupported => return Ok(()),
                LandlockSetup::Failed => return Err(denied.into()),
                LandlockSetup::Ready(ruleset) => ruleset.try_clone()?,
            };
            if limits_writes {
                // Rules name inodes, and those of the new /proc exist only now.
                let flags = OFlags::PATH | OFlags::CLOEXEC;
                let proc = rustix::fs::open(c"/proc", flags, Mode::empty())?;
                ruleset = ruleset
                    .add_rule(PathBeneath::new(proc, writes()))
                    .or(Err(denied))?;
            }
            ruleset.restrict_self().or(Err(denied))?;
            Ok(())
        };

        // SAFETY: the closure only makes system calls; it neither allocates nor takes a lock.
        unsafe { command.pre_exec(confine) };
    }

    fn set_up_landlock(&self) -> LandlockSetup {
        if !*HAS_LANDLOCK {
            return LandlockSetup::Unsupported;
        }
        match self.ruleset() {
            Ok(ruleset) => LandlockSetup::Ready(ruleset),
            Err(error) => {
                warn!("cannot set up Landlock: {error}");
                LandlockSetup::Failed
            }
        }
    }

    fn ruleset(&self) -> Result<RulesetCreated, RulesetError> {
        let ruleset = Ruleset::default().scope(Scope::Signal | Scope::AbstractUnixSocket)?;
        let Some(writable) = &self.writable else {
            return ruleset.create();
        };
        ruleset
            .handle_access(writes())?
            .create()?
            .add_rules(path_beneath_rules(writable, writes()))
    }
}

fn writes() -> BitFlags<AccessFs> {
    AccessFs::from_write(ABI::V3)
}

/// Gives this thread a /proc without the processes of other users.
fn hide_processes() -> io::Result<()> {
    // SAFETY: the table of file descriptors stays shared.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }?;
    // The host's later mounts still arrive here, but ours do not reach the host.
    mount(c"none", c"/", libc::MS_REC | libc::MS_SLAVE, c"")?;
    // Not `hidepid=2`: kernels before 5.8 would apply that to the host's /proc too, whereas they
    // reject `invisible`.
    let flags = libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC;
    mount(c"proc", c"/proc", flags, c"hidepid=invisible")
}

/// `source` is a path, or the name of a virtual file system. It is passed as the type as well,
/// which the kernel ignores unless it mounts a new file system.
fn mount(source: &CStr, target: &CStr, flags: libc::c_ulong, options: &CStr) -> io::Result<()> {
    let source = source.as_ptr();
    let target = target.as_ptr();
    let options = options.as_ptr().cast();
    // SAFETY: all strings end with NUL, and outlive the call.
    match unsafe { libc::mount(source, target, source, flags, options) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
