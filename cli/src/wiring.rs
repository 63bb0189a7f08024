//! The interface between the commands and other crates: compiler, engine, log reader.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use bytes::Bytes;
use crossbeam_channel::Receiver;
use serde_json::{Map, Value as Json};

use dagmar_common::error::Error;
use dagmar_common::graph::Room;
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::Submission;
use dagmar_common::record::follow::{Change, Detail};
use dagmar_common::schedule::Schedule;
use dagmar_common::value::Value;
use dagmar_coordinator::services::{Logs, RunService};

use crate::arguments::BenchArguments;
use crate::local::client::Client;
use crate::local::live::Live;

/// Services of other crates that the commands need. Tests replace them.
pub trait Wiring: Sync {
    /// Compiles and checks a pipeline and its parameters.
    fn compile(&self, source: &PipelineSource) -> Result<Compiled, Findings>;

    /// Opens the embedded cluster of one live run.
    fn open(&self, live: &Live, opening: Opening) -> Result<Box<dyn Engine>, Error>;

    /// Reads an interrupted run from its live directory; starts and writes nothing.
    fn look(&self, live_dir: &Path) -> Result<Arc<dyn RunService>, Error>;

    /// Opens a worker's log segments in a directory.
    fn logs(&self, directory: PathBuf) -> Arc<dyn Logs>;

    /// Runs the program that a worker starts out of this one, if this process is such a one.
    fn inner_program(&self) -> Option<ExitCode>;

    /// Measures a cluster, or without one the embedded engine.
    fn bench(&self, arguments: &BenchArguments, cluster: Option<&Client>) -> Result<(), Error>;
}

pub type Wires = &'static dyn Wiring;

/// A cluster in this process: one replica, one worker, one run.
pub trait Engine: Send {
    fn runs(&self) -> Arc<dyn RunService>;

    /// Begins the next generation of a run with the steps that it takes over.
    fn import(
        &self,
        submission: &Submission,
        generation: u32,
        steps: &[u8],
    ) -> Result<RunId, Error>;

    /// Subscribes to the run's changes from its beginning, or from where it is resumed. Call this
    /// before the submission, so that no change is missed.
    fn follow(&self, detail: Detail) -> Result<Receiver<Change>, Error>;

    /// Messages about the engine itself, to be shown while the run goes on.
    fn notices(&self) -> Receiver<String>;

    /// Returns the reason if output of steps is lost. Call it when the run has ended.
    fn lost_output(&self) -> Option<String>;

    /// Whether the run goes on without this process: a Ctrl-C then only ends the following.
    fn is_elsewhere(&self) -> bool {
        false
    }

    /// Kills all running tasks at once. The cancel is durable by then; the run may stay
    /// interrupted.
    fn kill(&self);

    /// Stops every thread and the supervisor. Acknowledged data stays on disk.
    fn close(self: Box<Self>);
}

/// Purpose for which an engine is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opening {
    /// A new run in an empty directory; a submission follows.
    New,
    /// An interrupted run that continues.
    Resume,
    /// An interrupted run that is cancelled: nothing happens before that command.
    Cancel,
}

/// A pipeline file and its parameters, as given on the command line.
#[derive(Clone, Debug, Default)]
pub struct PipelineSource {
    /// The text of a pipeline that has no file.
    pub text: Option<String>,
    pub file: PathBuf,
    /// `--params`.
    pub parameters_file: Option<PathBuf>,
    /// Values of `-p`.
    pub arguments: Vec<String>,
    /// Parameters from a program, which keep their types.
    pub values: Map<String, Json>,
    /// Variables `*_PRM_*`: names and texts.
    pub environment: Vec<(String, String)>,
    pub configuration: ConfigurationSource,
    /// Whether only the graph is wanted. Values of parameters are checked, and may be missing.
    pub is_for_later: bool,
    /// Resources of the worker that will run the pipeline, if it is the one of a local run.
    pub room: Option<Room>,
    pub with_color: bool,
}

/// The configuration files of a run.
#[derive(Clone, Debug, Default)]
pub struct ConfigurationSource {
    /// A service is taken from the first file that selects it.
    pub files: Vec<PathBuf>,
    /// The values of `$name` in them.
    pub variables: BTreeMap<String, String>,
}

#[derive(Clone, Debug)]
pub struct Compiled {
    /// Name given in the pipeline, or empty.
    pub name: String,
    pub step_count: usize,
    /// The compiled graph in its canonical bytes.
    pub graph: Bytes,
    /// Merged and checked parameters, sorted by name.
    pub parameters: Vec<(Arc<str>, Value)>,
    pub warnings: Findings,
    /// When the pipeline runs by itself.
    pub schedule: Option<Schedule>,
    /// The services that the configuration selects, as the run log shows them.
    pub services: serde_json::Value,
    /// Digest of the pipeline file, so that `resume` can tell whether the file has changed.
    pub source_digest: Digest,
    /// Whether steps inside of others hand on files, or ask for them.
    pub puts_inside: bool,
    /// Digests of the files that the pipeline nests.
    pub nested: BTreeMap<String, Digest>,
}

/// Errors and warnings found in a pipeline and its parameters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    pub all: Vec<Finding>,
    /// All findings for people: excerpts, marks and a closing line.
    pub rendered: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub is_error: bool,
    /// Such as `E0102`.
    pub code: String,
    pub message: String,
    /// `file:line:column`; empty if the finding belongs to no file.
    pub place: String,
    pub help: String,
}
