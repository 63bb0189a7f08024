//! `dagmar catalog gc`: removes files from the catalog that no run names any more.

use std::collections::HashSet;
use std::io::Write;
use std::time::{Duration, SystemTime};

use dagmar_common::error::Error;
use dagmar_common::ids::Digest;
use dagmar_common::record::words;
use dagmar_common::time::Span;
use dagmar_proto::v1::{FileSweep, SweptFiles};
use dagmar_runs::blobs::check_readable;
use dagmar_storage::BlobStore;

use crate::exit::Exit;
use crate::failure::Done;

use super::find::known;
use super::rm::{began, each_blob};
use super::{Session, finish, stdout};

const DAY_MICROS: u64 = 24 * 3_600 * 1_000_000;

/// Removes files that are older than the grace period, or only says how many there are.
pub fn perform(session: &Session, older_than: Span, dry_run: bool) -> Done {
    let SweptFiles { files, bytes, added_micros } = match &session.cluster {
        Some(cluster) => {
            cluster.sweep(FileSweep { grace_micros: older_than.0, only_count: dry_run })?
        }
        None => here(session, older_than, dry_run)?,
    };
    if added_micros > 0 {
        let days = words::format_count(added_micros / DAY_MICROS, "day");
        session.hint(&format!("files stay {days} longer: a shared store does not note each use"));
    }
    let mut out = stdout();
    let (files, bytes) = (words::format_count(files, "file"), words::format_bytes(bytes));
    let verb = if dry_run { "would remove" } else { "removed" };
    writeln!(out, "{verb} {files}, {bytes}")?;
    out.flush()?;
    Ok(Exit::Success)
}

fn here(session: &Session, older_than: Span, dry_run: bool) -> Result<SweptFiles, Error> {
    finish::clean_up(&session.project)?;
    let known = known(session)?;
    check_readable(&known.damage)
        .map_err(|it| it.with_help("dagmar ls --all    names all runs that cannot be read"))?;
    let (mut files, mut bytes) = (0, 0);
    if session.project.catalog().is_dir() {
        let store = BlobStore::open(&session.project.catalog())?;
        let grace = Duration::from_micros(older_than.0);
        let before = SystemTime::now().checked_sub(grace).unwrap_or(SystemTime::UNIX_EPOCH);
        // A run that goes on names its files when their steps have ended.
        let old = store.older_than(began(&known).map_or(before, |began| began.min(before)))?;
        let mut left: HashSet<Digest> = old.into_iter().collect();
        for run in known.runs.iter().map(|run| &run.run_id) {
            each_blob(session, &known, &store, run, &mut |blob| _ = left.remove(&blob))?;
        }
        let sizes = left.iter().filter_map(|blob| std::fs::metadata(store.path(*blob)).ok());
        (files, bytes) = (left.len() as u64, sizes.map(|found| found.len()).sum());
        if !dry_run {
            store.remove(&left.into_iter().collect::<Vec<_>>())?;
        }
    }
    Ok(SweptFiles { files, bytes, added_micros: 0 })
}
