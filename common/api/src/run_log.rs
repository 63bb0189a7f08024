//! The run log: everything that was recorded about a run and its steps.
//!
//! A run can have millions of steps, so their entries are streamed instead of loaded at once.

use bytes::Bytes;
use dagmar_run_log::{RunLogEntry, RunRecord};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{self, Graph};

pub struct RunLog {
    pub record: RunRecord,
    /// The canonical encoding of the graph.
    pub graph: Bytes,
    pub entries: RunLogEntries,
}

pub type RunLogEntries = Box<dyn Iterator<Item = Result<RunLogEntry, Error>> + Send>;

impl RunLog {
    pub fn decode_graph(&self) -> Result<Graph, Error> {
        graph::decode(&self.graph).map_err(|error| {
            let run = &self.record.run_id;
            Error::wrap(
                Code::Damaged,
                format!("cannot read the graph of {run}"),
                error,
            )
        })
    }
}

/// A run log that can be read any number of times, such as an archive.
pub trait StoredRunLog {
    fn run_log(&self) -> Result<RunLog, Error>;

    /// The entries of [`Self::run_log`], without the cost of reading the graph.
    fn entries(&self) -> RunLogEntries;
}

/// Consecutive chunks of one JSON document.
pub type JsonChunks = Box<dyn Iterator<Item = Result<String, Error>> + Send>;
