//! Fixes file ownership after root has run a command in a data directory, so that the service can
//! still open all of its files.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dagmar_client::connection::CERTIFICATE;
use dagmar_common::error::Error;
use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, chownat, fstat, openat};
use rustix::io::Errno;
use rustix::process::{Gid, Uid, geteuid};

use super::{CoordinatorAction, CoordinatorArguments};
use crate::auth::authority;

/// The user of the shipped systemd unit.
const SERVICE_USER: &str = "dagmar";
/// What a data directory may contain before its first start, besides the CA.
const BEFORE_FIRST_START: [&str; 4] = [".gitignore", "lost+found", "token", CERTIFICATE];

/// The user who gets the files that root leaves in a data directory.
pub struct Owner {
    ids: (Uid, Gid),
    /// The data directory, or the topmost directory that is created for it.
    top: PathBuf,
}

impl Owner {
    /// Finds the owner before the data directory is created; None if files stay as they are.
    ///
    /// That is the directory's owner. A new directory of root, which `init` or `restore` prepares
    /// for a service, goes to the owner of its parent, or else to the service user.
    pub fn find(arguments: &CoordinatorArguments) -> Option<Owner> {
        if !geteuid().is_root() {
            return None;
        }
        let data = &arguments.data;
        let data = data.canonicalize().or_else(|_| std::path::absolute(data)).ok()?;
        let top = data.ancestors().take_while(|path| !path.exists()).last().unwrap_or(&data);
        let is_new = match &arguments.action {
            Some(CoordinatorAction::Init) => is_unused(&data, None),
            Some(CoordinatorAction::Restore { from }) => {
                is_unused(&data, Path::new(from).file_name())
            }
            _ => false,
        };
        let heir = || top.parent().and_then(owner_of).or_else(service_user).filter(|_| is_new);
        Some(Owner { ids: owner_of(&data).or_else(heir)?, top: top.to_owned() })
    }

    /// Gives the owner everything in the directory that belongs to root.
    pub fn take_files(&self) -> Result<(), Error> {
        self.take(CWD, &self.top).map_err(|error| {
            let (user, top) = (self.ids.0.as_raw(), self.top.display());
            Error::storage("change the owner of", &self.top, &error.into())
                .with_help(format!("chown -R {user} {top}"))
        })
    }

    /// The owner can change the directory meanwhile, so this works on open files, and follows
    /// neither symbolic links nor hard links to files elsewhere.
    fn take(&self, parent: BorrowedFd<'_>, name: &Path) -> Result<(), Errno> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let entry = match openat(parent, name, flags, Mode::empty()) {
            Err(Errno::NOENT) => return Ok(()),
            opened => opened?,
        };
        let status = fstat(&entry)?;
        let is_directory = FileType::from_raw_mode(status.st_mode) == FileType::Directory;
        if is_directory {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
            for child in Dir::new(openat(&entry, ".", flags, Mode::empty())?)? {
                let child = child?;
                let name = child.file_name().to_str().ok();
                if let Some(name) = name.filter(|it| ![".", "..", "lost+found"].contains(it)) {
                    self.take(entry.as_fd(), Path::new(name))?;
                }
            }
        }
        if status.st_uid == 0 && (is_directory || status.st_nlink == 1) {
            chownat(&entry, "", Some(self.ids.0), Some(self.ids.1), AtFlags::EMPTY_PATH)?;
        }
        Ok(())
    }
}

/// Whether a directory holds nothing but what an operator puts there before the first start. Root's
/// other files are never given away.
fn is_unused(data: &Path, backup: Option<&OsStr>) -> bool {
    let is_expected = |name: OsString| {
        let mut expected = authority::FILES.iter().chain(&BEFORE_FIRST_START);
        expected.any(|it| name == **it) || backup == Some(&*name)
    };
    fs::read_dir(data).into_iter().flatten().flatten().all(|entry| is_expected(entry.file_name()))
}

/// None for root, and for a path that does not exist.
fn owner_of(path: &Path) -> Option<(Uid, Gid)> {
    let found = fs::metadata(path).ok().filter(|found| found.uid() != 0)?;
    Some((Uid::from_raw(found.uid()), Gid::from_raw(found.gid())))
}

fn service_user() -> Option<(Uid, Gid)> {
    fs::read_to_string("/etc/passwd").ok()?.lines().find_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        let [SERVICE_USER, _, user, group, ..] = fields[..] else { return None };
        Some((Uid::from_raw(user.parse().ok()?), Gid::from_raw(group.parse().ok()?)))
    })
}
