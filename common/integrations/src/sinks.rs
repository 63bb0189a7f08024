//! Defines run sinks, the services that receive a run when it has ended, and the view of the run
//! that they get.
//!
//! [`crate::destinations`] selects the sinks of a run. Deliveries to stores, catalogs and trackers
//! are recorded, and repeated until they succeed or fail for good. Each generation of a run is
//! delivered again.

pub(crate) mod file_copies;
mod linked_files;
pub mod notifier;
pub(crate) mod opentelemetry;
mod sql_tables;
pub(crate) mod store_plugins;

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt::Debug;
use std::fs::File;
use std::io::{self, BufWriter};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use dagmar_run_log::json::{RunLogHeader, RunLogWriter};
use dagmar_run_log::metric_series::{MetricSource, MetricValue, ReadAttemptLog, expand_metrics};
use dagmar_run_log::{AttemptRecord, NodeRecord, RunLogEntry, RunRecord, unfold};
use dagmar_storage::disk_space::Footprint;
use dagmar_storage::portable_name::NameRules;
use dagmar_storage::tree::{ContentReader, StoreLister, Tree};
use dagmar_storage::{BlobPieces, BlobSource, files};
use dagmar_types::context::CodeIdentity;
use dagmar_types::data::{FileContent, FileLocation};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::decode;
use dagmar_types::ids::Digest;
use dagmar_types::log_text::LogText;
use serde_json::Value as Json;

use crate::mlflow::Tracker;

/// How many files of a run are made available at a time.
const FILES_PER_BATCH: usize = 10_000;

/// A service that gets ended runs. Each call is one attempt, and must have a deadline.
pub trait RunSink: Debug + Send + Sync {
    /// Makes the destination equal to this generation of the run, however often it is called. It
    /// may never have got the earlier generations, and must not replace a later one.
    ///
    /// After an error whose code [is transient](Code::is_transient), the delivery stays pending. Any
    /// other code gives it up. Viewers of the run see the error, so it must hold no credentials.
    fn deliver(&self, run: &EndedRun<'_>) -> Result<(), Error>;

    /// Sends an event that cannot wait for an archive. Only notifiers get these.
    fn notify(&self, _event: &Json) -> Result<(), Error> {
        Ok(())
    }

    /// A tracker is also contacted when a run starts.
    fn as_tracker(&self) -> Option<&Tracker> {
        None
    }
}

/// A batch ends when its temporary files have reached this size.
const TEMPORARY_BYTES_PER_BATCH: u64 = 32 << 20;

type ListFiles<'a> = dyn Fn(&dyn BlobSource) -> Result<Tree, Error> + 'a;
type Entries = Box<dyn Iterator<Item = Result<RunLogEntry, Error>> + Send>;

/// What a sink can read of an archived run.
pub struct EndedRun<'a> {
    pub record: &'a RunRecord,
    pub pipeline: &'a str,
    pub code: &'a [CodeIdentity],
    pub graph: Bytes,
    /// Streams the run log, which may be larger than memory.
    pub entries: Box<dyn Fn() -> Entries + 'a>,
    pub blobs: &'a dyn BlobSource,
    pub read_log: Box<ReadAttemptLog<'a>>,
    pub list_files: Box<ListFiles<'a>>,
    /// Lists the files in the values that a step has returned.
    pub list_returned_files: fn(&dyn BlobSource, &NodeRecord) -> Result<Tree, Error>,
    /// What sinks have to tell the user, apart from failures.
    pub remarks: RefCell<Vec<String>>,
}

/// An artifact whose content is in a file of its own.
#[derive(Debug)]
pub struct LocalArtifact<'a> {
    name: String,
    content: &'a FileContent,
    location: PathBuf,
}

/// Some of the files of a run.
#[derive(Debug)]
pub struct ArtifactBatch<'a> {
    files: Vec<LocalArtifact<'a>>,
    is_first: bool,
    is_last: bool,
}

impl BlobSource for EndedRun<'_> {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        self.blobs.open_blob(blob)
    }

    fn stream_blob(&self, blob: Digest, size: u64) -> Result<Option<BlobPieces>, Error> {
        self.blobs.stream_blob(blob, size)
    }
}

