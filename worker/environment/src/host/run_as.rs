//! The rights of steps: the only way for a worker to start a process or use a submitter's path.
//!
//! A thread [enters](StepRights::enter) the rights of the tenant that it works for, so that no
//! caller has to pass them along. [`command`] starts programs with them (`clippy.toml` forbids other
//! ways), and [`impersonate`] accesses files as their user. In a daemon, both panic on a thread
//! that works for no tenant. Other processes use their own rights.

use std::cell::RefCell;
use std::ffi::{CString, OsStr, OsString};
use std::marker::PhantomData;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use dagmar_types::error::{Code, Error};
use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, Stat, chownat, fchown, fstat, openat, statat};
use rustix::io::Errno;
use rustix::process::{Gid, Resource, Rlimit, Uid, getrlimit, setrlimit};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use crate::host::confinement::Confinement;

thread_local! {
    static CURRENT: RefCell<Option<Arc<StepRights>>> = const { RefCell::new(None) };
}

/// Set by [`StepRights::require`].
static IS_REQUIRED: AtomicBool = AtomicBool::new(false);
/// The limit of open files for steps, if this process has raised its own.
static STEP_FILE_LIMIT: OnceLock<Rlimit> = OnceLock::new();

/// What the steps of one tenant may do. The default is everything that this process may.
#[derive(Default)]
pub struct StepRights {
    pub user: Option<Arc<RunAs>>,
    pub confinement: Option<Confinement>,
}

/// Returns a thread to its earlier rights when dropped.
#[must_use]
pub struct Entered {
    previous: Option<Arc<StepRights>>,
    _not_send: PhantomData<*const ()>,
}

impl StepRights {
    /// Makes it an error, for the lifetime of the process, to act for a step without its rights.
    pub fn require() {
        IS_REQUIRED.store(true, Ordering::Relaxed);
    }

    /// The rights that this thread has entered.
    pub fn current() -> Arc<StepRights> {
        CURRENT.with_borrow(Clone::clone).unwrap_or_else(|| {
            assert!(
                !IS_REQUIRED.load(Ordering::Relaxed),
                "this thread works for no tenant"
            );
            Arc::default()
        })
    }

    /// Whether its user must be kept from what belongs to other namespaces.
    pub fn is_separated(&self) -> bool {
        self.user.is_some() && self.confinement.is_some()
    }

    pub fn enter(self: &Arc<Self>) -> Entered {
        Entered {
            previous: CURRENT.replace(Some(self.clone())),
            _not_send: PhantomData,
        }
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(self.previous.take());
    }
}

/// Makes the `work` of a new thread run for the same tenant as this one.
pub fn inherit<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let rights = StepRights::current();
    move || {
        let _entered = rights.enter();
        work()
    }
}

/// The task user of this thread; None if steps run as the user of the process.
pub fn current() -> Option<Arc<RunAs>> {
    StepRights::current().user.clone()
}

/// Whether a process can belong to a step of this thread's tenant.
pub fn may_own_process(pid: u32) -> bool {
    let owner = fs::metadata(format!("/proc/{pid}")).map(|metadata| metadata.uid());
    current().is_none_or(|user| owner.is_ok_and(|owner| owner == user.uid))
}

/// Raises this process's limit of open files, which all tenants share. Steps keep the original
/// limit, since programs that use `select` fail with a higher one.
pub fn raise_own_file_limit() {
    STEP_FILE_LIMIT.get_or_init(|| getrlimit(Resource::Nofile));
    dagmar_daemon::raise_open_file_limit();
}

/// A command that runs with the rights of a step, without the daemon's environment and terminal.
#[allow(clippy::disallowed_methods)]
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    let rights = StepRights::current();
    // Confinement comes first, because it needs the privileges that the user lacks.
    if let Some(confinement) = &rights.confinement {
        confinement.apply_to(&mut command);
    }

    if let Some(run_as) = rights.user.clone() {
        command.env_clear().envs(run_as.environment.iter().cloned());
        let confinement_sets_umask = rights.confinement.is_some();
        let switch_user = move || {
            if !confinement_sets_umask {
                rustix::process::umask(Mode::from_bits_retain(0o022));
            }
            run_as.drop_privileges()
        };
        // SAFETY: the closure only makes system calls; it neither allocates nor takes a lock.
        unsafe { command.pre_exec(switch_user) };
    }

    // The limit is lowered last, because the child has all descriptors of the daemon until its
    // exec.
    if let Some(&limit) = STEP_FILE_LIMIT.get() {
        // SAFETY: as above.
        unsafe { command.pre_exec(move || Ok(setrlimit(Resource::Nofile, limit)?)) };
    }
    command
}

