//! Downloads of ended runs from a cluster or a shared store, with their output and their blobs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::iter::Peekable;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crossbeam_channel::IntoIter;
use dagmar_api::{Entries, RunService};
use dagmar_common::context::RunContext;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, Fence, RunId};
use dagmar_common::large;
use dagmar_common::lease::LogPlace;
use dagmar_common::record::follow::{LogFragment, LogQuery, LogText};
use dagmar_common::record::{RunLogEntry, RunStatus, words};
use dagmar_common::time::WallTime;
use dagmar_common::value::Value;
use dagmar_coordinator::background::mirror::Mirror;
use dagmar_runs::archive::{self, Archive, Extras};
use dagmar_runs::retry::plan::lost_results;
use dagmar_runs::{blobs, index, snapshots};
use dagmar_storage::BlobStore;
use dagmar_worker::logs::segments::Segments;

use crate::exported::ExportStore;
use crate::{Directory, logs};

/// Copies the newest generation of an ended run into a directory.
pub fn run(source: &dyn RunService, directory: &Directory, run: &RunId) -> Result<(), Error> {
    let project = &directory.project;
    let mut run_log = source.run_log(run)?;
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
        let staging = project.live().join(format!(".fetched-{}", std::process::id()));
        let segments = Segments::open(&staging);
        let segments = segments.map_err(|error| Error::storage("make", &staging, &error))?;
        let question = LogQuery::default();
        let output = OutputCopier {
            pieces: source.logs(run, question)?.into_iter().peekable(),
            segments,
            attempts: 0,
            lost: lost.clone(),
            local: Archive::newest(&history, run)?
                .map(LocalOutput::of)
                .transpose()?
                .unwrap_or_default(),
        };
        run_log.entries = located(run_log.entries, output);
        let (pipeline, code) =
            (&record.context.pipeline_file, record.context.code_identities.clone());
        let extras = Extras { pipeline, code, logs: Some(&staging), sources: None };
        let written = archive::write(&history, run_log, extras);
        let _ = fs::remove_dir_all(&staging);
        written?;
    }
    let Some(archive) = Archive::newest(&history, run)? else {
        return Err(Error::new(Code::Internal, format!("{run} was not archived")));
    };
    let own = &archive.manifest.record;
    if (own.generation, own.submitted) != (record.generation, record.submitted) {
        let message = format!("there is another run {run} here, or it was retried here");
        return Err(Error::new(Code::RunIdTaken, message).with_help(format!("dagmar show {run}")));
    }
    blobs_of_run(source, directory.catalog()?, &archive).map_err(|error| {
        // A store knows only the hash of a file.
        let lost = lost_results(&archive, &|blob| error.message.contains(&blob.to_string()));
        lost.into_iter().fold(error, Error::with_detail)
    })?;
    if is_new {
        index::append(&history, &archive.summary())?;
    }
    if let lost @ 1.. = lost.load(Ordering::Relaxed) {
        let attempts = words::format_count(lost, "attempt");
        directory.notices.warn(format!("the output of {attempts} is not on the cluster any more"));
    }
    Ok(())
}

fn blobs_of_run(
    source: &dyn RunService,
    store: &BlobStore,
    archive: &Archive,
) -> Result<(), Error> {
    // Fetch the manifests first, since they list the other files.
    source.download_blobs(&snapshots::all(&archive.manifest.record.context), store)?;
    let mut referenced = BTreeSet::new();
    let read = |blob| store.content(blob);
    blobs::each(archive.run_log()?, &read, &mut |blob| _ = referenced.insert(blob))?;
    source.download_blobs(&Vec::from_iter(referenced), store)
}

/// Copies the code snapshot of a run, and the artifacts and large values that one step receives.
pub fn step_inputs(
    source: &dyn RunService,
    directory: &Directory,
    context: &RunContext,
    values: &[(Arc<str>, Value)],
) -> Result<(), Error> {
    let store = directory.catalog()?;
    let inputs = values.iter().flat_map(|(name, value)| large::blobs_of(name, value));
    let mut referenced: BTreeSet<Digest> = inputs.collect();
    if let Some(manifest) = context.code_snapshot {
        source.download_blobs(&[manifest], store)?;
        let read = |blob| store.content(blob);
        blobs::each_of_project(manifest, &read, &mut |blob| _ = referenced.insert(blob))?;
    }
    source.download_blobs(&Vec::from_iter(referenced), store)
}

/// Copies the ended runs in a shared store into a directory, and returns those that are new.
pub fn store(url: &str, directory: &Directory) -> Result<Vec<RunId>, Error> {
    let project = &directory.project;
    project.prepare()?;
    let (history, depot) = (project.history(), ExportStore::open(url, &project.catalog())?);
    let indexed = || index::read(&history).map(|it| it.runs.into_iter().map(|run| run.run_id));
    let known: BTreeSet<RunId> = indexed()?.collect();
    Mirror::new(depot.shared.clone(), history.clone(), (depot.handle(), None)).bring()?;
    let new: Vec<RunId> = indexed()?.filter(|run| !known.contains(run)).collect();
    for run in &new {
        let Some(archive) = Archive::newest(&history, run)? else { continue };
        let (mut referenced, read) = (BTreeSet::new(), |blob| depot.content(blob));
        blobs::each(archive.run_log()?, &read, &mut |blob| _ = referenced.insert(blob))?;
        depot.bring(Vec::from_iter(referenced))?;
    }
    Ok(new)
}

/// Rewrites the output of a remote run into local log segments, in the order of its run log.
struct OutputCopier {
    pieces: Peekable<IntoIter<Result<LogFragment, Error>>>,
    segments: Segments,
    attempts: u64,
    lost: Arc<AtomicU64>,
    local: LocalOutput,
}

/// The output that stayed in this directory when the run was sent.
#[derive(Default)]
struct LocalOutput {
    directory: PathBuf,
    /// By step path and start time.
    places: BTreeMap<(Arc<str>, WallTime), LogPlace>,
}

impl LocalOutput {
    fn of(archive: Archive) -> Result<LocalOutput, Error> {
        let mut places = BTreeMap::new();
        for entry in archive.entries() {
            let RunLogEntry::Node(node) = entry? else { continue };
            let attempts = node.attempts.iter();
            places.extend(attempts.filter_map(|it| Some(((node.path.clone(), it.began), it.log?))));
        }
        Ok(LocalOutput { directory: archive.logs(), places })
    }
}

/// Points each attempt to the local copy of its output.
fn located(entries: Entries, mut output: OutputCopier) -> Entries {
    Box::new(entries.map(move |entry| {
        let mut entry = entry?;
        // Identical frames have no output, or their log locations would differ.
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

impl OutputCopier {
    /// Writes the output of the next attempt, and returns its location.
    fn take(&mut self, path: &str, attempt: u32) -> Option<LogPlace> {
        let fence = self.begin();
        let is_next = |piece: &Result<LogFragment, Error>| {
            piece.as_ref().is_ok_and(|piece| (&*piece.path, piece.attempt) == (path, attempt))
        };
        let (mut omitted, mut end) = (0, None);
        while let (None, Some(Ok(piece))) = (&end, self.pieces.next_if(is_next)) {
            omitted += piece.omitted;
            let LogFragment { stream, at, omitted, bytes, .. } = piece;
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

    /// Copies the output of an attempt that ran in this directory, and returns its location.
    fn copy(&mut self, attempt: &(Arc<str>, WallTime)) -> Option<LogPlace> {
        let (place, fence) = (*self.local.places.get(attempt)?, self.begin());
        let read = logs::read(&self.local.directory, &place, &mut |text| {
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
