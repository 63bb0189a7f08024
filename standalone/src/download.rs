//! A run of a cluster as an archive of this directory, with its output and its files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::iter::Peekable;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crossbeam_channel::IntoIter;
use dagmar_api::{Entries, RunAccess};
use dagmar_common::context::RunContext;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, Fence, RunId};
use dagmar_common::large;
use dagmar_common::lease::LogPlace;
use dagmar_common::record::follow::{LogPiece, LogQuestion, LogText};
use dagmar_common::record::{RunLogEntry, RunStatus};
use dagmar_common::time::WallTime;
use dagmar_common::value::Value;
use dagmar_runs::archive::{self, Archive, Extras};
use dagmar_runs::retry::lost_results;
use dagmar_runs::{blobs, index, snapshots};
use dagmar_storage::BlobStore;
use dagmar_worker::logs::segments::Segments;

use super::{Project, logs};
use dagmar_client::Client;

/// Files that one request asks for.
const FILES_MAX: usize = 10_000;

/// Brings the newest generation of an ended run. Returns the number of attempts whose output is
/// not there any more.
pub fn bring(project: &Project, cluster: &Client, run: &RunId) -> Result<u64, Error> {
    let mut run_log = cluster.run_log(run)?;
    let record = run_log.record.clone();
    if record.status == RunStatus::Running {
        return Err(Error::new(Code::StillRunning, format!("{run} has not ended yet"))
            .with_help(format!("dagmar wait {run}"))
            .with_help(format!("dagmar cancel {run}    ends it there")));
    }
    project.prepare()?;
    let (history, lost) = (project.history(), Arc::<AtomicU64>::default());
    let place = history.run_directory(run)?.join(record.generation.to_string());
    let is_new = !place.exists();
    if is_new {
        let aside = project.live().join(format!(".fetched-{}", std::process::id()));
        let segments = Segments::open(&aside);
        let segments = segments.map_err(|error| Error::storage("make", &aside, &error))?;
        let question = LogQuestion::default();
        let output = Output {
            pieces: cluster.logs(run, question)?.into_iter().peekable(),
            segments,
            attempts: 0,
            lost: lost.clone(),
            before: Archive::newest(&history, run)?
                .map(Before::of)
                .transpose()?
                .unwrap_or_default(),
        };
        run_log.entries = located(run_log.entries, output);
        let (pipeline, code) =
            (&record.context.pipeline_file, record.context.code_identities.clone());
        let extras = Extras { pipeline, code, logs: Some(&aside), sources: None };
        let written = archive::write(&history, run_log, extras);
        let _ = fs::remove_dir_all(&aside);
        written?;
    }
    let Some(archive) = Archive::newest(&history, run)? else {
        return Err(Error::new(Code::Internal, format!("{run} was not archived")));
    };
    let own = &archive.manifest.record;
    if (own.generation, own.submitted) != (record.generation, record.submitted) {
        let message = format!("there is another run {run} here, or it has gone on here");
        return Err(Error::new(Code::RunIdTaken, message).with_help(format!("dagmar show {run}")));
    }
    bring_files(project, cluster, &archive).map_err(|error| {
        // A store knows only the hash of a file.
        let lost = lost_results(&archive, &|blob| error.message.contains(&blob.to_string()));
        lost.into_iter().fold(error, Error::with_detail)
    })?;
    if is_new {
        index::append(&history, &archive.summary())?;
    }
    Ok(lost.load(Ordering::Relaxed))
}

/// Brings the files that the run names. Those that the cluster has removed stay away.
fn bring_files(project: &Project, cluster: &Client, archive: &Archive) -> Result<(), Error> {
    let store = BlobStore::open(&project.catalog())?;
    // The manifests say which files there are.
    cluster.fetch_blobs(&store, &snapshots::projects(&archive.manifest.record.context))?;
    let mut named = BTreeSet::new();
    blobs::each(archive.run_log()?, &|blob| store.content(blob), &mut |blob| {
        _ = named.insert(blob)
    })?;
    bring_missing(cluster, &store, &named)
}

