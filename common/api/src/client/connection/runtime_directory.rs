//! The user's private directory for sockets and tokens: in `XDG_RUNTIME_DIR`, or else in `/tmp`.

use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use dagmar_types::error::{Code, Error};

/// The private directory of this user for sockets and tokens.
pub fn runtime_directory() -> Result<PathBuf, Error> {
    let uid = rustix::process::geteuid().as_raw();
    let configured = std::env::var_os("XDG_RUNTIME_DIR")
        .map(PathBuf::from)
        .filter(|dir| dir.is_absolute() && dir.is_dir())
        .map(|dir| dir.join("dagmar"));
    // A runtime directory that is not writable is skipped.
    if let Some(dir) = configured
        && make_private(&dir, uid).is_ok()
    {
        return Ok(dir);
    }
    let dir = PathBuf::from(format!("/tmp/dagmar-{uid}"));
    make_private(&dir, uid)?;
    Ok(dir)
}

/// Creates a private directory, or checks that an existing one is private and ours.
fn make_private(dir: &Path, uid: u32) -> Result<(), Error> {
    match std::fs::DirBuilder::new().mode(0o700).create(dir) {
        Ok(()) => return Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
        Err(error) => return Err(Error::storage("create", dir, &error)),
    }

    // In `/tmp`, another user may have created this name first, possibly as a symbolic link.
    let metadata =
        std::fs::symlink_metadata(dir).map_err(|e| Error::storage("inspect", dir, &e))?;
    if metadata.is_dir() && metadata.uid() == uid && metadata.mode() & 0o077 == 0 {
        return Ok(());
    }

    let name = dir.display();
    Err(Error::new(
        Code::Forbidden,
        format!("{name} is not a private directory of this user"),
    )
    .with_detail("other users could replace the sockets and tokens in it")
    .with_help("set XDG_RUNTIME_DIR to a private directory of this user")
    .with_help(format!("chmod 700 {name}    if you own the directory")))
}
