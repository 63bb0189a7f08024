//! Backups of the state: one snapshot file each, in the shared store.
//!
//! The leader writes one every few seconds if the state has changed. They are for the loss of all
//! coordinators' disks, after which `dagmar coordinator restore` starts from the newest.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, io};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{ClusterId, LogIndex};
use dagmar_common::time::{BootTime, Span, WallTime};
use dagmar_daemon::clock;
use dagmar_replica::SnapshotMeta;
use dagmar_replica::durable::BOOTSTRAP;
use dagmar_storage::{SharedStore, files, prerelease};
use tokio::runtime::Handle;

use crate::raft::driver::snapshot_writer;
use crate::raft::handle::DriverHandle;
use crate::raft::store::LocalSnapshots;

/// The directory of backups in the store.
const BACKUPS_DIR: &str = "backups";
/// The backup interval, which bounds the work lost if all disks fail.
const BACKUP_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a backup, as a multiple of its duration, so a large state is written less often.
const IDLE_TO_WORK_RATIO: u32 = 20;
/// Caps that pause: an upload that hangs for a minute would otherwise cause one of twenty minutes.
const BACKUP_INTERVAL_MAX: Duration = Duration::from_secs(30);
const RETAINED_BACKUPS: usize = 10;

/// Writes a copy of the state, as it is now, to a file in `directory`.
pub fn write_backup(driver: &DriverHandle, directory: &Path) -> Result<(LogIndex, PathBuf), Error> {
    let frozen = driver.freeze()?;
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
    snapshot_writer::write(frozen, meta, Box::new(snapshots)).map_err(|error| {
        Error::new(Code::Storage, "cannot write the backup").with_detail(error.to_string())
    })?;
    Ok((index, path))
}

/// Keeps backups of a cluster in its shared store.
pub struct Backups {
    pub store: SharedStore,
    pub driver: DriverHandle,
    pub runtime: Handle,
    /// The staging directory for uploads, locked by one backup at a time.
    pub staging_dir: Mutex<PathBuf>,
    /// Whether this coordinator leads.
    pub is_leader: Box<dyn Fn() -> bool + Send + Sync>,
    /// The [`BootTime`] up to which all changes are in a backup. It also advances while another
    /// coordinator leads, since backups are then that one's duty.
    pub covered_until: AtomicU64,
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
        self.upload_and_prune(1).map(drop)
    }

    /// Uploads a backup, and removes all but the newest `retained` backups. Returns the last log
    /// entry that the new backup covers.
    fn upload_and_prune(&self, retained: usize) -> Result<LogIndex, Error> {
        let staging_dir = self
            .staging_dir
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let (index, path) = write_backup(&self.driver, &staging_dir)?;
        let now = clock::wall();
        let stored = self.runtime.block_on(async {
            // Listings are sorted by name, which `backup_name` makes the order of creation.
            let last = self.store.list_after(BACKUPS_DIR, "").await?.pop();
            let name = format!("{BACKUPS_DIR}/{}", backup_name(last.as_deref(), index, now));
            self.store.put_files(&[(name, path)]).await?;
            let names = self.store.list_after(BACKUPS_DIR, "").await?;
            for old in names.iter().take(names.len().saturating_sub(retained)) {
                self.store
                    .remove_file(&format!("{BACKUPS_DIR}/{old}"))
                    .await?;
            }
            Ok(index)
        });

        // A leftover only wastes space until the next backup removes it.
        let _ = fs::remove_dir_all(&*staging_dir);
        stored
    }
}

/// The name of a backup: `ORDER-ENTRY-TIME`. The order is the time, raised if a clock went back, so
/// that each backup sorts after the previous one.
fn backup_name(last: Option<&str>, index: LogIndex, now: WallTime) -> String {
    let last = last.and_then(|name| name.split('-').next()?.parse().ok());
    let order = last.map_or(now.0, |last: i64| now.0.max(last.saturating_add(1)));
    format!("{order:020}-{index}-{}", now.0)
}

/// The last part of `ORDER-ENTRY-TIME`.
fn time_in_name(name: &str) -> Option<WallTime> {
    name.split('-').nth(2)?.parse().ok().map(WallTime)
}

/// The name and the time of the newest backup in a store.
pub async fn newest(store: &SharedStore) -> Result<Option<(String, WallTime)>, Error> {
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
            "dagmar coordinator restore {url} --data DIR    on one host, with the original \
             certificate authority"
        ))
        .with_help("--store URL    with another location, for a new cluster");
    Ok(Some(error))
}

/// Refuses the store of a pre-release cluster, whose backups and files a new one would replace.
pub async fn check_format(store: &SharedStore) -> Result<(), Error> {
    let Some((name, _)) = newest(store).await? else {
        return Ok(());
    };

    // The leader of a running cluster may have deleted this backup since.
    if store
        .get_bytes(&name)
        .await
        .is_ok_and(|bytes| prerelease::is_prerelease(&bytes))
    {
        let error = prerelease::error(&format!("the store {}", store.url()));
        return Err(error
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
        let hour = 3_600_000_000;
        let mut names = Vec::<String>::new();
        for (index, time) in [
            (1, 5 * hour),
            (2, 7 * hour),
            (3, 5 * hour + 1),
            (4, 5 * hour + 2),
        ] {
            let name = backup_name(
                names.last().map(|last| &**last),
                LogIndex(index),
                WallTime(time),
            );
            assert!(names.last().is_none_or(|last| *last < name), "{name}");
            assert_eq!(
                name.split('-').skip(1).collect::<Vec<_>>(),
                [index.to_string(), time.to_string()]
            );
            names.push(name);
        }
    }
}
