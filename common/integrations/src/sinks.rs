//! Run sinks: the services that get a run when it has ended.
//!
//! [`crate::destinations`] selects the sinks of a run. A local run then calls each of them once,
//! and a coordinator calls them from queues that retry.

pub mod mlflow_tracker;
pub mod notifier;
pub(crate) mod opentelemetry;
mod sql_tables;
pub(crate) mod store_plugins;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use dagmar_common::artifact::{self, Artifact};
use dagmar_common::data::{FileContent, FileLocation, display_path};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::decode;
use dagmar_common::ids::{Digest, LogIndex};
use dagmar_common::record::json::{RunLogHeader, RunLogWriter};
use dagmar_common::record::{CodeIdentity, NodeRecord, RunLogEntry, RunRecord, unfold};
use dagmar_common::step_metrics::{self, MetricSource, MetricValue, ReadAttemptLog};
use dagmar_storage::tree::{self, ContentReader, StoreLister, Tree};
use dagmar_storage::{BlobSource, files};
use serde_json::Value as Json;

/// How many files of a run are made available at a time.
const FILES_PER_BATCH: usize = 10_000;

/// A service that gets ended runs. Each call is one attempt, and must have a deadline.
pub trait RunSink: Debug + Send + Sync {
    /// Sends a run. It is called again after a failure, and after each retry of the run.
    fn deliver(&self, run: &EndedRun<'_>) -> Result<(), Error>;

    /// Sends an event that cannot wait for an archive. Only notifiers get these.
    fn notify(&self, _event: &Json) -> Result<(), Error> {
        Ok(())
    }
}

/// Downloads a blob if necessary, and returns the path of its content.
pub type BlobLocator = dyn Fn(Digest) -> Result<PathBuf, Error> + Send + Sync;

type Entries = Box<dyn Iterator<Item = Result<RunLogEntry, Error>> + Send>;

/// What a sink can read of an archived run.
pub struct EndedRun<'a> {
    pub record: &'a RunRecord,
    pub pipeline: &'a str,
    pub code: &'a [CodeIdentity],
    pub graph: Bytes,
    /// Streams the run log, which may be larger than memory.
    pub entries: Box<dyn Fn() -> Entries + 'a>,
    pub locate_blob: &'a BlobLocator,
    pub read_log: Box<ReadAttemptLog<'a>>,
}

/// An artifact whose content is in a file of its own.
#[derive(Debug)]
pub struct LocalArtifact<'a> {
    pub name: String,
    pub content: &'a FileContent,
    pub location: PathBuf,
}

/// Some of the files of a run.
#[derive(Debug)]
pub struct ArtifactBatch<'a> {
    pub files: Vec<LocalArtifact<'a>>,
    pub is_first: bool,
    pub is_last: bool,
}

/// Of two artifacts with the same path, the greater one wins. Fields are compared in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ArtifactPrecedence {
    is_final_output: bool,
    end_index: Option<LogIndex>,
    position: Vec<u32>,
}

impl BlobSource for EndedRun<'_> {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        let path = (self.locate_blob)(blob)?;
        File::open(&path).map_err(|error| Error::storage("read", &path, &error))
    }
}

