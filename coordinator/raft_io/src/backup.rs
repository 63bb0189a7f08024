//! Backups of the state: one snapshot file each, in the shared store.
//!
//! The leader writes one every few seconds if the state has changed. They are for the loss of all
//! coordinators' disks, after which `dagmar coordinator restore` starts from the newest.
//!
//! A cluster holds a lease on its store, and each restore that takes the store over begins a new
//! epoch. A backup refers to the definitions of deployed pipelines only by hash.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io};

use dagmar_automation::deployment::Templates;
use dagmar_daemon::clock;
use dagmar_raft::replica::SnapshotMeta;
use dagmar_raft::replica::durable::BOOTSTRAP;
use dagmar_state_machine::State;
use dagmar_state_machine::stored::FrozenState;
use dagmar_state_types::stored::RestoreError;
use dagmar_storage::epochs::{BACKUPS_DIR, StoreLease};
use dagmar_storage::{SharedStore, files};
use dagmar_types::collections::SortedSet;
use dagmar_types::envelope::EnvelopeError;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{ClusterId, Digest, LogIndex};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{BootTime, Span, WallTime};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::driver::snapshot_writer;
use crate::handle::DriverHandle;
use crate::replay::{self, RestoreFailure};
use crate::store::{LocalSnapshots, StoreError, older_snapshot_version};

/// The backup interval, which bounds the work lost if all disks fail.
const BACKUP_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a backup, as a multiple of its duration, so a large state is written less often.
const IDLE_TO_WORK_RATIO: u32 = 20;
/// Caps that pause: an upload that hangs for a minute would otherwise cause one of twenty minutes.
const BACKUP_INTERVAL_MAX: Duration = Duration::from_secs(30);
const RETAINED_BACKUPS: usize = 10;
/// How long a stopping coordinator waits for its last backup.
const LAST_BACKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Writes a state to a file in `directory`.
pub fn write_backup(frozen: FrozenState, directory: &Path) -> Result<PathBuf, Error> {
    // A restored state starts a new log, so the term and the members do not matter.
    let index = frozen.last_applied();
    let (_, term) = BOOTSTRAP;
    let meta = SnapshotMeta {
        index,
        term,
        ..SnapshotMeta::default()
    };
    files::create_dir_all(directory)?;
    let snapshots = LocalSnapshots::new(directory, ClusterId::default());
    let path = snapshots.file(&meta);
    snapshot_writer::write(frozen, meta, Box::new(snapshots))
        .map_err(|error| Error::new(Code::Storage, "cannot write the backup").caused_by(error))?;
    Ok(path)
}

/// Keeps backups of a cluster in its shared store.
pub struct Backups {
    pub lease: Arc<StoreLease>,
    /// The handle that `lease` has issued.
    pub store: SharedStore,
    pub driver: DriverHandle,
    pub runtime: Handle,
    pub staging_dir: PathBuf,
    /// Locked during each upload.
    pub last_known: Mutex<KnownBackup>,
    /// Whether this coordinator leads.
    pub is_leader: Box<dyn Fn() -> bool + Send + Sync>,
    /// The [`BootTime`] up to which all changes are in a backup. It also advances while another
    /// coordinator leads, since backups are then that one's duty.
    pub covered_until: AtomicU64,
}

/// The backup that this coordinator has last written or read.
#[derive(Default)]
pub struct KnownBackup {
    name: String,
    templates: Templates,
}

impl Backups {
    /// How far back the changes go that no backup holds. None unless this coordinator leads.
    pub fn age(&self) -> Option<Span> {
        let covered_until = self.covered_until.load(Ordering::Relaxed);
        (self.is_leader)().then(|| Span(clock::boot().0.saturating_sub(covered_until)))
    }

    fn cover_until(&self, time: BootTime) {
        self.covered_until.store(time.0, Ordering::Relaxed);
    }

    /// Stores a backup whenever something has changed, for as long as the driver lives.
    pub fn start(self: Arc<Self>) -> io::Result<()> {
        self.cover_until(clock::boot());
        std::thread::Builder::new()
            .name("backup".to_owned())
            .spawn(move || self.serve())?;
        Ok(())
    }

    fn serve(&self) {
        let mut backed_up = LogIndex(0);
        let mut interval = BACKUP_INTERVAL;
        let mut was_healthy = true;
        loop {
            std::thread::sleep(interval);
            let checked_at = clock::boot();
            if !(self.is_leader)() {
                self.cover_until(checked_at);
                continue;
            }
            let Ok(applied) = self.driver.read(|state| state.last_applied()) else {
                return;
            };

            let started_at = Instant::now();
            let stored = if applied == backed_up {
                Ok(applied)
            } else {
                self.upload_and_prune(RETAINED_BACKUPS)
            };

            match stored {
                Ok(index) => {
                    backed_up = index;
                    was_healthy = true;
                    self.cover_until(checked_at);
                }
                Err(error) => {
                    if was_healthy {
                        let cause = error.details.join("; ");
                        tracing::warn!(cause, "cannot upload the backup, will retry: {error}");
                    }
                    was_healthy = false;
                }
            }
            interval = (started_at.elapsed() * IDLE_TO_WORK_RATIO)
                .clamp(BACKUP_INTERVAL, BACKUP_INTERVAL_MAX);
        }
    }

