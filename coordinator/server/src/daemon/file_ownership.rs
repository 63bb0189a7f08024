//! Fixes file ownership after root has run a command in a data directory, so that the service can
//! still open all of its files.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dagmar_access::auth::authority;
use dagmar_api::client::connection::CERTIFICATE_FILE;
use dagmar_types::error::Error;
use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, chownat, fstat, openat};
use rustix::io::Errno;
use rustix::process::{Gid, Uid, geteuid};

use super::{CoordinatorAction, CoordinatorArguments};

/// The user of the shipped systemd unit.
const SERVICE_USER: &str = "dagmar";
/// What a data directory may contain before its first start, besides the CA.
const BEFORE_FIRST_START: [&str; 4] = [".gitignore", "lost+found", "token", CERTIFICATE_FILE];

/// The user who gets the files that root leaves in a data directory.
pub struct DataOwner {
    ids: OwnerIds,
    /// The data directory, or the topmost directory that is created for it.
    top_dir: PathBuf,
}

struct OwnerIds {
    user: Uid,
    group: Gid,
}

impl DataOwner {
    /// Finds the user who should own the files; `None` if they stay as they are. Call it before the
    /// data directory is created.
    ///
    /// If the directory belongs to a user other than root, that user is the owner. Otherwise files
    /// change hands only when `init` or `restore` prepares a new directory for a service. It goes
    /// to the owner of its parent or, if that is root, to the service user.
    pub fn find(arguments: &CoordinatorArguments) -> Option<DataOwner> {
        if !geteuid().is_root() {
            return None;
        }
        let data_dir = &arguments.data;
        let data_dir = data_dir
            .canonicalize()
            .or_else(|_| std::path::absolute(data_dir))
            .ok()?;
        let top_dir = data_dir
            .ancestors()
            .take_while(|path| !path.exists())
            .last()
            .unwrap_or(&data_dir);
        let is_new = match &arguments.action {
            Some(CoordinatorAction::Init) => is_unused(&data_dir, None),
            Some(CoordinatorAction::Restore(options)) => {
                is_unused(&data_dir, Path::new(&options.from).file_name())
            }
            _ => false,
        };

        let ids = match non_root_owner(&data_dir) {
            Some(ids) => ids,
            None if is_new => top_dir
                .parent()
                .and_then(non_root_owner)
                .or_else(service_user)?,
            None => return None,
        };
        Some(DataOwner {
            ids,
            top_dir: top_dir.to_owned(),
        })
    }

    /// Gives the owner everything in the directory that belongs to root.
    pub fn chown_files(&self) -> Result<(), Error> {
        self.chown_recursive(CWD, &self.top_dir).map_err(|error| {
            let user = self.ids.user.as_raw();
            let top_dir = self.top_dir.display();
            Error::storage("change the owner of", &self.top_dir, &error.into())
                .with_help(format!("chown -R {user} {top_dir}"))
        })
    }

    /// The owner can modify the directory meanwhile, and could plant a link to one of root's files
    /// elsewhere in order to be given that file. So this works on open descriptors, follows no
    /// symbolic link, and skips files with several hard links.
    fn chown_recursive(&self, parent: BorrowedFd<'_>, name: &Path) -> Result<(), Errno> {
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
                if let Some(name) =
                    name.filter(|child_name| ![".", "..", "lost+found"].contains(child_name))
                {
                    self.chown_recursive(entry.as_fd(), Path::new(name))?;
                }
            }
        }

        if status.st_uid == 0 && (is_directory || status.st_nlink == 1) {
            chownat(
                &entry,
                "",
                Some(self.ids.user),
                Some(self.ids.group),
                AtFlags::EMPTY_PATH,
            )?;
        }
        Ok(())
    }
}

/// Whether a directory holds nothing but what an operator puts there before the first start. Root's
/// other files are never given away.
fn is_unused(data_dir: &Path, backup: Option<&OsStr>) -> bool {
    let is_expected = |name: OsString| {
        let mut expected = authority::FILES.iter().chain(&BEFORE_FIRST_START);
        expected.any(|allowed| name == **allowed) || backup == Some(&*name)
    };
    let Ok(entries) = fs::read_dir(data_dir) else {
        return true;
    };
    entries
        .flatten()
        .all(|entry| is_expected(entry.file_name()))
}

/// None for root, and for a path that does not exist.
fn non_root_owner(path: &Path) -> Option<OwnerIds> {
    let metadata = fs::metadata(path)
        .ok()
        .filter(|metadata| metadata.uid() != 0)?;
    Some(OwnerIds {
        user: Uid::from_raw(metadata.uid()),
        group: Gid::from_raw(metadata.gid()),
    })
}

fn service_user() -> Option<OwnerIds> {
    let users = fs::read_to_string("/etc/passwd").ok()?;
    users.lines().find_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        let [SERVICE_USER, _, user, group, ..] = fields[..] else {
            return None;
        };
        Some(OwnerIds {
            user: Uid::from_raw(user.parse().ok()?),
            group: Gid::from_raw(group.parse().ok()?),
        })
    })
}