impl EndedRun<'_> {
    /// What tells this run from others with its id; see [`RunRecord::uid`].
    pub fn uid(&self) -> String {
        self.record.uid()
    }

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

    /// Calls `read` with a function that reads logs, and fails if that function met an outage.
    /// `read` treats an unreadable log as lost, so the delivery would otherwise succeed with a gap
    /// in a series of metrics.
    pub(crate) fn with_available_logs<T>(
        &self,
        read: impl FnOnce(&ReadAttemptLog<'_>) -> T,
    ) -> Result<T, Error> {
        let outage = RefCell::new(None);
        let read_log = |attempt: &AttemptRecord, visit: &mut dyn FnMut(LogText<&[u8]>)| {
            let result = (self.read_log)(attempt, visit);
            if let Err(error) = &result
                && matches!(error.code, Code::StoreUnavailable | Code::Busy)
            {
                *outage.borrow_mut() = Some(error.clone());
            }
            result
        };
        let value = read(&read_log);
        outage.take().map_or(Ok(value), Err)
    }

    /// Visits the metrics of an attempt, until `visit` fails.
    pub fn for_each_metric(
        &self,
        source: &MetricSource<'_>,
        mut visit: impl FnMut(MetricValue<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut visited = Ok(());
        let read = self.with_available_logs(|read_log| {
            source.for_each_value(read_log, &mut |value| {
                if visited.is_ok() {
                    visited = visit(value);
                }
            })
        })?;
        let has_series = source.summary.as_ref().is_some_and(|summary| {
            summary.is_partial || summary.last_values.values().any(|last| last.count > 1)
        });
        match read {
            // The log may still be on its way from the worker.
            Err(error) if has_series && error.code.is_transient() => Err(error),
            // A log that is lost must not keep the rest of the run from its sink.
            _ => visited,
        }
    }

    /// The files that the steps have stored or returned, as one directory.
    pub fn artifacts(&self) -> Result<Tree, Error> {
        (self.list_files)(self)
    }

    /// Calls `send` with the files of a tree: at least once, and once for each batch. Files that
    /// are packed or in a shared store exist only during their call.
    pub fn for_each_batch(
        &self,
        tree: &Tree,
        mut send: impl FnMut(ArtifactBatch<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut remaining = linked_files::list(tree)?.into_iter().peekable();
        let mut reader = ContentReader::new(self);
        let mut is_first = true;
        loop {
            let temp = files::private_temp_dir()?;
            let mut batch = Vec::new();
            let mut temporary_bytes = 0;
            for (path, content) in remaining.by_ref().take(FILES_PER_BATCH) {
                let location = if content.location == FileLocation::Blob
                    && let Some(location) = self.blobs.locate_blob(content.hash)?
                {
                    location
                } else {
                    let mut footprint = Footprint::default();
                    footprint.add_entry(content.size);
                    self.blobs
                        .make_room(temp.path(), footprint, &HashMap::new())?;
                    temporary_bytes += content.size;

                    let location = temp.path().join(batch.len().to_string());
                    let file = File::create(&location)
                        .map_err(|error| Error::storage("write", &location, &error))?;
                    reader.stream(content)?.copy_to(&file, &location)?;
                    location
                };
                batch.push(LocalArtifact {
                    name: path_as_text(&path),
                    content,
                    location,
                });
                if temporary_bytes >= TEMPORARY_BYTES_PER_BATCH {
                    break;
                }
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
        let graph = decode(&self.graph)
            .map_err(|error| Error::wrap(Code::Damaged, "cannot load the run's graph", error))?;
        let header = RunLogHeader {
            record: self.record,
            graph: &graph,
            code: self.code,
        };
        let blobs = WatchedBlobs {
            source: self,
            outage: RefCell::default(),
        };
        let lister = StoreLister::new(&blobs);
        let read_environment = |blob| blobs.read_environment(blob).ok().flatten();
        let mut out = BufWriter::new(file);
        let mut writer = RunLogWriter::begin(&mut out, header, &lister)
            .map_err(to_error)?
            .with_environments(&read_environment);

        for entry in (self.entries)() {
            let mut entry = entry?;
            if let RunLogEntry::Node(node) = &mut entry {
                self.expand_metrics(node)?;
            }
            writer.entry(entry).map_err(to_error)?;
        }

        writer.finish().map_err(to_error)?;
        blobs.outage.take().map_or(Ok(()), Err)
    }

    /// Adds the metric values of a step's latest attempt to its metadata.
    fn expand_metrics(&self, node: &mut NodeRecord) -> Result<(), Error> {
        let mut metadata = node.metadata.clone();
        let mut read = Ok(());
        expand_metrics(&mut metadata, |visit| {
            if let Some(latest) = MetricSource::all_of(node).pop() {
                read = self.for_each_metric(&latest, |value| {
                    visit(value);
                    Ok(())
                });
            }
        });
        read?;
        node.metadata = metadata;
        Ok(())
    }
}

/// A blob source that records transient errors. A run log omits what cannot be read. That is right
/// for a lost blob, but if the store was only unreachable, the delivery must be repeated.
struct WatchedBlobs<'a> {
    source: &'a dyn BlobSource,
    outage: RefCell<Option<Error>>,
}

impl BlobSource for WatchedBlobs<'_> {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        let opened = self.source.open_blob(blob);
        if let Err(error) = &opened
            && error.code.is_transient()
        {
            self.outage.replace(Some(error.clone()));
        }
        opened
    }
}

/// A path for SQL and JSON, in which the names that are not UTF-8 are marked.
fn path_as_text(path: &Path) -> String {
    let rules = NameRules {
        bytes_max: NameRules::FILE.bytes_max,
        ..NameRules::TEXT
    };
    let names: Vec<_> = path
        .iter()
        .map(|name| rules.apply(name.as_bytes()))
        .collect();
    names.join("/")
}
