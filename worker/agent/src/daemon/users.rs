//! The user of each namespace: the one that the operator names, or an ID of its own.
//!
//! File permissions keep namespaces apart, so no two may share a user ID, even on different workers
//! of one host. A worker claims an ID by creating a symbolic link, named after the ID, to the
//! namespace's directory.

use std::ops::RangeInclusive;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use dagmar_environment::host::confinement::{ACCOUNT_FILES, Overlay};
use dagmar_environment::host::run_as::{RunAs, set_mode};
use dagmar_environment::task::homes::HOMES_DIR;
use dagmar_storage::files::{AtomicFile, Durability, create_private_dir};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::lease::TenantId;
use dagmar_types::namespace::{Namespace, NamespaceSet};
use rustix::fs::{Access, Mode};
use rustix::process::{Gid, geteuid};

use super::WorkerArguments;
use crate::executor::container_broker::engine_groups;

/// Above the ranges of subordinate IDs and of systemd's containers, and below 2^31.
pub const UIDS_DEFAULT: &str = "1900000000-1999999999";
/// The directory with the claims of all workers of this host.
const HOST_CLAIMS_DIR: &str = "/var/lib/dagmar-uids";
/// The claims are kept here, in the data directory, if [`HOST_CLAIMS_DIR`] is not writable.
const OWN_CLAIMS_DIR: &str = "uids";
/// The file in a tenant's directory that records its user ID, so that the tenant keeps the ID when
/// the range changes or the claims are lost.
const UID_FILE: &str = "uid";
/// The subdirectory of a tenant with its copies of [`ACCOUNT_FILES`].
const ACCOUNTS_DIR: &str = "accounts";
/// The groups that own the devices of GPUs.
const DEVICE_GROUPS: [&str; 2] = ["video", "render"];

pub fn parse_task_user(text: &str) -> Result<(Namespace, String), Error> {
    let (namespace, user) = text.split_once(':').unwrap_or(("", text));
    Ok((Namespace::from_field(namespace)?, user.to_owned()))
}

pub fn parse_uids(text: &str) -> Result<RangeInclusive<u32>, &'static str> {
    text.split_once('-')
        .and_then(|(first, last)| Some(first.parse().ok()?..=last.parse().ok()?))
        .filter(|uids| !uids.is_empty() && !uids.contains(&0) && !uids.contains(&u32::MAX))
        .ok_or("expected a range of user IDs, such as 50000-59999")
}

pub struct TaskUsers {
    /// The user of `default`, and those that `--task-user` names for other namespaces. Empty if
    /// steps run as the user of the worker.
    named: SortedMap<Namespace, RunAs>,
    uids: RangeInclusive<u32>,
    data_dir: Box<Path>,
}

impl TaskUsers {
    pub fn new(arguments: &WorkerArguments, data_dir: &Path) -> Result<TaskUsers, Error> {
        let mut requested: SortedMap<_, _> = arguments.task_user.iter().cloned().collect();
        let choose = |name: Option<String>| RunAs::choose(name.as_deref(), geteuid(), data_dir);
        let default = choose(requested.remove(&Namespace::DEFAULT))?;
        let named = default
            .map(|user| (Namespace::DEFAULT, user))
            .into_iter()
            .collect();
        let mut users = TaskUsers {
            named,
            uids: arguments.namespace_uids.clone(),
            data_dir: data_dir.into(),
        };
        for (namespace, name) in requested {
            match choose(Some(name))? {
                Some(user) if users.can_separate() => users.add(namespace, user)?,
                _ => return Err(cannot_separate()),
            }
        }

        if users.can_separate() {
            rustix::process::umask(Mode::from_bits_retain(0o027));
        } else {
            tracing::warn!("steps run as the same user as the worker and can read its files");
        }
        Ok(users)
    }

    /// The files of a namespace belong to its user and its primary group, so neither may be shared.
    fn add(&mut self, namespace: Namespace, user: RunAs) -> Result<(), Error> {
        let shares_id = |other: &RunAs| other.uid == user.uid || other.gid == user.gid;
        if let Some((other, _)) = self.named.iter().find(|(_, other)| shares_id(other)) {
            let message = format!(
                "the namespaces `{other}` and `{namespace}` have the same user or primary group"
            );
            return Err(Error::new(Code::Usage, message)
                .with_help(format!("omitting `--task-user {namespace}:{}`", user.name)));
        }
        self.named.insert(namespace, user);
        Ok(())
    }

    /// Whether this worker runs steps as other users, and can thus give each namespace its own.
    pub fn can_separate(&self) -> bool {
        !self.named.is_empty()
    }