/// Brings the project of a run, and the files and large values that one of its steps gets.
pub fn bring_for(
    project: &Project,
    cluster: &Client,
    context: &RunContext,
    values: &[(Arc<str>, Value)],
) -> Result<(), Error> {
    let store = BlobStore::open(&project.catalog())?;
    let each = values.iter().flat_map(|(name, value)| large::blobs_of(name, value));
    let mut named: BTreeSet<Digest> = each.collect();
    if let Some(manifest) = context.code_snapshot {
        bring_missing(cluster, &store, &BTreeSet::from([manifest]))?;
        let read = |blob| store.content(blob);
        blobs::each_of_project(manifest, &read, &mut |blob| _ = named.insert(blob))?;
    }
    bring_missing(cluster, &store, &named)
}

/// Brings those of the files that the store does not have.
pub fn bring_missing(
    cluster: &Client,
    store: &BlobStore,
    named: &BTreeSet<Digest>,
) -> Result<(), Error> {
    let missing: Vec<Digest> = named.iter().copied().filter(|blob| !store.has(*blob)).collect();
    missing.chunks(FILES_MAX).try_for_each(|some| cluster.fetch_blobs(store, some))
}

/// The output of a run elsewhere, attempt by attempt in the order of its story.
struct Output {
    pieces: Peekable<IntoIter<Result<LogPiece, Error>>>,
    segments: Segments,
    attempts: u64,
    lost: Arc<AtomicU64>,
    before: Before,
}

/// The output that stayed in this directory when the run was sent.
#[derive(Default)]
struct Before {
    directory: PathBuf,
    /// By the path of a step and the beginning of its attempt.
    places: BTreeMap<(Arc<str>, WallTime), LogPlace>,
}

impl Before {
    fn of(archive: Archive) -> Result<Before, Error> {
        let mut places = BTreeMap::new();
        for entry in archive.entries() {
            let RunLogEntry::Node(node) = entry? else { continue };
            let attempts = node.attempts.iter();
            places.extend(attempts.filter_map(|it| Some(((node.path.clone(), it.began), it.log?))));
        }
        Ok(Before { directory: archive.logs(), places })
    }
}

/// Gives attempts the places of their output in segments of this directory.
fn located(entries: Entries, mut output: Output) -> Entries {
    Box::new(entries.map(move |entry| {
        let mut entry = entry?;
        // Equal frames have written nothing, or their places would differ.
        if let RunLogEntry::Node(node) = &mut entry {
            for attempt in &mut node.attempts {
                attempt.log = match attempt.log {
                    Some(_) => output.take(&node.path, attempt.number),
                    None => output.copy(&(node.path.clone(), attempt.began)),
                };
            }
        }
        Ok(entry)
    }))
}

impl Output {
    /// Writes the output of the next attempt, and returns its place.
    fn take(&mut self, path: &str, attempt: u32) -> Option<LogPlace> {
        let fence = self.begin();
        let is_next = |piece: &Result<LogPiece, Error>| {
            piece.as_ref().is_ok_and(|piece| (&*piece.path, piece.attempt) == (path, attempt))
        };
        let (mut omitted, mut end) = (0, None);
        while let (None, Some(Ok(piece))) = (&end, self.pieces.next_if(is_next)) {
            omitted += piece.omitted;
            let LogPiece { stream, at, omitted, bytes, .. } = piece;
            if !bytes.is_empty() {
                self.segments.append(fence, LogText { stream, at, omitted, bytes: &bytes });
            }
            end = piece.end;
        }
        let Some(end) = end else {
            self.lost.fetch_add(1, Ordering::Relaxed);
            return self.segments.finish(fence, 0, false).place;
        };
        let place = self.segments.finish(fence, omitted + end.dropped, false).place;
        self.segments.write();
        place
    }

    /// Writes the output of an attempt that ran in this directory, and returns its place.
    fn copy(&mut self, attempt: &(Arc<str>, WallTime)) -> Option<LogPlace> {
        let (place, fence) = (*self.before.places.get(attempt)?, self.begin());
        let read = logs::read(&self.before.directory, &place, &mut |text| {
            self.segments.append(fence, text);
            true
        });
        self.lost.fetch_add(read.is_err().into(), Ordering::Relaxed);
        let place = self.segments.finish(fence, place.dropped, false).place;
        self.segments.write();
        place
    }

    fn begin(&mut self) -> Fence {
        self.attempts += 1;
        self.segments.begin(Fence(self.attempts));
        Fence(self.attempts)
    }
}
