//! A `HOME` and a `TMPDIR` for each run, so that no run finds the files or settings of another.
//!
//! A worker that keeps namespaces apart has one [`RunHomes`] for each of them. Each step acquires
//! the home of its run, and homes that no step has used for a while are removed.

use std::collections::HashMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use dagmar_storage::unsynced;
use dagmar_supervisor::sync::lock;
use dagmar_types::graph::Task;
use dagmar_types::ids::RunNo;

use crate::host::remove_dir::remove_or_warn;
use crate::host::run_as;

/// The parent of the homes, in a tenant's directory.
pub const HOMES_DIR: &str = "homes";
/// A worker does not learn when a run ends. Its home is removed after this long without a step.
pub const HOME_IDLE_TIME: Duration = Duration::from_secs(5 * 60);
const TEMP_SUBDIR: &str = "tmp";

pub struct RunHomes {
    root: PathBuf,
    homes: Mutex<HashMap<PathBuf, TrackedHome>>,
}

struct TrackedHome {
    /// Each running step of the run holds another reference.
    home: Arc<RunHome>,
    last_used: Instant,
}

pub struct RunHome(PathBuf);

impl RunHomes {
    /// Takes over the homes that an earlier daemon left in `root`, unless the host has rebooted:
    /// their files were not synced.
    pub fn open(root: PathBuf) -> RunHomes {
        let discarded = unsynced::once_per_boot(&root.with_extension("boot"), || {
            for entry in fs::read_dir(&root).into_iter().flatten().flatten() {
                // What a step leaves must not keep the worker from starting, or the other homes
                // from being discarded. The removal is tried again when the home expires.
                remove_or_warn(&entry.path());
            }
            Ok(())
        });
        discarded.expect("errors are only logged");

        let homes = RunHomes {
            root,
            homes: Mutex::default(),
        };
        for entry in fs::read_dir(&homes.root).into_iter().flatten().flatten() {
            homes.track(entry.path());
        }
        homes
    }

    /// The home of a run, which does not expire while the result is alive.
    pub fn acquire(&self, run: RunNo) -> io::Result<Arc<RunHome>> {
        let home = self.track(self.root.join(run.to_string()));
        let create = |path: &Path| DirBuilder::new().recursive(true).mode(0o700).create(path);
        create(&home.0)?;
        if let Some(user) = run_as::current() {
            user.chown_tree(&home.0)?;
        }
        // A step can make this fail, as by leaving a file named `tmp`. Ignore that, or it would be
        // reported as a fault of the host.
        let _ = run_as::impersonate(|| create(&home.0.join(TEMP_SUBDIR)));
        Ok(home)
    }

    fn track(&self, path: PathBuf) -> Arc<RunHome> {
        let mut homes = lock(&self.homes);
        let now = Instant::now();
        let tracked = homes.entry(path).or_insert_with_key(|path| TrackedHome {
            home: Arc::new(RunHome(path.clone())),
            last_used: now,
        });
        tracked.last_used = now;
        tracked.home.clone()
    }

    /// Renames the homes that were unused for `idle_time`, and returns their new paths for the
    /// caller to delete. A step that starts during the deletion thus gets a fresh home.
    pub fn expire(&self, now: Instant, idle_time: Duration) -> Vec<PathBuf> {
        let mut homes = lock(&self.homes);
        let mut expired = Vec::new();
        for (path, tracked) in homes.iter_mut() {
            let is_in_use = Arc::strong_count(&tracked.home) > 1;
            if is_in_use {
                tracked.last_used = now;
            } else if now.duration_since(tracked.last_used) >= idle_time {
                expired.push(path.clone());
            }
        }

        let mut trash = Vec::new();
        for path in expired {
            let renamed = path.with_extension("old");
            if fs::rename(&path, &renamed).is_ok() {
                trash.push(renamed);
            } else if path.exists() {
                // The next call tries again.
                continue;
            }
            homes.remove(&path);
        }
        trash
    }
}

impl RunHome {
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// `HOME` and `TMPDIR`, unless the task sets them itself.
    pub fn variables(&self, task: &Task) -> Vec<(String, Vec<u8>)> {
        [
            ("HOME", self.0.clone()),
            ("TMPDIR", self.0.join(TEMP_SUBDIR)),
        ]
        .into_iter()
        .filter(|(name, _)| task.environment.env.iter().all(|(own, _)| own != name))
        .map(|(name, path)| (name.to_owned(), path.into_os_string().into_vec()))
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_home_expires_some_time_after_its_last_step_also_after_a_restart() {
        let temp = tempfile::TempDir::new().unwrap();
        let root = temp.path().join("homes");
        fs::create_dir(&root).unwrap();
        let left = RunHomes::open(root.clone())
            .acquire(RunNo(1))
            .unwrap()
            .0
            .clone();
        let homes = RunHomes::open(root.clone());
        let busy = homes.acquire(RunNo(2)).unwrap();
        let later = Instant::now() + HOME_IDLE_TIME;
        assert_eq!(homes.expire(later, HOME_IDLE_TIME).len(), 1);
        assert!(!left.exists() && busy.0.join(TEMP_SUBDIR).exists());

        drop(busy);
        assert_eq!(
            homes
                .expire(later + HOME_IDLE_TIME / 2, HOME_IDLE_TIME)
                .len(),
            0
        );
        assert_eq!(
            homes.expire(later + HOME_IDLE_TIME, HOME_IDLE_TIME).len(),
            1
        );
    }
}
