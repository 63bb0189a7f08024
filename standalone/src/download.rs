//! Downloads of ended runs from a cluster or a shared store, with their output and their blobs.
//!
//! `dagmar import` and the export of a remote run use this. A cluster sends a run log and a stream
//! of output, from which a local archive is written; a shared store has archives that can be
//! copied. Either way the record is untrusted, so the run's directory loses its `Own` stamp first.

use std::fs;
use std::iter::Peekable;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crossbeam_channel::IntoIter;
use dagmar_api::{RunLog, RunLogEntries, RunService};
use dagmar_files::logs::segments::LogStore;
use dagmar_history::cluster::history::store::SegmentStore;
use dagmar_history::store::RunHistory;
use dagmar_history::store::segment::{EntryKind, HistoryEntry};
use dagmar_history::store::segment_index::StoredSegment;
use dagmar_history::{Archive, blobs};
use dagmar_run_log::watch::{LogFragment, LogQuery};
use dagmar_run_log::{AttemptProcess, RunLogEntry, RunRecord, RunStatus, Submission};
use dagmar_runs::WorkingTree as _;
use dagmar_runs::retry::plan::lost_results;
use dagmar_storage::BlobStore;
use dagmar_submission::{Origin, OwnRecord};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_count;
use dagmar_types::ids::{Digest, Fence, RunId, check_run_id};
use dagmar_types::lease::LogRange;
use dagmar_types::log_text::LogText;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::WallTime;

use crate::exported::ExportStore;
use crate::stamp::Stamp;
use crate::{Project, StandaloneBackend, logs};

/// Imports an ended run of a cluster. If the caller has submitted it there, the copy is trusted as
/// the caller's own run, unless it names a configuration file outside the project.
pub fn import_run(
    source: &dyn RunService,
    backend: &StandaloneBackend,
    run: &RunId,
) -> Result<(), Error> {
    let archive = ended_run(source, backend, run)?;
    let record = source.run_log(run)?.record;
    let origin = Origin::of(source, backend.project.dir(), &record)?;
    // The directory may already have had another record under this name.
    let is_same = record.context == archive.manifest.record.context;
    if is_same && origin.own().is_some_and(OwnRecord::may_read_configuration) {
        backend.make_own(run)?;
    }
    Ok(())
}

/// Copies the newest generation of an ended run into a directory.
pub(crate) fn ended_run(
    source: &dyn RunService,
    backend: &StandaloneBackend,
    run: &RunId,
) -> Result<Archive, Error> {
    let project = &backend.project;
    let run_log = source.run_log(run)?;
    let record = run_log.record.clone();
    check_importable(&record, run)?;

    project.prepare()?;
    let history = project.history();
    let archive_dir = history
        .run_directory(run)?
        .join(record.generation.to_string());
    let is_new = !archive_dir.exists();
    let lost_logs = if is_new {
        write_archive(source, project, run, run_log)?
    } else {
        0
    };

    let Some(archive) = Archive::newest(&history, run)? else {
        return Err(Error::new(
            Code::Internal,
            format!("{run} was not archived"),
        ));
    };
    let local = &archive.manifest.record;
    if local.generation != record.generation || local.submitted_at != record.submitted_at {
        let message =
            format!("a different run named {run} already exists, or {run} was retried locally");
        return Err(Error::new(Code::RunIdTaken, message).with_help(format!("dagmar show {run}")));
    }

    download_blobs(source, backend.catalog()?, &archive)?;
    if is_new {
        history.add_to_index(&archive.manifest)?;
    }

    if lost_logs > 0 {
        let attempts = format_count(lost_logs, "attempt");
        backend.notices.warn(format!(
            "the logs of {attempts} are no longer on the cluster"
        ));
    }
    Ok(archive)
}

fn check_importable(record: &RunRecord, run: &RunId) -> Result<(), Error> {
    // The id in the record names the directory of the archive, so it must be the expected one.
    if record.run_id != *run {
        return Err(Error::new(
            Code::Damaged,
            format!("the record of {run} has another run"),
        ));
    }

    // An archive is immutable, so a run that can still change cannot have one.
    if record.status == RunStatus::Running {
        return Err(
            Error::new(Code::StillRunning, format!("{run} has not ended yet"))
                .with_help(format!("dagmar wait {run}"))
                .with_help(format!("dagmar cancel {run}    ends the run")),
        );
    }
    Ok(())
}

