//! The user of a container. An image does not know the users of the host, but programs look up
//! their own name and home, so the container gets account files that have them.

use std::{env, io};

use rustix::process::{getegid, geteuid, getgroups};
use serde::{Deserialize, Serialize};

use super::engine::Engine;
use super::mounts::{Mount, Source};
use super::private_files::PrivateFiles;
use crate::host::run_as::RunAs;

const SYSTEM_USERS: &str = "root:x:0:0::/root:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n";
const SYSTEM_GROUPS: &str = "root:x:0:\nnogroup:x:65534:\n";
/// The longest path on Linux.
const HOME_BYTES_MAX: usize = 4_096;

#[derive(Clone, Serialize, Deserialize)]
pub struct ContainerUser {
    pub(crate) name: String,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Supplementary groups.
    pub(crate) groups: Vec<u32>,
}

impl ContainerUser {
    pub fn of_namespace(user: &RunAs) -> ContainerUser {
        ContainerUser {
            name: user.name.clone(),
            uid: user.uid,
            gid: user.gid,
            groups: user.groups.iter().map(|group| group.as_raw()).collect(),
        }
    }

    pub(super) async fn of_this_process(engine: &Engine) -> ContainerUser {
        // A rootless engine maps its user to root, and maps none of that user's other groups.
        if !geteuid().is_root() && engine.is_rootless().await {
            return ContainerUser {
                name: own_name(),
                uid: 0,
                gid: 0,
                groups: Vec::new(),
            };
        }
        let groups = getgroups().unwrap_or_default();
        ContainerUser {
            name: own_name(),
            uid: geteuid().as_raw(),
            gid: getegid().as_raw(),
            groups: groups.iter().map(|group| group.as_raw()).collect(),
        }
    }

    /// Writes `/etc/passwd` and `/etc/group` for the container, and returns their mounts.
    pub(super) fn accounts(&self, home: &str, files: &PrivateFiles) -> io::Result<Vec<Mount>> {
        let ContainerUser { name, uid, gid, .. } = self;
        // A step chooses `home`, and must not add accounts or make the broker write a large file.
        let is_field = home.len() <= HOME_BYTES_MAX && !home.contains([':', '\n']);
        let home = if is_field { home } else { "/" };
        // A lookup finds the first line with an ID, so the user also wins over root.
        let users = format!("{name}:x:{uid}:{gid}::{home}:/bin/sh\n{SYSTEM_USERS}");
        let groups = format!("{name}:x:{gid}:\n{SYSTEM_GROUPS}");

        let mut mounts = Vec::new();
        for (file, content) in [("passwd", users), ("group", groups)] {
            mounts.push(Mount {
                source: Source::Host(files.add_file(file, &content)?),
                target: format!("/etc/{file}").into(),
                is_read_only: true,
            });
        }
        Ok(mounts)
    }
}

pub(super) fn own_name() -> String {
    let uid = geteuid().as_raw().to_string();
    match RunAs::find(&uid) {
        Ok(user) if user.name != uid => user.name,
        // The users of a directory service, such as LDAP, are not in `/etc/passwd`.
        _ => env::var("USER").unwrap_or_else(|_| "dagmar".to_owned()),
    }
}
