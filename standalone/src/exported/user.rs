//! A home and a name for the user of a container.
//!
//! Kubernetes and ECS can run an image as a user ID that it does not know. That user has no name,
//! and `/` as its home, so libraries fail when they ask for the one or write a cache to the other.

use std::ffi::OsString;
use std::path::Path;

use dagmar_daemon::user;
use dagmar_storage::files::create_private_dir;
use dagmar_types::error::Error;
use rustix::fs::{Access, access};

/// The variables that steps need in place of those of this process. `spare_home` is created if the
/// user has no writable home.
pub fn missing_variables(spare_home: &Path) -> Result<Vec<(OsString, OsString)>, Error> {
    let mut variables = Vec::new();
    let is_writable = |home: OsString| access(home, Access::WRITE_OK).is_ok();
    if !std::env::var_os("HOME").is_some_and(is_writable) {
        create_private_dir(spare_home)?;
        variables.push(("HOME".into(), spare_home.into()));
    }
    for name in ["USER", "LOGNAME"] {
        if std::env::var_os(name).is_none() {
            variables.push((name.into(), user::name().into()));
        }
    }
    Ok(variables)
}