/// Archives a run with the output of its steps. Returns the number of attempts whose output is lost.
fn write_archive(
    source: &dyn RunService,
    project: &Project,
    run: &RunId,
    mut run_log: RunLog,
) -> Result<u64, Error> {
    let history = project.history();
    Stamp::Own.remove_from(&history.run_directory(run)?)?;

    let staging = project
        .live()
        .join(format!(".fetched-{}", std::process::id()));
    let segments =
        LogStore::open(&staging).map_err(|error| Error::storage("create", &staging, &error))?;
    let query = LogQuery {
        include_metrics: true,
        ..LogQuery::default()
    };
    let lost = Arc::<AtomicU64>::default();
    let output = OutputCopier {
        fragments: source.logs(run, query)?.into_iter().peekable(),
        segments,
        attempt_count: 0,
        lost: lost.clone(),
        local: Archive::newest(&history, run)?
            .map(LocalOutput::read)
            .transpose()?
            .unwrap_or_default(),
    };
    run_log.entries = with_local_locations(run_log.entries, output);

    let written = dagmar_history::write(&history, run_log, &staging);
    let _ = fs::remove_dir_all(&staging);
    written?;
    Ok(lost.load(Ordering::Relaxed))
}

/// If blobs are missing, the error lists the results that are lost.
fn download_blobs(
    source: &dyn RunService,
    store: &BlobStore,
    archive: &Archive,
) -> Result<(), Error> {
    let fetch = |blobs: &[Digest]| source.download_blobs(blobs, store);
    let downloaded = blobs::download(store, &fetch, &|references| {
        blobs::follow_run(references, archive.run_log()?)
    });

    match downloaded {
        Err(error) if is_missing(&error) => {
            let is_lost = |blob| {
                !store.contains(blob) && fetch(&[blob]).is_err_and(|error| is_missing(&error))
            };
            let lost = lost_results(archive, store, &is_lost);
            Err(lost.into_iter().fold(error, Error::with_detail))
        }
        other => other,
    }
}

fn is_missing(error: &Error) -> bool {
    matches!(
        error.code,
        Code::NotFound | Code::Damaged | Code::FilesMissing
    )
}

/// Copies the code snapshot and the inputs of a run of one step.
pub fn step_inputs(
    source: &dyn RunService,
    backend: &StandaloneBackend,
    submission: &Submission,
) -> Result<(), Error> {
    let store = backend.catalog()?;
    blobs::download(
        store,
        &|blobs| source.download_blobs(blobs, store),
        &|references| {
            references.values(&submission.parameters)?;
            references.artifacts(&submission.context.initial_artifacts())?;
            submission
                .context
                .code_snapshot
                .map_or(Ok(()), |root| references.tree(root))
        },
    )
}

/// Copies the ended runs in a shared store into a directory, and returns those that are new.
pub fn from_store(url: &str, backend: &StandaloneBackend) -> Result<Vec<RunId>, Error> {
    let project = &backend.project;
    project.prepare()?;
    let history = project.history();
    let store = ExportStore::open(url, &project.catalog())?;
    let segments = store.segments();

    let mut new = Vec::new();
    for (segment, entry) in list_archives(&segments)? {
        // The id is untrusted, and becomes the name of a directory.
        let run = check_run_id(entry.run.as_str())?;
        // Earlier generations come first, so none is skipped because a later one was just copied.
        let newest_local = history.generations(&run)?.pop();
        if newest_local.is_some_and(|newest| newest >= entry.generation) {
            continue;
        }

        let archive = segments.open(&segment, &entry)?;
        if archive.manifest.record.run_id != run {
            return Err(Error::new(
                Code::Damaged,
                format!("the archive of {run} has another run"),
            ));
        }

        store
            .download_referenced(&|references| blobs::follow_run(references, archive.run_log()?))?;
        Stamp::Own.remove_from(&history.run_directory(&run)?)?;
        history.add_to_index(&dagmar_history::copy_into(&history, &archive)?)?;
        if newest_local.is_none() {
            new.push(run);
        }
    }
    Ok(new)
}

/// The archives in a store that have not been removed, ordered by generation and then by end time.
fn list_archives(segments: &SegmentStore) -> Result<Vec<(StoredSegment, HistoryEntry)>, Error> {
    let mut archives = Vec::new();
    let mut removals = SortedMap::new();
    for segment in segments.list()? {
        for entry in segments.contents(&segment)? {
            match entry.kind {
                EntryKind::Archive { .. } => archives.push((segment.clone(), entry)),
                EntryKind::Removal(_) => {
                    let removed = removals.entry(entry.run).or_insert(entry.generation);
                    *removed = entry.generation.max(*removed);
                }
                EntryKind::OutputBlock(_) | EntryKind::OutputComplete => {}
            }
        }
    }

    // A removal covers all generations up to its own.
    archives.retain(|(_, entry)| {
        removals
            .get(&entry.run)
            .is_none_or(|removed| entry.generation > *removed)
    });
    archives.sort_by_key(|(_, entry)| match &entry.kind {
        EntryKind::Archive { run, .. } => (entry.generation, run.summary.ended_at),
        _ => Default::default(),
    });
    Ok(archives)
}