/// A [`command`] in a process group of its own, which `subprocess::run` kills at its time limit.
pub fn helper_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = command(program);
    // With a task user, the child gets its group from `setsid` in `drop_privileges`. That call
    // would fail if the child led a group already.
    if current().is_none() {
        command.process_group(0);
    }
    command
}

/// Runs `work` on this thread with the task user's privileges, so that no link can lead to a file
/// that steps cannot open themselves. Calls may be nested. Starting a process inside fails.
pub fn impersonate<T>(work: impl FnOnce() -> T) -> T {
    let _restore = match current() {
        // In a nested call the thread is no longer root, and only the outer call switches back.
        Some(run_as) if rustix::process::geteuid().is_root() => Some(
            run_as
                .assume()
                .expect("`check` has switched to this user before"),
        ),
        _ => None,
    };
    work()
}

/// An unprivileged user as which steps run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunAs {
    pub uid: u32,
    pub gid: u32,
    /// Supplementary groups, such as `docker` or `video`.
    pub groups: Vec<Gid>,
    pub name: String,
    /// The complete environment of its processes.
    pub environment: Vec<(OsString, OsString)>,
}

/// The user that has no privileges on any system.
const NOBODY: &str = "nobody";
const NOBODY_UID: &str = "65534";

impl RunAs {
    /// Finds a user by name or number in `/etc/passwd`. A number needs no entry there.
    pub fn find(requested: &str) -> Result<RunAs, Error> {
        let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
        let found = users.lines().find_map(|line| {
            let fields: Vec<&str> = line.split(':').collect();
            let [name, _, uid, gid, ..] = fields[..] else {
                return None;
            };
            let uid = uid.parse().ok()?;
            let gid = gid.parse().ok()?;
            let is_match = name == requested || requested.parse() == Ok(uid);
            is_match.then(|| RunAs::new(uid, gid, name))
        });
        found
            .or_else(|| {
                let uid = requested.parse().ok()?;
                Some(RunAs::new(uid, uid, requested))
            })
            .ok_or_else(|| Error::new(Code::Usage, format!("user `{requested}` not found")))
    }

    pub fn new(uid: u32, gid: u32, name: &str) -> RunAs {
        let groups = groups_of(name, &fs::read_to_string("/etc/group").unwrap_or_default());
        RunAs {
            uid,
            gid,
            groups,
            name: name.to_owned(),
            environment: Vec::new(),
        }
    }

    /// Finds the user of steps for a worker that runs as `worker_uid`. None means the user of the
    /// worker, which is the default unless that is root.
    pub fn choose(
        requested: Option<&str>,
        worker_uid: Uid,
        data_dir: &Path,
    ) -> Result<Option<RunAs>, Error> {
        let run_as = match requested {
            Some(requested) => RunAs::find(requested)?,
            None if worker_uid.is_root() => {
                RunAs::find(NOBODY).or_else(|_| RunAs::find(NOBODY_UID))?
            }
            None => return Ok(None),
        };

        if run_as.uid == worker_uid.as_raw() {
            return Ok(None);
        }
        if !worker_uid.is_root() {
            let message = "only root can run steps as another user";
            return Err(Error::new(Code::Usage, message).with_help("sudo, or omit --task-user"));
        }
        let Some(inaccessible) = run_as.inaccessible_ancestor(data_dir) else {
            return Ok(Some(run_as));
        };

        let name = &run_as.name;
        let inaccessible = inaccessible.display();
        let message = format!("steps run as user `{name}`, who cannot access {inaccessible}");
        let error = Error::new(Code::Usage, message);
        Err(error
            .with_detail("a worker started as root runs steps as an unprivileged user")
            .with_help(
                "--data /var/lib/dagmar-worker    or another directory that all users can access",
            )
            .with_help("--task-user root    lets steps read and modify all files on this host"))
    }

