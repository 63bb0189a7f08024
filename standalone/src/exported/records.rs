//! The results of the steps of an exported run. Argo Workflows or Step Functions starts a process
//! for each step, and those processes communicate only through these records in the shared store.
//! Each process adds a record, and none is ever modified.
//!
//! A record is an archive segment, and the step's output is a log segment. Both are blobs. An empty
//! file in `steps/RUN`, named after both hashes, links them to the run. A stopped process leaves
//! the record of a waiting step, with its attempts and output.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use dagmar_interpreter::retry::encode_step_records;
use dagmar_run_log::archive_format::{
    ArchiveDecodeError, SegmentInfo, SegmentWriter, read_segment,
};
use dagmar_run_log::{NodeRecord, NodeStatus, RunLogEntry};
use dagmar_storage::files;
use dagmar_storage::log_segments::segment_path;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::time::WallTime;

use super::ExportStore;

/// The result of a step, with the log segment of its output.
#[derive(Clone, Debug)]
pub struct StepRecord {
    pub(crate) node: NodeRecord,
    pub(crate) log: Option<Digest>,
}

/// The ended steps of a run, by dot path.
#[derive(Clone, Debug, Default)]
pub struct StepRecords {
    steps: SortedMap<Arc<str>, StepRecord>,
}

/// Replaces the second hash in the name of a marker if the step has no output.
const NO_LOG: &str = "none";

/// The parsed name of a file in `steps/RUN`.
struct RecordMarker {
    /// The blob that holds the record.
    digest: Digest,
    log: Option<Digest>,
}

impl RecordMarker {
    fn parse(name: &str) -> Option<Self> {
        let (record, log) = name.split_once('-')?;
        Some(RecordMarker {
            digest: Digest::from_hex(record)?,
            log: Digest::from_hex(log),
        })
    }
}

fn steps_prefix(run: &RunId) -> String {
    format!("steps/{run}")
}

/// Binds a run name to a plan. Rejects any other plan, whose steps would mistake this run's records
/// for their own.
pub fn claim_name(store: &ExportStore, run: &RunId, plan: &str) -> Result<(), Error> {
    let prefix = format!("plans/{run}");
    let mut plans = store.list(&prefix)?;
    if plans.is_empty() {
        store.put_marker(&format!("{prefix}/{plan}"))?;
        // Another plan may have claimed the name concurrently.
        plans = store.list(&prefix)?;
    }

    if plans.iter().all(|other| other == plan) {
        return Ok(());
    }
    Err(Error::new(
        Code::RunIdTaken,
        format!("run {run} already exists in {}", store.shared.url()),
    )
    .with_detail(
        "the existing run is from a different `dagmar compile`, so its results cannot be \
             reused",
    )
    .with_help("use a different run ID")
    .with_help("store: s3://BUCKET/PREFIX    in the executor, with a prefix for each pipeline"))
}

/// Marks a step as started, to distinguish a lost process from a step that never started.
pub fn mark_step_started(store: &ExportStore, run: &RunId, path: &str) -> Result<(), Error> {
    let name = Digest::of(path.as_bytes());
    store.put_marker(&format!("begun/{run}/{name}"))
}

pub fn has_started(store: &ExportStore, run: &RunId, path: &str) -> Result<bool, Error> {
    let name = Digest::of(path.as_bytes()).to_string();
    let names = store.list(&format!("begun/{run}"))?;
    Ok(names.contains(&name))
}

impl StepRecord {
    /// Stores the record, which makes it visible to steps that start later.
    pub fn upload(&self, store: &ExportStore, run: &RunId) -> Result<(), Error> {
        let mut segment = SegmentWriter::default();
        let entry = RunLogEntry::Node(self.node.clone());
        // One record is far smaller than a segment.
        segment.push(&entry);
        let Some((_, bytes)) = segment.finish() else {
            return Ok(());
        };
        let record = store.put(&bytes)?;
        let log = self
            .log
            .map_or_else(|| NO_LOG.to_owned(), |log| log.to_string());
        store.put_marker(&format!("{}/{record}-{log}", steps_prefix(run)))
    }
}