impl EndedRun<'_> {
    pub fn for_each_node(
        &self,
        mut visit: impl FnMut(&NodeRecord) -> Result<(), Error>,
    ) -> Result<(), Error> {
        for entry in (self.entries)() {
            unfold(entry?, &mut |entry| match entry {
                RunLogEntry::Node(node) => visit(&node),
                _ => Ok(()),
            })?;
        }
        Ok(())
    }

    /// Visits the metrics of an attempt, until `visit` fails.
    pub fn for_each_metric(
        &self,
        source: &MetricSource<'_>,
        mut visit: impl FnMut(MetricValue<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut visited = Ok(());
        let read = source.for_each_value(&*self.read_log, &mut |value| {
            if visited.is_ok() {
                visited = visit(value);
            }
        });
        let has_series = source.summary.as_ref().is_some_and(|summary| {
            summary.is_partial || summary.metrics.values().any(|last| last.count > 1)
        });
        match read {
            // The log may still be on its way from the worker, and the delivery is repeated.
            Err(error) if has_series && error.code == Code::Unreachable => Err(error),
            // A log that is lost must not keep the rest of the run from its sink.
            _ => visited,
        }
    }

    /// The stored artifacts as one directory. Where several have a path, the run's final outputs
    /// count, and otherwise those of the step that ended last.
    pub fn artifacts(&self) -> Result<Tree, Error> {
        let mut by_key = BTreeMap::new();
        self.for_each_node(|node| {
            for (key, value) in &node.outputs {
                let Some(found) = Artifact::from_output(key, value) else {
                    continue;
                };
                let order = ArtifactPrecedence {
                    is_final_output: false,
                    end_index: node.end_index,
                    position: artifact::position(value),
                };
                if by_key.get(key).is_none_or(|(earlier, _)| *earlier <= order) {
                    by_key.insert(key.clone(), (order, found));
                }
            }
            Ok(())
        })?;
        for (key, value) in &self.record.final_parameters {
            let Some(found) = Artifact::from_output(key, value) else {
                continue;
            };
            let order = ArtifactPrecedence {
                is_final_output: true,
                end_index: by_key.get(key).and_then(|(earlier, _)| earlier.end_index),
                position: artifact::position(value),
            };
            by_key.insert(key.clone(), (order, found));
        }

        let mut ordered: Vec<_> = by_key.into_values().collect();
        ordered.sort_by(|(a, _), (b, _)| a.cmp(b));
        let artifacts = ordered
            .into_iter()
            .map(|(_, found)| found)
            .filter(Artifact::is_stored);
        tree::overlay(self, &artifacts.collect::<Vec<_>>(), Path::new(""))
    }

    /// Calls `send` with the files of a tree: at least once, and once for each batch. Packed files
    /// exist only during their call.
    pub fn for_each_batch(
        &self,
        tree: &Tree,
        mut send: impl FnMut(ArtifactBatch<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut remaining = tree.files().peekable();
        let mut reader = ContentReader::new(self);
        let mut is_first = true;
        loop {
            let temp = files::private_temp_dir()?;
            let mut batch = Vec::new();
            for (path, content) in remaining.by_ref().take(FILES_PER_BATCH) {
                let location = if content.location == FileLocation::Blob {
                    (self.locate_blob)(content.hash)?
                } else {
                    let location = temp.path().join(batch.len().to_string());
                    let file = File::create(&location)
                        .map_err(|error| Error::storage("write", &location, &error))?;
                    reader.copy(content, &file, &location)?;
                    location
                };
                batch.push(LocalArtifact {
                    name: display_path(path),
                    content,
                    location,
                });
            }

            let is_last = remaining.peek().is_none();
            send(ArtifactBatch {
                files: batch,
                is_first,
                is_last,
            })?;
            if is_last {
                return Ok(());
            }
            is_first = false;
        }
    }

    /// Writes the run log as JSON to `file`, which is open at `path`.
    pub fn write_run_log(&self, file: &File, path: &Path) -> Result<(), Error> {
        let to_error = |error: io::Error| Error::storage("write", path, &error);
        let graph = decode(&self.graph).map_err(|error| {
            Error::new(
                Code::Damaged,
                format!("cannot load the run's graph: {error}"),
            )
        })?;
        let header = RunLogHeader {
            record: self.record,
            graph: &graph,
            code: self.code,
        };
        let lister = StoreLister::new(self);
        let read_environment = |blob| self.read_environment(blob).ok().flatten();
        let mut writer = RunLogWriter::begin(BufWriter::new(file), header, &lister)
            .map_err(to_error)?
            .with_environments(&read_environment);
        for entry in (self.entries)() {
            let mut entry = entry?;
            if let RunLogEntry::Node(node) = &mut entry {
                let mut outputs = node.outputs.clone();
                step_metrics::expand_outputs(&mut outputs, |visit| {
                    if let Some(latest) = MetricSource::all_of(node).pop() {
                        // If the log cannot be read, the outputs keep each metric's last value.
                        let _ = latest.for_each_value(&*self.read_log, visit);
                    }
                });
                node.outputs = outputs;
            }
            writer.entry(entry).map_err(to_error)?;
        }

        writer
            .finish()
            .and_then(|mut out| out.flush())
            .map_err(to_error)
    }
}
