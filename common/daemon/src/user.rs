//! The operating system user of this process.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

use dagmar_types::context::Submitter;
use rustix::process::geteuid;

const NAME_FIELD: usize = 0;
const UID_FIELD: usize = 2;
const HOME_FIELD: usize = 5;

/// The name of the effective user, or else its number. Never `$USER`, which anybody can set.
pub fn name() -> &'static str {
    static NAME: LazyLock<String> = LazyLock::new(|| {
        let uid = geteuid().as_raw();
        passwd_field(uid, NAME_FIELD)
            .or_else(name_in_directory_service)
            .unwrap_or_else(|| uid.to_string())
    });
    &NAME
}

/// The user who called `sudo`, if this process runs as root through it.
pub fn sudo_caller() -> Option<u32> {
    let caller = std::env::var("SUDO_UID").ok()?.parse().ok()?;
    geteuid().is_root().then_some(caller)
}

/// The effective user, and the caller of `sudo`.
pub fn own_ids() -> Vec<u32> {
    let mut ids = vec![geteuid().as_raw()];
    ids.extend(sudo_caller());
    ids
}

/// The home directory of a user, whatever `$HOME` says.
pub fn home_of(uid: u32) -> Option<PathBuf> {
    passwd_field(uid, HOME_FIELD).map(PathBuf::from)
}

fn passwd_field(uid: u32, index: usize) -> Option<String> {
    let uid = uid.to_string();
    let passwd = fs::read_to_string("/etc/passwd").ok()?;
    let entry = passwd
        .lines()
        .find(|line| line.split(':').nth(UID_FIELD) == Some(uid.as_str()))?;
    entry.split(':').nth(index).map(str::to_owned)
}

/// A static binary cannot load the modules for LDAP and the like, but the system's `id` can.
fn name_in_directory_service() -> Option<String> {
    let output = Command::new("/usr/bin/id")
        .arg("-un")
        .env_clear()
        .output()
        .ok()?;
    if !output.status.success() {
        return None;
    }
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// This user as the submitter of a run.
pub fn submitter() -> Submitter {
    Submitter {
        name: name().to_owned(),
        role: String::new(),
    }
}