impl StepRecords {
    pub fn fetch(store: &ExportStore, run: &RunId) -> Result<StepRecords, Error> {
        let names = store.list(&steps_prefix(run))?;
        let markers: Vec<_> = names
            .iter()
            .filter_map(|name| RecordMarker::parse(name))
            .collect();
        store.download(markers.iter().map(|marker| marker.digest).collect())?;
        let mut records = StepRecords::default();
        for RecordMarker { digest, log } in markers {
            let bytes = store.cache.content(digest)?;
            let name = SegmentInfo {
                digest,
                bytes: bytes.len() as u64,
                entries: 1,
            };
            let read = read_segment(&name, &bytes, &mut |entry| {
                // A step that was stopped and restarted has two records, in any order. The ended
                // one wins.
                if let RunLogEntry::Node(node) = entry
                    && (node.status.has_ended() || !records.steps.contains_key(&node.path))
                {
                    records
                        .steps
                        .insert(node.path.clone(), StepRecord { node, log });
                }
                Ok::<(), ArchiveDecodeError>(())
            });
            read.map_err(|error| unreadable(&error))?;
        }
        Ok(records)
    }

    /// Removes the record of a step, and returns it if the step has ended.
    pub fn take_result(&mut self, path: &str) -> Option<NodeRecord> {
        self.steps
            .remove(path)
            .map(|step| step.node)
            .filter(|node| node.status.has_ended())
    }

    pub fn was_stopped(&self, path: &str) -> bool {
        self.steps
            .get(path)
            .is_some_and(|step| !step.node.status.has_ended())
    }

    /// The start time of the first step.
    pub fn started_at(&self) -> Option<WallTime> {
        let attempts = self.steps.values().flat_map(|step| &step.node.attempts);
        attempts.map(|attempt| attempt.started_at).min()
    }

    /// Marks a step as lost: its process was killed before it stored a record. Every process that
    /// detects this stores the same bytes.
    pub fn mark_lost(
        &mut self,
        store: &ExportStore,
        run: &RunId,
        path: Arc<str>,
    ) -> Result<(), Error> {
        let stopped = self
            .steps
            .remove(&path)
            .map(|step| (step.node.attempts, step.log));
        let (attempts, log) = stopped.unwrap_or_default();
        let reason = "its process was killed before it could store a result";
        let node = NodeRecord {
            attempts,
            ..empty_record(&path, NodeStatus::Failed, reason)
        };
        let record = StepRecord { node, log };
        record.upload(store, run)?;
        self.steps.insert(path, record);
        Ok(())
    }

    /// Encodes the records as steps for a run to import.
    pub fn to_import(&self) -> Vec<u8> {
        encode_step_records(self.steps.values().map(|step| step.node.clone()))
    }

    /// Copies the output of all steps to the log segments in `directory`, and updates the records
    /// to point there.
    pub fn download_logs(&mut self, store: &ExportStore, directory: &Path) -> Result<(), Error> {
        files::create_dir_all(directory)?;
        store.download(self.steps.values().filter_map(|step| step.log).collect())?;
        for (number, step) in (1..).zip(self.steps.values_mut()) {
            let Some(log) = step.log else { continue };
            let path = segment_path(directory, number);
            let copied = fs::copy(store.cache.locate(log)?, &path);
            copied.map_err(|error| Error::storage("write", &path, &error))?;
            let locations = step
                .node
                .attempts
                .iter_mut()
                .filter_map(|attempt| attempt.log.as_mut());
            for location in locations {
                location.segment = number;
            }
        }
        Ok(())
    }
}

/// The record of a step that has no attempts and no outputs.
pub fn empty_record(path: &str, status: NodeStatus, reason: &str) -> NodeRecord {
    NodeRecord {
        path: path.into(),
        status,
        reason: reason.into(),
        attempts: Vec::new(),
        end_index: None,
        outputs: Vec::new(),
        artifacts: Vec::new(),
        metadata: Default::default(),
        exported: Vec::new(),
        frame_count: 0,
        approval: None,
        wait_ended_at: None,
    }
}

fn unreadable(error: &ArchiveDecodeError) -> Error {
    Error::new(Code::Damaged, format!("the record of a step {error}"))
}