    /// The outermost directory above `path` that the user cannot enter.
    pub fn inaccessible_ancestor<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        path.ancestors()
            .skip(1)
            .filter(|directory| !self.may_enter(directory))
            .last()
    }

    fn may_enter(&self, directory: &Path) -> bool {
        let Ok(metadata) = fs::metadata(directory) else {
            return false;
        };
        let is_in_group =
            metadata.gid() == self.gid || self.groups.contains(&Gid::from_raw(metadata.gid()));
        let execute_bit = match (metadata.uid() == self.uid, is_in_group) {
            (true, _) => 0o100,
            (false, true) => 0o010,
            (false, false) => 0o001,
        };
        metadata.mode() & execute_bit != 0
    }

    /// Recursively transfers ownership of a directory to the user.
    ///
    /// A running step of the user could replace the entries of a transferred directory with links.
    /// So a directory is transferred only after its content, and is accessed by its descriptor.
    pub fn chown_tree(&self, path: &Path) -> io::Result<()> {
        // Leave a directory alone that the user owns already. A step may have put hard links to
        // other users' files there, and would become their owner.
        if fs::symlink_metadata(path)?.uid() == self.uid {
            return Ok(());
        }
        let user = Some(Uid::from_raw(self.uid));
        let group = Some(Gid::from_raw(self.gid));
        let mut current = match open_directory(CWD, path) {
            Err(Errno::NOTDIR | Errno::LOOP) => {
                return lchown(path, Some(self.uid), Some(self.gid));
            }
            opened => opened?,
        };

        // `levels` leads from `path` down to `current`. Only `current` is open, so that a deep tree
        // cannot use up the descriptors of the worker.
        let mut levels = vec![Level::read(&current)?];
        while let Some(level) = levels.last_mut() {
            if let Some(name) = level.remaining.pop() {
                match open_directory(current.as_fd(), &name) {
                    Ok(child) => {
                        levels.push(Level::read(&child)?);
                        current = child;
                    }
                    Err(Errno::NOTDIR | Errno::LOOP) => {
                        // Even a change to the same owner sets the ctime, which would make a
                        // file of a reused project look modified.
                        let flags = AtFlags::SYMLINK_NOFOLLOW;
                        if statat(&current, &name, flags)?.st_uid != self.uid {
                            chownat(&current, &name, user, group, flags)?;
                        }
                    }
                    Err(errno) => return Err(errno.into()),
                }
                continue;
            }

            // The content of `current` is done. Transfer the directory itself, and go up.
            levels.pop();
            let parent = levels
                .last()
                .map(|parent| parent.reopen_from(&current))
                .transpose()?;
            fchown(&current, user, group)?;
            current = parent.unwrap_or(current);
        }
        Ok(())
    }

    /// Checks that this process can switch to the user.
    pub fn check(&self) -> io::Result<()> {
        self.assume().map(drop)
    }

    /// Gives this thread the privileges of the user, until the result is dropped.
    fn assume(&self) -> io::Result<RestoreRoot> {
        let group = rustix::process::getegid();
        let groups = rustix::process::getgroups()?;
        set_thread_groups(&self.groups)?;
        let restore = RestoreRoot { group, groups };
        // The user ID changes last, since only root may change groups. Only the effective IDs
        // change, which leaves the way back open.
        set_thread_res_gid(None, Gid::from_raw(self.gid), None)?;
        set_thread_res_uid(None, Uid::from_raw(self.uid), None)?;
        Ok(restore)
    }

    /// Turns a forked child into a process of this user, permanently.
    fn drop_privileges(&self) -> io::Result<()> {
        // In the daemon's session the program could type into root's terminal.
        rustix::process::setsid()?;
        let user = Uid::from_raw(self.uid);
        let group = Gid::from_raw(self.gid);
        set_thread_groups(&self.groups)?;
        set_thread_res_gid(group, group, group)?;
        Ok(set_thread_res_uid(user, user, user)?)
    }
}

/// A directory on the way down a tree.
struct Level {
    identity: Stat,
    remaining: Vec<CString>,
}

impl Level {
    fn read(directory: &OwnedFd) -> io::Result<Level> {
        let mut remaining = Vec::new();
        for entry in Dir::read_from(directory)? {
            let entry = entry?;
            if ![c".", c".."].contains(&entry.file_name()) {
                remaining.push(entry.file_name().to_owned());
            }
        }
        Ok(Level {
            identity: fstat(directory)?,
            remaining,
        })
    }

    /// Opens this directory again as the `..` of `child`. Fails if that is another one by now.
    fn reopen_from(&self, child: &OwnedFd) -> io::Result<OwnedFd> {
        let parent = open_directory(child.as_fd(), c"..")?;
        let found = fstat(&parent)?;
        if found.st_dev != self.identity.st_dev || found.st_ino != self.identity.st_ino {
            return Err(io::Error::other("a directory was moved meanwhile"));
        }
        Ok(parent)
    }
}