    /// Stores a backup in place of all earlier ones, which may hold runs that are to be removed.
    pub fn replace_all(&self) -> Result<(), Error> {
        if !(self.is_leader)() {
            return Err(
                Error::new(Code::Busy, "another coordinator has become the leader")
                    .with_help("try again"),
            );
        }
        self.upload_and_prune(1)?;
        self.runtime.block_on(self.lease.remove_ignored_backups())
    }

    /// Stores the changes that no backup has yet, when the process is about to exit.
    ///
    /// Followers do this too, and without asking their peers. When a whole cluster is stopped, its
    /// leader may be the last to go, and has lost its quorum by then.
    pub fn write_last(self: Arc<Self>) {
        let runtime = self.runtime.clone();
        let upload = runtime.spawn_blocking(move || self.upload_if_newer());
        let upload = async { tokio::time::timeout(LAST_BACKUP_TIMEOUT, upload).await };
        let Ok(Ok(uploaded)) = runtime.block_on(upload) else {
            tracing::warn!("cannot write a last backup in time");
            return;
        };
        match uploaded {
            Ok(()) => tracing::info!("all changes on this coordinator are backed up"),
            Err(error) => tracing::warn!("cannot write a last backup: {error}"),
        }
    }

    /// The templates of a namespace's pipelines in the backup that a restore would use. It can be
    /// behind the state, so garbage collection must spare them too.
    pub fn templates(&self, namespace: &Namespace) -> Result<SortedSet<Digest>, Error> {
        let mut known = self.last_known.lock();
        if let Some(name) = self.list()?.pop()
            && name != known.name
            && let Some(mut newest) = load_newest(&self.store, &self.runtime)?
        {
            let templates = newest.state.freeze().templates();
            *known = KnownBackup { name, templates };
        }
        Ok(known.templates.get(namespace).cloned().unwrap_or_default())
    }

    fn upload_if_newer(&self) -> Result<(), Error> {
        let mut known = self.last_known.lock();
        let names = self.list()?;
        let frozen = self.driver.monotonic().freeze()?;
        // A coordinator that has just joined has an empty state. After a takeover, that would
        // still sort after all backups of the previous epoch.
        let (bootstrap_index, _) = BOOTSTRAP;
        if frozen.last_applied() <= bootstrap_index {
            return Ok(());
        }
        let position = self.position_of(&frozen)?;
        if names.last().is_none_or(|newest| *newest < position) {
            *known = self.upload(frozen, &position)?;
        }
        Ok(())
    }

    /// Uploads a backup, and removes all but the newest `retained` backups. Returns the last log
    /// entry that the new backup covers.
    fn upload_and_prune(&self, retained: usize) -> Result<LogIndex, Error> {
        let mut known = self.last_known.lock();
        // The state is read after the listing, so none of the listed backups can be newer.
        let older = self.list()?;
        let frozen = self.driver.freeze()?;
        let index = frozen.last_applied();
        let position = self.position_of(&frozen)?;
        // A restore uses the last name, so a backup that sorts before an existing one would be
        // ignored. A name that starts with `position` is not ahead: it is of the same log entry.
        if let Some(newest) = older.last()
            && *newest > position
            && !newest.starts_with(&position)
        {
            return Err(Error::new(
                Code::Damaged,
                "the store has a backup that is ahead of this cluster",
            )
            .with_detail("an old copy of a data directory needs `dagmar coordinator recover`"));
        }

        *known = self.upload(frozen, &position)?;
        for name in older.iter().rev().skip(retained - 1) {
            self.runtime
                .block_on(self.store.remove_file(&format!("{BACKUPS_DIR}/{name}")))?;
        }
        Ok(index)
    }

    fn upload(&self, frozen: FrozenState, position: &str) -> Result<KnownBackup, Error> {
        let name = format!("{position}-{}", clock::wall().0);
        let templates = frozen.templates();
        let stored = write_backup(frozen, &self.staging_dir).and_then(|path| {
            let key = format!("{BACKUPS_DIR}/{name}");
            self.runtime.block_on(self.store.put_files(&[(key, path)]))
        });
        // A leftover only wastes space until the next backup removes it.
        let _ = fs::remove_dir_all(&self.staging_dir);
        stored?;
        Ok(KnownBackup { name, templates })
    }

    fn position_of(&self, frozen: &FrozenState) -> Result<String, Error> {
        let epoch = self.runtime.block_on(self.lease.epoch())?;
        Ok(position_in_name(epoch, frozen.last_applied()))
    }

