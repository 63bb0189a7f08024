//! Files and directories that only their owner can access, regardless of the umask.
//!
//! This also decides whose `.dagmar` directory this process may use, including under `sudo`.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use dagmar_daemon::user::sudo_caller;
use dagmar_types::error::{Code, Error};

/// Creates a directory with mode 0700; an existing one is left as it is.
pub fn make_directory(path: &Path) -> Result<(), Error> {
    let created = match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(()),
        created => created,
    };
    created.map_err(|error| Error::storage("create", path, &error))
}

/// Opens a file to append to it, and creates it with mode 0600 if necessary.
pub fn open(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options
        .create(true)
        .read(true)
        .append(true)
        .mode(0o600)
        .open(path)
}

/// Refuses a state directory of another user: `resume` executes what is written there, so its
/// owner could run commands as this user. Other users' access to a directory of ours is removed.
pub fn check_owner(directory: &Path) -> Result<(), Error> {
    // Check the owners of both a symlink and its target.
    for metadata in [fs::symlink_metadata(directory), fs::metadata(directory)] {
        let metadata = match metadata {
            Ok(metadata) => metadata,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(Error::storage("inspect", directory, &error)),
        };

        let own_uid = rustix::process::geteuid().as_raw();
        if metadata.uid() != own_uid && sudo_caller() != Some(metadata.uid()) {
            return Err(foreign_directory(directory, metadata.uid(), own_uid));
        }
        if metadata.is_dir() && metadata.mode() & 0o077 != 0 {
            // Some file systems have no modes, and some are read-only.
            let _ = fs::set_permissions(directory, Permissions::from_mode(0o700));
        }
    }
    Ok(())
}

fn foreign_directory(directory: &Path, owner: u32, own_uid: u32) -> Error {
    let message = format!(
        "{} belongs to user {owner}, but you are user {own_uid}",
        directory.display()
    );
    Error::new(Code::Forbidden, message)
        .with_detail("Dagmar does not read or resume another user's runs")
        .with_help(format!(
            "sudo -u '#{owner}' dagmar …    to use that user's runs"
        ))
        .with_help(format!(
            "docker run --user {owner} …    to do so in a container"
        ))
        .with_help(format!(
            "export DAGMAR_DIR=.dagmar-{own_uid}    for your own runs in a shared directory"
        ))
}

/// Makes the `sudo` caller the owner of the files that this process creates, if that user owns
/// `directory`: otherwise one `sudo dagmar run` would lock the user out. Call it before any thread
/// exists. Tasks run as root, and this process can read what root can read.
pub fn act_as_sudo_caller(directory: &Path) {
    let (Some(caller), Ok(metadata)) = (sudo_caller(), fs::metadata(directory)) else {
        return;
    };
    if metadata.uid() != caller {
        return;
    }

    // SAFETY: the calls take only integers, and change only the filesystem identity of this thread
    // and its future children.
    unsafe {
        libc::setfsgid(metadata.gid());
        libc::setfsuid(caller);
    }

    // Restore the file capabilities that `setfsuid` has dropped.
    if let Ok(mut sets) = rustix::thread::capabilities(None) {
        sets.effective = sets.permitted;
        let _ = rustix::thread::set_capabilities(None, sets);
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn only_the_owner_has_access() {
        let temp = TempDir::new().unwrap();
        let dir = temp.path().join("d");
        let file = temp.path().join("d/f");
        assert_eq!(check_owner(&dir), Ok(()));
        make_directory(&dir).unwrap();
        drop(open(&file).unwrap());
        let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o777;
        assert_eq!((mode(&dir), mode(&file)), (0o700, 0o600));
        fs::set_permissions(&dir, Permissions::from_mode(0o775)).unwrap();
        assert_eq!((check_owner(&dir), mode(&dir)), (Ok(()), 0o700));
    }

    #[test]
    fn a_directory_of_another_user_is_refused_with_a_hint() {
        let error = foreign_directory(Path::new("/srv/x/.dagmar"), 1_000, 0);
        assert_eq!(error.code, Code::Forbidden);
        assert!(
            error
                .help
                .iter()
                .any(|help| help.contains("DAGMAR_DIR=.dagmar-0"))
        );
    }
}
