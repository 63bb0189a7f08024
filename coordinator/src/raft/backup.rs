//! Backups of the state: one snapshot file each, in the shared store.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{ClusterId, LogIndex};
use dagmar_common::time::WallTime;
use dagmar_replica::SnapshotMeta;
use dagmar_replica::durable::BOOTSTRAP;
use dagmar_storage::{SharedStore, prerelease};
use tokio::runtime::Handle as Runtime;

use crate::raft::driver::snapshotting;
use crate::raft::handle::Handle;
use crate::raft::store::LocalSnapshots;
use dagmar_daemon::clock;

/// The directory of backups in the store.
const BACKUPS: &str = "backups";
/// The backup interval, which bounds the work lost if all disks fail.
const EVERY: Duration = Duration::from_secs(5);
/// A large state is written less often, so that backups take a small part of the time.
const PAUSE_PER_WORK: u32 = 20;
const KEPT: usize = 10;

/// Writes a copy of the state, as it is now, to a file in `directory`.
pub fn take(driver: &Handle, directory: &Path) -> Result<(LogIndex, PathBuf), Error> {
    let stopped =
        |error: crate::raft::handle::Stopped| Error::new(Code::Interrupted, error.to_string());
    let frozen = driver.freeze().map_err(stopped)?;
    // A restored state starts a new log, so the term and the members do not matter.
    let (index, term) = (frozen.last_applied(), BOOTSTRAP.1);
    let meta = SnapshotMeta { index, term, ..SnapshotMeta::default() };
    let snapshots = LocalSnapshots::new(directory, ClusterId::default());
    let path = snapshots.file(&meta);
    snapshotting::write(frozen, meta, Box::new(snapshots)).map_err(|error| {
        Error::new(Code::Storage, "the backup cannot be written").with_detail(error.to_string())
    })?;
    Ok((index, path))
}

/// Keeps backups of a cluster in its shared store.
pub struct Backups {
    pub store: SharedStore,
    pub driver: Handle,
    pub runtime: Runtime,
    /// The staging directory for uploads, locked by one backup at a time.
    pub scratch: Mutex<PathBuf>,
    /// Whether this coordinator leads.
    pub leads: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Backups {
    /// Stores a backup whenever something has changed, for as long as the driver lives.
    pub fn start(self: Arc<Self>) -> io::Result<()> {
        let work = move || {
            let (mut last, mut pause, mut was_well) = (LogIndex(0), EVERY, true);
            loop {
                std::thread::sleep(pause);
                if !(self.leads)() {
                    continue;
                }
                let Ok(now) = self.driver.read(|state| state.last_applied()) else { return };
                let began = Instant::now();
                let stored = if now == last { Ok(now) } else { self.store_one(KEPT) };
                match stored {
                    Ok(index) => (last, was_well) = (index, true),
                    Err(error) => {
                        if was_well {
                            tracing::warn!("no backup can be stored: {error}; tries again");
                        }
                        was_well = false;
                    }
                }
                pause = EVERY.max(began.elapsed() * PAUSE_PER_WORK);
            }
        };
        std::thread::Builder::new().name("backup".to_owned()).spawn(work).map(|_| ())
    }

    /// Stores a backup in place of all earlier ones, which may hold runs that are to be removed.
    pub fn replace_all(&self) -> Result<(), Error> {
        if !(self.leads)() {
            return Err(Error::new(Code::Busy, "another coordinator has become the leader")
                .with_help("the same again"));
        }
        self.store_one(1).map(drop)
    }

    fn store_one(&self, kept: usize) -> Result<LogIndex, Error> {
        let scratch = self.scratch.lock().unwrap_or_else(PoisonError::into_inner);
        let (index, path) = take(&self.driver, &scratch)?;
        let now = clock::now().wall;
        let stored = self.runtime.block_on(async {
            let last = self.store.list_after(BACKUPS, "").await?.pop();
            let name = format!("{BACKUPS}/{}", name(last.as_deref(), index, now));
            self.store.put_files(&[(name, path)]).await?;
            let names = self.store.list_after(BACKUPS, "").await?;
            for old in names.iter().take(names.len().saturating_sub(kept)) {
                self.store.remove_file(&format!("{BACKUPS}/{old}")).await?;
            }
            Ok(index)
        });
        // A leftover only wastes space until the next backup overwrites it.
        let _ = fs::remove_dir_all(&*scratch);
        stored
    }
}

/// The name of a backup: `ORDER-ENTRY-TIME`. The order is the time, raised if a clock went back, so
/// that each backup sorts after the previous one.
fn name(last: Option<&str>, index: LogIndex, now: WallTime) -> String {
    let last = last.and_then(|name| name.split('-').next()?.parse().ok());
    let order = last.map_or(now.0, |last: i64| now.0.max(last.saturating_add(1)));
    format!("{order:020}-{index}-{}", now.0)
}

/// The name and the time of the newest backup in a store.
pub async fn newest(store: &SharedStore) -> Result<Option<(String, WallTime)>, Error> {
    let newest = store.list_after(BACKUPS, "").await?.pop();
    Ok(newest.map(|name| {
        let time = name.split('-').nth(2);
        let time = time.and_then(|time| time.parse().ok()).unwrap_or_default();
        (format!("{BACKUPS}/{name}"), WallTime(time))
    }))
}

/// Refuses the store of a pre-release cluster, whose backups and files a new one would replace.
pub async fn check_format(store: &SharedStore) -> Result<(), Error> {
    let Some((name, _)) = newest(store).await? else { return Ok(()) };
    // The leader of a running cluster may have deleted this backup since.
    if store.get_bytes(&name).await.is_ok_and(|bytes| prerelease::matches(&bytes)) {
        let error = prerelease::error(&format!("the store {}", store.url()));
        return Err(error.at(name).with_help("--store with an empty place    for a new cluster"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_backup_is_last_though_the_clock_went_back() {
        let (hour, mut names) = (3_600_000_000, Vec::<String>::new());
        for (index, time) in [(1, 5 * hour), (2, 7 * hour), (3, 5 * hour + 1), (4, 5 * hour + 2)] {
            let name = name(names.last().map(|it| &**it), LogIndex(index), WallTime(time));
            assert!(names.last().is_none_or(|last| *last < name), "{name}");
            assert_eq!(
                name.split('-').skip(1).collect::<Vec<_>>(),
                [index.to_string(), time.to_string()]
            );
            names.push(name);
        }
    }
}