    /// The namespaces that this worker serves, given its `--namespace` flags. A worker that cannot
    /// separate namespaces serves only one, unless `--mix-namespaces` sets `may_mix`.
    pub fn served_namespaces(
        &self,
        requested: &[Namespace],
        may_mix: bool,
    ) -> Result<NamespaceSet, Error> {
        let wanted = NamespaceSet::named_or_all(requested.to_vec());
        match &wanted {
            _ if may_mix || self.can_separate() => Ok(wanted),
            NamespaceSet::All => Ok(NamespaceSet::single(Namespace::DEFAULT)),
            NamespaceSet::Only(names) if names.len() == 1 => Ok(wanted),
            NamespaceSet::Only(_) => Err(cannot_separate()),
        }
    }

    /// The user of the tenant in `root`; None if its steps run as the worker's own user.
    pub fn user_for(&self, id: &TenantId, root: &Path) -> Result<Option<RunAs>, Error> {
        let mut user = match self.named.get(&id.namespace()) {
            Some(user) => user.clone(),
            None if self.can_separate() => self.allocate(&id.namespace(), root)?,
            None => return Ok(None),
        };

        if id.is_confined() {
            // These groups would give access to the files of other namespaces, directly or through
            // root.
            let mut forbidden: Vec<u32> = self.named.values().map(|other| other.gid).collect();
            forbidden.extend(group_ids(&["root", "docker"]).chain(engine_groups()));
            user.groups
                .retain(|group| !forbidden.contains(&group.as_raw()));
        }

        user.check().map_err(|error| {
            Error::new(
                Code::Usage,
                format!("cannot switch to user `{}`: {error}", user.name),
            )
            .with_help("granting the worker the capabilities CAP_SETUID and CAP_SETGID")
        })?;
        Ok(Some(user))
    }

    /// Writes copies of the host's account files with an entry for an allocated user, which
    /// programs such as `whoami` and `ssh` need. Returns the overlays that mount them for steps.
    pub fn write_account_files(
        &self,
        id: &TenantId,
        user: &RunAs,
        root: &Path,
    ) -> io::Result<Vec<Overlay>> {
        if self.named.contains_key(&id.namespace()) {
            return Ok(Vec::new());
        }
        let RunAs { name, uid, gid, .. } = user;
        let home = root.join(HOMES_DIR);
        // In the order of `ACCOUNT_FILES`.
        let entries = [
            (
                "passwd",
                format!("{name}:x:{uid}:{gid}::{}:/bin/sh", home.display()),
            ),
            ("group", format!("{name}:x:{gid}:")),
        ];
        fs::create_dir_all(root.join(ACCOUNTS_DIR))?;
        let mut overlays = Vec::new();
        for (original, (file, entry)) in ACCOUNT_FILES.into_iter().zip(entries) {
            let Ok(text) = fs::read_to_string(original) else {
                continue;
            };
            let copy = root.join(ACCOUNTS_DIR).join(file);
            let text = format!("{entry}\n{text}");
            // Adopted steps keep the version that they have mounted.
            AtomicFile::write(&copy, text.as_bytes(), Durability::None)?;
            set_mode(&copy, 0o644)?;
            overlays.push(Overlay::new(&copy, original)?);
        }
        Ok(overlays)
    }

    /// Creates the directory in which this worker keeps its claims, and returns it.
    fn create_claims_dir(&self) -> Result<PathBuf, Error> {
        let host_claims = Path::new(HOST_CLAIMS_DIR);
        let is_host_writable = create_private_dir(host_claims).is_ok()
            && rustix::fs::access(host_claims, Access::WRITE_OK).is_ok();
        let claims = if is_host_writable {
            host_claims.to_owned()
        } else {
            self.data_dir.join(OWN_CLAIMS_DIR)
        };
        create_private_dir(&claims)?;
        Ok(claims)
    }

    /// Makes up a user for a namespace that has no named one. Its user and group IDs are equal.
    fn allocate(&self, namespace: &Namespace, root: &Path) -> Result<RunAs, Error> {
        let claims = self.create_claims_dir()?;
        let accounts = ACCOUNT_FILES.into_iter().flat_map(ids_in).map(|(_, id)| id);
        let taken = accounts
            .chain(self.named.values().flat_map(|user| [user.uid, user.gid]))
            .collect();
        let uid = claim(&claims, root, &self.uids, &taken)
            .map_err(|error| Error::storage("write to", &claims, &error))?;
        let user = uid.map(|uid| RunAs::new(uid, uid, &format!("dagmar-{namespace}")));
        let Some(mut user) = user.filter(|user| user.check().is_ok()) else {
            // The ID may not exist, as in a Linux user namespace that maps only a few. Forget it,
            // so that a restart with another range picks a new one.
            let _ = fs::remove_file(root.join(UID_FILE));
            let message = format!("no user ID is available for the namespace `{namespace}`");
            return Err(Error::new(Code::Usage, message)
                .with_help("starting the worker with another range in --namespace-uids"));
        };

        if let Some(closed) = user.inaccessible_ancestor(&self.data_dir) {
            let closed = closed.display();
            let message = format!("the user of the namespace `{namespace}` cannot access {closed}");
            return Err(Error::new(Code::Usage, message).with_help(format!("chmod o+x {closed}")));
        }
        user.groups = group_ids(&DEVICE_GROUPS).map(Gid::from_raw).collect();
        Ok(user)
    }
}

