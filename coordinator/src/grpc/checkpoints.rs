//! Checkpoint records: a small file per step that names what its next attempt resumes from.
//!
//! A file per run has every listing ever recorded, so that their blobs can be deleted with the run.

use std::collections::BTreeSet;
use std::fs;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use dagmar_common::error::Error;
use dagmar_common::ids::{Digest, RunId};
use dagmar_storage::BlobStore;

use dagmar_storage::files;

fn folder(store: &BlobStore) -> PathBuf {
    store.root().with_file_name("progress")
}

fn folder_of_runs(store: &BlobStore) -> PathBuf {
    store.root().with_file_name("progress-of-runs")
}

fn file_of(store: &BlobStore, run: &str) -> PathBuf {
    folder_of_runs(store).join(Digest::of(run.as_bytes()).to_string())
}

/// Records a listing, unless a later lease has already recorded one.
pub fn keep(
    store: &BlobStore,
    key: Digest,
    (run, fence): (&str, u64),
    list: Option<Digest>,
) -> Result<(), Error> {
    if let Some(list) = list {
        remember(store, run, list)?;
    }
    if find(store, key)?.is_some_and(|(later, _)| later > fence) {
        return Ok(());
    }
    let (folder, path) = (folder(store), folder(store).join(key.to_string()));
    match list {
        Some(list) => {
            let made = fs::create_dir_all(&folder);
            made.map_err(|error| Error::storage("make", &folder, &error))?;
            files::replace(&path, format!("{fence} {list} {run}").as_bytes())
        }
        None => remove(&path),
    }
}

fn remember(store: &BlobStore, run: &str, list: Digest) -> Result<(), Error> {
    let path = file_of(store, run);
    let written = fs::create_dir_all(folder_of_runs(store)).and_then(|()| {
        let mut file = fs::File::options().create(true).append(true).open(&path)?;
        // The line before may be torn.
        file.write_all(format!("\n{list}").as_bytes())?;
        file.sync_data()
    });
    written.map_err(|error| Error::storage("write", &path, &error))
}

/// All listings ever recorded for a run.
pub fn ever_of(store: &BlobStore, run: &RunId) -> Result<Vec<Digest>, Error> {
    let text = files::read_if_exists(&file_of(store, run.as_str()))?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&text).lines().filter_map(Digest::from_hex).collect())
}

/// Removes all records of these runs.
pub fn forget_runs(store: &BlobStore, runs: &BTreeSet<RunId>) -> Result<(), Error> {
    of(store, |run| runs.contains(run)).iter().try_for_each(|(_, path)| remove(path))?;
    runs.iter().try_for_each(|run| remove(&file_of(store, run.as_str())))
}

fn remove(path: &Path) -> Result<(), Error> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(Error::storage("remove", path, &error))
        }
        _ => Ok(()),
    }
}

/// The latest listing, with the fence of its lease.
pub fn find(store: &BlobStore, key: Digest) -> Result<Option<(u64, Digest)>, Error> {
    let text = files::read_if_exists(&folder(store).join(key.to_string()))?.unwrap_or_default();
    Ok(read(&String::from_utf8_lossy(&text)).map(|(fence, list, _)| (fence, list)))
}

/// Parses `FENCE LIST RUN`. Records of earlier releases have no run.
fn read(text: &str) -> Option<(u64, Digest, &str)> {
    let mut words = text.splitn(3, ' ');
    let (fence, list) = (words.next()?.parse().ok()?, Digest::from_hex(words.next()?)?);
    Some((fence, list, words.next().unwrap_or_default()))
}

/// The current listings of the selected runs, with the paths of their records.
pub fn of(store: &BlobStore, is_wanted: impl Fn(&RunId) -> bool) -> Vec<(Digest, PathBuf)> {
    let notes = fs::read_dir(folder(store)).into_iter().flatten().flatten();
    let list = |path: PathBuf| {
        let text = fs::read_to_string(&path).ok()?;
        let (_, list, run) = read(&text)?;
        is_wanted(&RunId::new(run)).then_some((list, path))
    };
    notes.filter_map(|note| list(note.path())).collect()
}

/// Removes records from before this time. Their steps have ended, or restarted elsewhere.
pub fn forget(store: &BlobStore, before: SystemTime) -> Result<(), Error> {
    let folders = [folder(store), folder_of_runs(store)].map(fs::read_dir);
    for entry in folders.into_iter().flatten().flatten().flatten() {
        let is_old = entry.metadata().and_then(|it| it.modified()).is_ok_and(|at| at < before);
        if is_old {
            remove(&entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn a_worker_that_lost_its_lease_cannot_change_a_checkpoint() {
        let scratch = TempDir::new().unwrap();
        let store = BlobStore::open(&scratch.path().join("blobs")).unwrap();
        let [key, old, new] = [1, 2, 3].map(|byte| Digest([byte; 32]));
        keep(&store, key, ("r", 7), Some(new)).unwrap();
        keep(&store, key, ("r", 5), Some(old)).unwrap();
        keep(&store, key, ("r", 5), None).unwrap();
        assert_eq!(find(&store, key), Ok(Some((7, new))));
        let lists = |run| of(&store, |of| of.as_str() == run).len();
        assert_eq!((lists("r"), lists("other")), (1, 0));
        keep(&store, key, ("r", 7), None).unwrap();
        assert_eq!(find(&store, key), Ok(None));
    }
}