/// Restores root privileges on a thread when dropped, also after a panic.
struct RestoreRoot {
    group: Gid,
    groups: Vec<Gid>,
}

impl Drop for RestoreRoot {
    fn drop(&mut self) {
        let RestoreRoot { group, groups } = self;
        let restore = set_thread_res_uid(None, Uid::ROOT, None)
            .and_then(|()| set_thread_res_gid(None, *group, None))
            .and_then(|()| set_thread_groups(groups));
        // Only root has a task user, and its real user id stays root.
        restore.expect("root can become root again");
    }
}

/// The groups that have this member in the text of `/etc/group`.
fn groups_of(user: &str, groups: &str) -> Vec<Gid> {
    groups
        .lines()
        .filter_map(|line| group_if_member(user, line))
        .collect()
}

fn group_if_member(user: &str, line: &str) -> Option<Gid> {
    let [_, _, gid, members] = line.split(':').collect::<Vec<_>>()[..] else {
        return None;
    };
    if !members.split(',').any(|name| name == user) {
        return None;
    }
    Some(Gid::from_raw(gid.parse().ok()?))
}

/// Opens a directory, but no link to one.
pub fn open_directory(
    parent_dir: BorrowedFd<'_>,
    name: impl rustix::path::Arg,
) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(parent_dir, name, flags, Mode::empty())
}

pub fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chown_does_not_follow_links() {
        let directory = tempfile::TempDir::new().unwrap();
        let path = |name: &str| directory.path().join(name);
        fs::create_dir_all(path("given/inner")).unwrap();
        fs::write(path("given/inner/file"), "").unwrap();
        fs::write(path("kept"), "").unwrap();
        std::os::unix::fs::symlink("../../kept", path("given/inner/link")).unwrap();
        let own = (rustix::process::geteuid(), rustix::process::getegid());

        // Only root can give files away; anybody else can give them to itself.
        let uid = if own.0.is_root() {
            61_999
        } else {
            own.0.as_raw()
        };

        let gid = if own.0.is_root() {
            61_999
        } else {
            own.1.as_raw()
        };

        let user = RunAs::new(uid, gid, "user");
        user.chown_tree(&path("given")).unwrap();
        let owner = |name: &str| path(name).symlink_metadata().unwrap().uid();
        for name in [
            "given",
            "given/inner",
            "given/inner/file",
            "given/inner/link",
        ] {
            assert_eq!(owner(name), uid, "{name}");
        }
        assert_eq!(owner("kept"), own.0.as_raw());
    }

    #[test]
    fn a_thread_has_the_rights_that_it_entered_or_inherited() {
        let rights = |uid| {
            let user = Some(Arc::new(RunAs::new(uid, uid, "user")));
            Arc::new(StepRights {
                user,
                confinement: None,
            })
        };

        let uid = || current().map(|user| user.uid);
        let _outer = rights(1).enter();
        let inner = rights(2).enter();
        let inherited = inherit(uid);
        drop(inner);
        assert_eq!(uid(), Some(1));
        assert_eq!(std::thread::spawn(inherited).join().unwrap(), Some(2));
    }

    #[test]
    fn a_user_has_the_groups_that_list_it() {
        let groups = "root:x:0:\nvideo:x:44:anna,etl\nadm:x:4:etl2\ndocker:x:999:etl\n";
        assert_eq!(groups_of("etl", groups), [44, 999].map(Gid::from_raw));
    }

    #[test]
    fn users_are_found_by_name_and_number() {
        let root = RunAs::new(0, 0, "root");
        assert_eq!(
            (RunAs::find("root"), RunAs::find("0")),
            (Ok(root.clone()), Ok(root))
        );
        assert_eq!(
            RunAs::find("61999").map(|user| (user.uid, user.gid)),
            Ok((61_999, 61_999))
        );
        assert_eq!(
            RunAs::find("no such"),
            Err(Error::new(Code::Usage, "user `no such` not found"))
        );
    }

    #[test]
    fn a_supplementary_group_may_enter_its_directory() {
        let directory = tempfile::TempDir::new().unwrap();
        set_mode(directory.path(), 0o750).unwrap();
        let owner = fs::metadata(directory.path()).unwrap();
        let mut user = RunAs::new(owner.uid() + 1, owner.gid() + 1, "no such");
        assert!(!user.may_enter(directory.path()));

        user.groups.push(Gid::from_raw(owner.gid()));
        assert!(user.may_enter(directory.path()));
    }
}
