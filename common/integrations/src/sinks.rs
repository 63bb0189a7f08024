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
use std::sync::Arc;

use bytes::Bytes;
use dagmar_common::artifact::ArtifactFile;
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::decode;
use dagmar_common::ids::Digest;
use dagmar_common::record::json::{RunLogHeader, RunLogWriter};
use dagmar_common::record::{CodeIdentity, NodeRecord, RunLogEntry, RunRecord, unfold};
use dagmar_common::value::Value;
use serde_json::Value as Json;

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
}

impl EndedRun<'_> {
    pub fn for_each_node(
        &self,
        mut visit: impl FnMut(&NodeRecord) -> Result<(), Error>,
    ) -> Result<(), Error> {
        (self.entries)().try_for_each(|entry| {
            unfold(entry?, &mut |entry| match entry {
                RunLogEntry::Node(node) => visit(&node),
                _ => Ok(()),
            })
        })
    }

    /// The stored artifacts by path. Of several with one path, the last in the graph counts.
    pub fn artifacts(&self) -> Result<BTreeMap<Arc<str>, ArtifactFile>, Error> {
        let mut artifacts = BTreeMap::new();
        let mut collect = |values: &[(Arc<str>, Value)]| {
            let files =
                values.iter().filter_map(|(name, value)| ArtifactFile::from_output(name, value));
            let files = files.filter(|file| file.is_stored);
            artifacts.extend(files.map(|file| (file.path.clone(), file)));
        };
        self.for_each_node(|node| {
            collect(&node.outputs);
            Ok(())
        })?;
        collect(&self.record.final_parameters);
        Ok(artifacts)
    }

    /// Writes the run log as JSON to `file`, which is open at `path`.
    pub fn write_run_log(&self, file: &File, path: &Path) -> Result<(), Error> {
        let to_error = |error: io::Error| Error::storage("write", path, &error);
        let graph = decode(&self.graph).map_err(|error| {
            Error::new(Code::Damaged, format!("cannot load the run's graph: {error}"))
        })?;
        let header = RunLogHeader { record: self.record, graph: &graph, code: self.code };
        let mut writer = RunLogWriter::begin(BufWriter::new(file), header).map_err(to_error)?;
        for entry in (self.entries)() {
            writer.entry(entry?).map_err(to_error)?;
        }
        writer.finish().and_then(|mut out| out.flush()).map_err(to_error)
    }
}
