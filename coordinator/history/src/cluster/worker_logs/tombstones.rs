//! Tombstones that tell workers what to delete after runs are removed. Each worker fetches those it
//! has not seen, so one that is offline catches up later.
//!
//! A tombstone is a text file with the lines `namespace NAME` and `since TIME`, and then any number
//! of `attempt FENCE` and `blob HASH`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dagmar_daemon::clock;
use dagmar_storage::files;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{BootTime, WallTime};
use parking_lot::Mutex;
use tokio::sync::watch;

/// How long a tombstone is kept. Workers that are offline for longer miss the deletion.
const RETENTION: Duration = Duration::from_secs(400 * 24 * 3_600);

/// The tombstone of one removal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tombstone {
    /// The namespace of the runs and the blobs.
    pub namespace: Namespace,
    /// The attempts that have written output.
    pub attempts: SortedSet<Fence>,
    /// Blobs that no other run references.
    pub blobs: SortedSet<Digest>,
    /// Output from before this time belongs to other runs.
    pub since: WallTime,
}

/// One coordinator's tombstones: a file for each, named by its number.
#[derive(Debug)]
pub struct Tombstones {
    directory: PathBuf,
    /// The names of the files, so that no request of a worker has to list the directory. With
    /// each is the time since which this process knows it.
    numbers: Mutex<SortedMap<u64, BootTime>>,
    /// Wakes the tasks that notify workers of new tombstones.
    changed: watch::Sender<()>,
}

impl Tombstones {
    pub fn open(directory: &Path) -> Result<Tombstones, Error> {
        files::create_dir_all(directory)?;
        Ok(Tombstones {
            directory: directory.to_owned(),
            numbers: Mutex::new(list_numbers(directory)?),
            changed: watch::Sender::new(()),
        })
    }

    /// Adds a tombstone, and deletes those that have expired. The number of a tombstone is the time
    /// of its creation in microseconds, so numbers increase even if the data directory is replaced.
    pub fn add(&self, tombstone: &Tombstone) -> Result<(), Error> {
        let now = u64::try_from(clock::wall().0).unwrap_or(0);
        let mut numbers = self.numbers.lock();
        let cutoff = now.saturating_sub(RETENTION.as_micros() as u64);
        while let Some((&expired, _)) = numbers.first_key_value()
            && expired < cutoff
        {
            numbers.remove(&expired);
            let path = self.path(expired);
            fs::remove_file(&path).map_err(|error| Error::storage("remove", &path, &error))?;
        }
        // Workers ask for what follows their last number, so it must grow even if the clock goes
        // back.
        let number = now.max(numbers.last_key_value().map_or(0, |(last, _)| last + 1));
        let path = self.path(number);
        files::replace_durably(&path, tombstone.encode().as_bytes())?;
        numbers.insert(number, clock::boot());
        self.changed.send_replace(());
        Ok(())
    }

    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// The number of the last tombstone that certainly existed before this time.
    pub fn last_before(&self, time: BootTime) -> Option<u64> {
        let numbers = self.numbers.lock();
        let (number, _) = numbers.iter().rfind(|(_, known_at)| **known_at < time)?;
        Some(*number)
    }

    /// The first tombstone after `number`, with its own number.
    pub fn next_after(&self, number: u64) -> Result<Option<(u64, Tombstone)>, Error> {
        let next = self
            .numbers
            .lock()
            .range(number.saturating_add(1)..)
            .next()
            .map(|(next, _)| *next);
        let Some(next) = next else {
            return Ok(None);
        };

        let path = self.path(next);
        let text =
            fs::read_to_string(&path).map_err(|error| Error::storage("read", &path, &error))?;
        let tombstone = Tombstone::decode(&text).ok_or_else(|| {
            Error::new(Code::Damaged, "cannot read a removal record for workers")
                .at(path.display().to_string())
        })?;
        Ok(Some((next, tombstone)))
    }

    fn path(&self, number: u64) -> PathBuf {
        self.directory.join(number.to_string())
    }
}

fn list_numbers(directory: &Path) -> Result<SortedMap<u64, BootTime>, Error> {
    let to_error = |error| Error::storage("read", directory, &error);
    let mut numbers = SortedMap::new();
    for entry in fs::read_dir(directory).map_err(to_error)? {
        let name = entry.map_err(to_error)?.file_name();
        if let Some(number) = name.to_str().and_then(|name| name.parse().ok()) {
            numbers.insert(number, clock::boot());
        }
    }
    Ok(numbers)
}

impl Tombstone {
    pub fn encode(&self) -> String {
        let mut text = format!("namespace {}\nsince {}\n", self.namespace, self.since.0);
        for fence in self.attempts.iter() {
            text += &format!("attempt {fence}\n");
        }
        for blob in self.blobs.iter() {
            text += &format!("blob {blob}\n");
        }
        text
    }

    pub fn decode(text: &str) -> Option<Tombstone> {
        let mut tombstone = Tombstone::default();
        for line in text.lines() {
            match line.split_once(' ')? {
                ("namespace", name) => tombstone.namespace = name.parse().ok()?,
                ("since", time) => tombstone.since = WallTime(time.parse().ok()?),
                ("attempt", fence) => {
                    tombstone.attempts.insert(Fence(fence.parse().ok()?));
                }
                ("blob", blob) => {
                    tombstone.blobs.insert(Digest::from_hex(blob)?);
                }
                _ => return None,
            }
        }
        Some(tombstone)
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn tombstones_are_ordered_and_survive_a_restart() {
        let dir = TempDir::new().unwrap();
        let tombstone = |fence| Tombstone {
            namespace: "ml".parse().unwrap(),
            attempts: SortedSet::from([Fence(fence), Fence(9)]),
            blobs: SortedSet::from([Digest([7; 32])]),
            since: WallTime(-5),
        };

        let tombstones = Tombstones::open(dir.path()).unwrap();
        assert_eq!(tombstones.next_after(0), Ok(None));
        tombstones.add(&tombstone(1)).unwrap();
        tombstones.add(&tombstone(2)).unwrap();
        let tombstones = Tombstones::open(dir.path()).unwrap();
        let (first, found) = tombstones.next_after(0).unwrap().unwrap();
        assert_eq!(found, tombstone(1));

        let (second, found) = tombstones.next_after(first).unwrap().unwrap();
        assert_eq!(found, tombstone(2));
        assert_eq!(tombstones.next_after(second), Ok(None));

        assert_eq!(tombstones.last_before(BootTime(0)), None);
        assert_eq!(tombstones.last_before(BootTime(u64::MAX)), Some(second));
    }
}