    /// Oldest first.
    fn list(&self) -> Result<Vec<String>, Error> {
        self.runtime
            .block_on(self.store.list_after(BACKUPS_DIR, ""))
    }
}

/// The start of a backup's name, which is `eEPOCH-ENTRY-TIME`. So the latest state sorts last,
/// whatever the clocks say and however late an upload arrives.
fn position_in_name(epoch: u64, index: LogIndex) -> String {
    format!("e{epoch:010}-{:020}", index.0)
}

/// A name from a handle without a lease may also end with a dot and its epoch.
fn time_in_name(name: &str) -> Option<WallTime> {
    name.split(['-', '.']).nth(2)?.parse().ok().map(WallTime)
}

pub struct StoredBackup {
    pub state: State,
    pub time: WallTime,
    /// Describes each newer backup that is corrupt.
    pub skipped: Vec<String>,
}

/// Reads the newest intact backup of a store. Call it outside the async runtime.
pub fn load_newest(store: &SharedStore, runtime: &Handle) -> Result<Option<StoredBackup>, Error> {
    let mut skipped = Vec::new();
    for name in runtime
        .block_on(store.list_after(BACKUPS_DIR, ""))?
        .iter()
        .rev()
    {
        let key = format!("{BACKUPS_DIR}/{name}");
        let directory = files::private_temp_dir()?;
        let path = directory.path().join("backup");
        runtime.block_on(store.get_file(&key, &path))?;

        let description = format!("{key} of {}", store.url());
        match load(&path, &description) {
            Ok(state) => {
                let time = time_in_name(name).unwrap_or_default();
                return Ok(Some(StoredBackup {
                    state,
                    time,
                    skipped,
                }));
            }
            Err(error) if error.code == Code::Damaged => {
                skipped.push(format!(
                    "{description} is corrupt: {}",
                    error.details.join("; ")
                ));
            }
            Err(error) => return Err(error),
        }
    }
    if skipped.is_empty() {
        return Ok(None);
    }
    let error = Error::new(
        Code::Damaged,
        format!("no backup in {} can be read", store.url()),
    );
    Err(skipped.into_iter().fold(error, Error::with_detail))
}

pub fn load_file(file: &Path) -> Result<State, Error> {
    load(file, &file.display().to_string())
}

fn load(file: &Path, description: &str) -> Result<State, Error> {
    replay::restore_file(file).map_err(|failure| match failure {
        RestoreFailure::Store(StoreError::UnsupportedVersion { mismatch, .. })
        | RestoreFailure::State(RestoreError::Envelope(EnvelopeError::UnsupportedVersion(
            mismatch,
        ))) => mismatch.to_error("the backup").at(description),
        _ => Error::new(Code::Damaged, "cannot read the backup")
            .at(description)
            .with_detail(failure.to_string()),
    })
}

/// The name and the time of the newest backup in a store.
async fn newest(store: &SharedStore) -> Result<Option<(String, WallTime)>, Error> {
    let newest = store.list_after(BACKUPS_DIR, "").await?.pop();
    Ok(newest.map(|name| {
        let time = time_in_name(&name).unwrap_or(WallTime(0));
        (format!("{BACKUPS_DIR}/{name}"), time)
    }))
}

/// The error for a new cluster in a store that has a backup, which the cluster would overwrite.
pub async fn unrestored(store: &SharedStore) -> Result<Option<Error>, Error> {
    let Some((_, created_at)) = newest(store).await? else {
        return Ok(None);
    };
    let url = store.url();
    let message = format!(
        "{url} contains a backup of another cluster, taken at {}",
        created_at.rfc3339()
    );
    let error = Error::new(Code::Usage, message)
        .with_detail("this coordinator has no log, and a new cluster would overwrite that backup")
        .with_help(format!(
            "dagmar coordinator restore {url} --take-over --data DIR    on one host, with the \
             original certificate authority"
        ))
        .with_help("--store URL    with another location, for a new cluster");
    Ok(Some(error))
}

/// Refuses the store of an older version, whose backups and files a new one would replace.
pub async fn check_format(store: &SharedStore) -> Result<(), Error> {
    let Some((name, _)) = newest(store).await? else {
        return Ok(());
    };

    // The leader of a running cluster may have deleted this backup since.
    if let Ok(bytes) = store.get_bytes(&name).await
        && let Some(mismatch) = older_snapshot_version(&bytes)
    {
        return Err(mismatch
            .to_error(&format!("the store {}", store.url()))
            .at(name)
            .with_help("--store URL    with an empty location, for a new cluster"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_backup_sorts_last_even_if_the_clock_went_back() {
        let name = |epoch, index, time: i64| {
            format!("{}-{time}", position_in_name(epoch, LogIndex(index)))
        };
        let names = [name(1, 9, 8), name(1, 10, 7), name(2, 3, 6)];
        assert!(names.is_sorted());
        assert_eq!(names.map(|name| time_in_name(&name).unwrap().0), [8, 7, 6]);
    }
}