fn cannot_separate() -> Error {
    Error::new(Code::Usage, "this worker can serve only one namespace")
        .with_detail("its steps run as the worker's own user, so it cannot keep them apart")
        .with_help("--namespace NAME    once, and a separate worker for each other namespace")
        .with_help("running the worker as root, with a task user other than root")
}

/// Takes an ID for the tenant in `root`, the same one each time. None if the range is used up.
fn claim(
    claims: &Path,
    root: &Path,
    range: &RangeInclusive<u32>,
    taken: &SortedSet<u32>,
) -> io::Result<Option<u32>> {
    let file = root.join(UID_FILE);
    let earlier = fs::read_to_string(&file)
        .ok()
        .and_then(|text| text.parse().ok());

    // The search starts at a hash of the directory and wraps around. This makes a collision
    // unlikely even between workers that cannot see each other's claims.
    let [a, b, c, d, ..] = Digest::of(root.as_os_str().as_encoded_bytes()).0;
    let first = *range.start();
    let last = *range.end();
    let start = first + u32::from_le_bytes([a, b, c, d]) % (last - first + 1);
    let candidates = earlier.into_iter().chain(start..=last).chain(first..start);
    for uid in candidates.filter(|uid| !taken.contains(uid)) {
        let link = claims.join(uid.to_string());
        // Creating a link is atomic. If it exists, its target says whether the claim is ours.
        match symlink(root, &link) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created.and_then(|()| fs::File::open(claims)?.sync_all())?,
        }
        if fs::read_link(&link)? == root {
            if earlier != Some(uid) {
                AtomicFile::write(&file, uid.to_string().as_bytes(), Durability::Full)?;
            }
            return Ok(Some(uid));
        }
    }
    Ok(None)
}

fn group_ids(names: &[&str]) -> impl Iterator<Item = u32> {
    let groups = ids_in("/etc/group").into_iter();
    groups
        .filter(|(name, _)| names.contains(&name.as_str()))
        .map(|(_, id)| id)
}

/// The names and IDs in `/etc/passwd` or `/etc/group`.
fn ids_in(file: &str) -> Vec<(String, u32)> {
    fs::read_to_string(file)
        .unwrap_or_default()
        .lines()
        .filter_map(parse_name_and_id)
        .collect()
}

fn parse_name_and_id(line: &str) -> Option<(String, u32)> {
    let mut fields = line.split(':');
    Some((fields.next()?.to_owned(), fields.nth(1)?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn without_users() -> TaskUsers {
        TaskUsers {
            named: SortedMap::new(),
            uids: 1..=1,
            data_dir: Path::new("/").into(),
        }
    }

    #[test]
    fn tenants_keep_their_ids_and_never_share_one() {
        let [claims, lost, a, b, c] = [(); 5].map(|()| TempDir::new().unwrap());
        let take = |claims: &TempDir, root: &TempDir, range| {
            claim(claims.path(), root.path(), &range, &[11].into()).unwrap()
        };
        let [first, second, third] = [&a, &b, &c].map(|root| take(&claims, root, 10..=12));
        assert_eq!(
            (SortedSet::from([first, second]), third),
            ([Some(10), Some(12)].into(), None)
        );
        assert_eq!(take(&claims, &a, 10..=12), first);
        assert_eq!(take(&lost, &b, 20..=29), second);
    }

    #[test]
    fn a_worker_without_a_task_user_serves_one_namespace() {
        let names = |text: &str| Vec::from_iter(text.split_whitespace().flat_map(Namespace::parse));
        for (requested, expected) in [("", Some("default")), ("ml", Some("ml")), ("ml etl", None)] {
            let served = without_users().served_namespaces(&names(requested), false);
            assert_eq!(
                served
                    .ok()
                    .map(|namespaces| namespaces.to_field().join(" "))
                    .as_deref(),
                expected
            );
        }
    }

    #[test]
    fn namespaces_share_neither_a_user_nor_a_group() {
        let mut users = without_users();
        let added = [("a", 1, 1), ("b", 1, 2), ("c", 2, 1), ("d", 2, 2)]
            .map(|(name, uid, gid)| users.add(name.parse().unwrap(), RunAs::new(uid, gid, name)));
        assert_eq!(
            added.map(|result| result.is_ok()),
            [true, false, false, true]
        );
    }
}