/// Rewrites the output of a remote run into local log segments, in the order of its run log.
struct OutputCopier {
    /// The cluster sends the output attempt by attempt, in the same order as the run log.
    fragments: Peekable<IntoIter<Result<LogFragment, Error>>>,
    segments: LogStore,
    attempt_count: u64,
    /// Counts the attempts whose output could not be copied completely.
    lost: Arc<AtomicU64>,
    local: LocalOutput,
}

/// The output of attempts that ran in this directory before the run was sent to the cluster. The
/// cluster does not have it.
#[derive(Default)]
struct LocalOutput {
    directory: PathBuf,
    /// By step path and start time.
    locations: SortedMap<(Arc<str>, WallTime), LogRange>,
}

impl LocalOutput {
    fn read(archive: Archive) -> Result<LocalOutput, Error> {
        let mut locations = SortedMap::new();
        for entry in archive.entries() {
            let RunLogEntry::Node(node) = entry? else {
                continue;
            };
            let processes = node
                .attempts
                .iter()
                .flat_map(|attempt| attempt.processes(&node.path));
            for AttemptProcess { path, attempt } in processes {
                if let Some(location) = attempt.log {
                    locations.insert((path, attempt.started_at), location);
                }
            }
        }

        Ok(LocalOutput {
            directory: archive.logs(),
            locations,
        })
    }
}

/// Points each attempt to the local copy of its output.
fn with_local_locations(entries: RunLogEntries, mut output: OutputCopier) -> RunLogEntries {
    Box::new(entries.map(move |entry| {
        let mut entry = entry?;
        // `Repeated` entries have no output to copy. They stand for identical frames, and frames
        // with output differ in their log locations.
        if let RunLogEntry::Node(node) = &mut entry {
            for attempt in &mut node.attempts {
                let processes = attempt.processes(&node.path);
                for (log, process) in attempt.logs_mut().zip(processes) {
                    // An attempt without output on the cluster may have run here, before the run
                    // was sent.
                    *log = match log {
                        Some(_) => output.copy_remote(&process.path, process.attempt.number),
                        None => output.copy_local(process.path, process.attempt.started_at),
                    };
                }
            }
        }
        // The cluster reports an error after all output. If its store is unavailable, nothing is
        // lost, so the download fails instead of leaving a copy with gaps.
        if let Some(Err(error)) = output.fragments.peek()
            && error.code == Code::StoreUnavailable
        {
            return Err(error.clone());
        }
        Ok(entry)
    }))
}

impl OutputCopier {
    /// Writes the output of the next attempt, and returns its location.
    fn copy_remote(&mut self, path: &str, attempt: u32) -> Option<LogRange> {
        let fence = self.start_attempt();
        let is_of_attempt = |fragment: &Result<LogFragment, Error>| {
            fragment
                .as_ref()
                .is_ok_and(|fragment| (&*fragment.path, fragment.attempt) == (path, attempt))
        };

        let mut omitted = 0;
        let mut end = None;
        while let Some(Ok(fragment)) = self.fragments.next_if(is_of_attempt)
            && end.is_none()
        {
            omitted += fragment.omitted_bytes;
            if !fragment.bytes.is_empty() {
                let text = LogText {
                    stream: fragment.stream,
                    at: fragment.at,
                    omitted_bytes: fragment.omitted_bytes,
                    bytes: &fragment.bytes[..],
                };
                self.segments.append(fence, text);
            }
            end = fragment.end;
        }

        // Without an end marker, the cluster could not deliver all of this attempt's output.
        let Some(end) = end else {
            self.lost.fetch_add(1, Ordering::Relaxed);
            return self.finish_attempt(fence, 0);
        };
        let location = self.finish_attempt(fence, omitted + end.dropped_bytes);
        self.segments.flush_sealed();
        location
    }

    /// Copies the output of an attempt that ran in this directory, and returns its location.
    fn copy_local(&mut self, path: Arc<str>, started_at: WallTime) -> Option<LogRange> {
        let original = *self.local.locations.get(&(path, started_at))?;
        let fence = self.start_attempt();
        let read = logs::read(&self.local.directory, &original, &mut |text| {
            self.segments.append(fence, text);
            true
        });
        if read.is_err() {
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
        let location = self.finish_attempt(fence, original.dropped_bytes);
        self.segments.flush_sealed();
        location
    }

    /// Log segments are keyed by fence. The copy needs only distinct ones, so it counts from 1.
    fn start_attempt(&mut self) -> Fence {
        self.attempt_count += 1;
        self.segments
            .start(&Namespace::DEFAULT, Fence(self.attempt_count));
        Fence(self.attempt_count)
    }

    fn finish_attempt(&self, fence: Fence, dropped_bytes: u64) -> Option<LogRange> {
        let with_last_lines = false;
        self.segments
            .finish(fence, dropped_bytes, with_last_lines)
            .location
    }
}
