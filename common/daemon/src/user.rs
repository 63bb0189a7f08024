//! The operating system user of this process.

use std::fs;
use std::process::Command;
use std::sync::LazyLock;

use dagmar_common::context::Submitter;
use rustix::process::geteuid;

/// The name of the effective user, or else its number. Never `$USER`, which anybody can set.
pub fn name() -> &'static str {
    static NAME: LazyLock<String> = LazyLock::new(|| {
        let uid = geteuid().as_raw().to_string();
        let passwd = fs::read_to_string("/etc/passwd").unwrap_or_default();
        let entry = passwd
            .lines()
            .find(|line| line.split(':').nth(2) == Some(uid.as_str()));
        let listed = entry
            .and_then(|line| line.split(':').next())
            .map(str::to_owned);
        listed.or_else(name_in_directory_service).unwrap_or(uid)
    });
    &NAME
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
