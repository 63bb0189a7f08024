//! The operating system user of this process.

use std::sync::LazyLock;
use std::{env, fs};

use dagmar_common::context::Submitter;
use rustix::process::geteuid;

/// The name in `/etc/passwd`. Users of a directory service or of a container may have no entry there;
/// they get `$USER`, or else their number.
pub fn name() -> &'static str {
    static NAME: LazyLock<String> = LazyLock::new(|| {
        let uid = geteuid().as_raw().to_string();
        let passwd = fs::read_to_string("/etc/passwd").unwrap_or_default();
        let entry = passwd.lines().find(|line| line.split(':').nth(2) == Some(uid.as_str()));
        let listed = entry.and_then(|line| line.split(':').next()).map(str::to_owned);
        listed.or_else(|| env::var("USER").ok().filter(|name| !name.is_empty())).unwrap_or(uid)
    });
    &NAME
}

/// This user as the submitter of a run.
pub fn submitter() -> Submitter {
    Submitter { name: name().to_owned(), role: String::new() }
}
