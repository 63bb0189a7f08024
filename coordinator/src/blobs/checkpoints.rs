//! Checkpoint records: a small file per step that names what its next attempt resumes from.
//!
//! A file per run has every listing ever recorded, so that their blobs can be deleted with the run.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use dagmar_common::error::Error;
use dagmar_common::ids::{Digest, RunId};
use dagmar_storage::{BlobStore, files};

fn records_dir(store: &BlobStore) -> PathBuf {
    store.root().with_file_name("progress")
}

fn history_dir(store: &BlobStore) -> PathBuf {
    store.root().with_file_name("progress-of-runs")
}

fn history_file(store: &BlobStore, run: &str) -> PathBuf {
    history_dir(store).join(Digest::of(run.as_bytes()).to_string())
}

/// Records a listing, unless a later lease has already recorded one.
pub fn save(
    store: &BlobStore,
    key: Digest,
    run: &str,
    fence: u64,
    listing: Option<Digest>,
) -> Result<(), Error> {
    if let Some(listing) = listing {
        append_to_history(store, run, listing)?;
    }
    if find(store, key)?.is_some_and(|(recorded_fence, _)| recorded_fence > fence) {
        return Ok(());
    }

    let dir = records_dir(store);
    let path = records_dir(store).join(key.to_string());
    match listing {
        Some(listing) => {
            files::create_dir_all(&dir)?;
            files::replace(&path, format!("{fence} {listing} {run}").as_bytes())
        }
        None => files::remove_if_exists(&path),
    }
}

fn append_to_history(store: &BlobStore, run: &str, listing: Digest) -> Result<(), Error> {
    let path = history_file(store, run);
    let written = fs::create_dir_all(history_dir(store)).and_then(|()| {
        let mut file = fs::File::options().create(true).append(true).open(&path)?;
        // Start with a newline, since a crash may have torn the previous line.
        file.write_all(format!("\n{listing}").as_bytes())?;
        file.sync_data()
    });
    written.map_err(|error| Error::storage("write", &path, &error))
}

/// All listings ever recorded for a run.
pub fn history(store: &BlobStore, run: &RunId) -> Result<Vec<Digest>, Error> {
    read_history(&history_file(store, run.as_str()))
}

/// All listings ever recorded for any run.
pub fn all_histories(store: &BlobStore) -> Result<Vec<Digest>, Error> {
    let files = readable_entries(history_dir(store));
    Ok(files
        .map(|file| read_history(&file.path()))
        .collect::<Result<Vec<_>, _>>()?
        .concat())
}

fn read_history(path: &Path) -> Result<Vec<Digest>, Error> {
    let text = files::read_if_exists(path)?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&text)
        .lines()
        .filter_map(Digest::from_hex)
        .collect())
}

/// Removes all records of these runs.
pub fn remove_runs(store: &BlobStore, runs: &BTreeSet<RunId>) -> Result<(), Error> {
    for (_, path) in current(store, |run| runs.contains(run)) {
        files::remove_if_exists(&path)?;
    }
    for run in runs {
        files::remove_if_exists(&history_file(store, run.as_str()))?;
    }
    Ok(())
}

/// The latest listing, with the fence of its lease.
pub fn find(store: &BlobStore, key: Digest) -> Result<Option<(u64, Digest)>, Error> {
    let text =
        files::read_if_exists(&records_dir(store).join(key.to_string()))?.unwrap_or_default();
    Ok(parse_record(&String::from_utf8_lossy(&text)).map(|record| (record.fence, record.listing)))
}

struct CheckpointRecord<'a> {
    fence: u64,
    listing: Digest,
    run: &'a str,
}

/// Parses `FENCE LISTING RUN`.
fn parse_record(text: &str) -> Option<CheckpointRecord<'_>> {
    let mut fields = text.splitn(3, ' ');
    let fence = fields.next()?.parse().ok()?;
    let listing = Digest::from_hex(fields.next()?)?;
    Some(CheckpointRecord {
        fence,
        listing,
        run: fields.next()?,
    })
}

/// The current listings of the selected runs, with the paths of their records.
pub fn current(store: &BlobStore, is_selected: impl Fn(&RunId) -> bool) -> Vec<(Digest, PathBuf)> {
    let records = readable_entries(records_dir(store));
    let mut listings = Vec::new();
    for entry in records {
        let path = entry.path();
        if let Ok(text) = fs::read_to_string(&path)
            && let Some(record) = parse_record(&text)
            && is_selected(&RunId::new(record.run))
        {
            listings.push((record.listing, path));
        }
    }
    listings
}

/// Removes records from before this time. Their steps have ended, or restarted elsewhere.
pub fn expire(store: &BlobStore, cutoff: SystemTime) -> Result<(), Error> {
    for entry in readable_entries(records_dir(store)).chain(readable_entries(history_dir(store))) {
        let is_old = entry
            .metadata()
            .and_then(|metadata| metadata.modified())
            .is_ok_and(|at| at < cutoff);
        if is_old {
            files::remove_if_exists(&entry.path())?;
        }
    }
    Ok(())
}

/// The entries of a directory, ignoring errors. A missing directory counts as empty.
fn readable_entries(directory: PathBuf) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn a_worker_that_lost_its_lease_cannot_change_a_checkpoint() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(&dir.path().join("blobs")).unwrap();
        let [key, old, new] = [1, 2, 3].map(|byte| Digest([byte; 32]));
        save(&store, key, "r", 7, Some(new)).unwrap();
        save(&store, key, "r", 5, Some(old)).unwrap();
        save(&store, key, "r", 5, None).unwrap();
        assert_eq!(find(&store, key), Ok(Some((7, new))));
        let count_of = |run| current(&store, |owner| owner.as_str() == run).len();
        assert_eq!((count_of("r"), count_of("other")), (1, 0));
        save(&store, key, "r", 7, None).unwrap();
        assert_eq!(find(&store, key), Ok(None));
    }
}
