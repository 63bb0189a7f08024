//! Tombstones that tell workers what to delete after runs are removed. Each worker fetches those it
//! has not seen, so one that is offline catches up later.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, Fence};
use dagmar_common::time::WallTime;
use tokio::sync::watch;

use dagmar_daemon::clock;
use dagmar_storage::files;

/// Workers that are offline for longer miss the deletion.
const KEPT_FOR: Duration = Duration::from_secs(400 * 24 * 3_600);

/// The tombstone of one removal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Notice {
    /// The attempts that have written output.
    pub attempts: BTreeSet<Fence>,
    /// Blobs that no other run references.
    pub blobs: BTreeSet<Digest>,
    /// Output from before this time belongs to other runs.
    pub since: WallTime,
}

/// One coordinator's tombstones: a file for each, named by its number.
#[derive(Debug)]
pub struct Notices {
    directory: PathBuf,
    /// Wakes the tasks that notify workers of new tombstones.
    news: watch::Sender<()>,
}

impl Notices {
    pub fn open(directory: &Path) -> Result<Notices, Error> {
        let made = fs::create_dir_all(directory);
        made.map_err(|error| Error::storage("make", directory, &error))?;
        Ok(Notices { directory: directory.to_owned(), news: watch::Sender::new(()) })
    }

    /// Adds a tombstone. Numbers are timestamps, so they increase even across data directories.
    pub fn add(&self, notice: &Notice) -> Result<(), Error> {
        let now = u64::try_from(clock::wall().0).unwrap_or(0);
        let numbers = self.numbers()?;
        let old = now.saturating_sub(KEPT_FOR.as_micros() as u64);
        for number in numbers.range(..old) {
            let path = self.path(*number);
            fs::remove_file(&path).map_err(|error| Error::storage("remove", &path, &error))?;
        }
        let number = now.max(numbers.last().map_or(0, |last| last + 1));
        let path = self.path(number);
        files::replace_durably(&path, notice.encode().as_bytes())?;
        self.announce();
        Ok(())
    }

    /// Prompts all workers to fetch new tombstones.
    pub fn announce(&self) {
        self.news.send_replace(());
    }

    pub fn news(&self) -> watch::Receiver<()> {
        self.news.subscribe()
    }

    /// The first tombstone after `number`, with its own number.
    pub fn after(&self, number: u64) -> Result<Option<(u64, Notice)>, Error> {
        let Some(next) = self.numbers()?.range(number.saturating_add(1)..).next().copied() else {
            return Ok(None);
        };
        let path = self.path(next);
        let text = fs::read_to_string(&path);
        let text = text.map_err(|error| Error::storage("read", &path, &error))?;
        let notice = Notice::decode(&text).ok_or_else(|| {
            Error::new(Code::Damaged, "a notice for workers cannot be read")
                .at(path.display().to_string())
        })?;
        Ok(Some((next, notice)))
    }

    fn numbers(&self) -> Result<BTreeSet<u64>, Error> {
        let fault = |error| Error::storage("read", &self.directory, &error);
        let mut numbers = BTreeSet::new();
        for entry in fs::read_dir(&self.directory).map_err(fault)? {
            numbers.extend(
                entry.map_err(fault)?.file_name().to_str().and_then(|it| it.parse::<u64>().ok()),
            );
        }
        Ok(numbers)
    }

    fn path(&self, number: u64) -> PathBuf {
        self.directory.join(number.to_string())
    }
}

impl Notice {
    /// One line per item.
    fn encode(&self) -> String {
        let mut text = format!("since {}\n", self.since.0);
        // Writing to a string cannot fail.
        self.attempts.iter().for_each(|fence| _ = writeln!(text, "attempt {fence}"));
        self.blobs.iter().for_each(|blob| _ = writeln!(text, "blob {blob}"));
        text
    }

    fn decode(text: &str) -> Option<Notice> {
        let mut notice = Notice::default();
        for line in text.lines() {
            match line.split_once(' ')? {
                ("since", time) => notice.since = WallTime(time.parse().ok()?),
                ("attempt", fence) => _ = notice.attempts.insert(Fence(fence.parse().ok()?)),
                ("blob", blob) => _ = notice.blobs.insert(Digest::from_hex(blob)?),
                _ => return None,
            }
        }
        Some(notice)
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn tombstones_are_ordered_and_survive_a_restart() {
        let scratch = TempDir::new().unwrap();
        let notice = |fence| Notice {
            attempts: BTreeSet::from([Fence(fence), Fence(9)]),
            blobs: BTreeSet::from([Digest([7; 32])]),
            since: WallTime(-5),
        };
        let notices = Notices::open(scratch.path()).unwrap();
        assert_eq!(notices.after(0), Ok(None));
        notices.add(&notice(1)).unwrap();
        notices.add(&notice(2)).unwrap();
        let notices = Notices::open(scratch.path()).unwrap();
        let (first, found) = notices.after(0).unwrap().unwrap();
        assert_eq!(found, notice(1));
        let (second, found) = notices.after(first).unwrap().unwrap();
        assert_eq!(found, notice(2));
        assert_eq!(notices.after(second), Ok(None));
    }
}
