//! Requests that run an earlier run again.
//!
//! A retry continues the same run in its next generation, and keeps the results that are still
//! valid. A reproduction is a new run from the recorded inputs, to be compared with the original.

use std::path::PathBuf;

use dagmar_run_log::Submission;
use dagmar_run_log::retry::{AdoptSteps, RetrySelection};
use dagmar_types::context::{BuildPlan, Submitter};
use dagmar_types::ids::{RequestId, RunId};

#[derive(Clone, Debug)]
pub struct RetryRequest {
    pub request: RequestId,
    pub run: RunId,
    pub selection: RetrySelection,
    pub mark: Option<AdoptSteps>,
    pub source: RetrySource,
    /// Successful steps keep their results even if their inputs have changed. Naming steps in
    /// `selection` has the same effect, with one difference: without this flag, an outdated step
    /// with `idempotent: false` is an error.
    pub keep_successful: bool,
    /// The caller that a server has authenticated; None for this process.
    pub submitter: Option<Submitter>,
}

/// The pipeline and the code of a retry.
#[derive(Clone, Debug)]
pub enum RetrySource {
    /// Taken from the caller's working tree. The id and the tag remain the run's.
    Current(Box<Submission>),
    /// Taken from the record. A run that ran in this working tree uses the files that are there.
    Recorded,
    /// Taken from the record. A run that ran in place continues in a fresh directory.
    Original,
    /// The current version of the run's deployed pipeline. The ticket is present if a coordinator
    /// retries the run for a backfill, and absent if a user asks for the retry.
    Latest(Option<DueTicket>),
}

/// Identifies a run that a backfill has called for, and that a retry provides instead of a new run.
#[derive(Clone, Debug)]
pub struct DueTicket {
    pub plan: BuildPlan,
    pub backfill: u64,
}

impl RetryRequest {
    /// A retry with the recorded pipeline and code.
    pub fn recorded(run: RunId, request: RequestId, selection: RetrySelection) -> Self {
        RetryRequest {
            request,
            run,
            selection,
            mark: None,
            source: RetrySource::Recorded,
            keep_successful: false,
            submitter: None,
        }
    }
}

#[derive(Clone, Debug)]
pub struct ReproduceRequest {
    pub request: RequestId,
    /// The ended run that is reproduced.
    pub original: RunId,
    /// The id of the new run.
    pub run: RunId,
    /// Whether `run` gets a suffix if it is taken.
    pub is_id_generated: bool,
    pub code: ReproducedCode,
    /// Files of this machine that the steps get. A cluster refuses them.
    pub inputs: Vec<SuppliedInput>,
    /// Patterns of the paths and outputs that are not compared.
    pub ignored: Vec<String>,
    /// Whether steps may replace the results that the original has left outside the project.
    pub overwrite: bool,
    /// The caller that a server has authenticated; None for this process.
    pub submitter: Option<Submitter>,
}

/// A file or a directory that the user gives to a reproduction.
#[derive(Clone, Debug)]
pub struct SuppliedInput {
    /// Where steps find the copy, relative to the project.
    pub path: PathBuf,
    /// None for the same path in the working tree.
    pub source: Option<PathBuf>,
}

/// The pipeline and the code of a reproduction.
#[derive(Clone, Debug)]
pub enum ReproducedCode {
    Recorded {
        /// Whether steps with `idempotent: false` run, instead of keeping their results.
        runs_non_idempotent: bool,
    },
    /// A newer pipeline and code. Only affected steps with `cache: true` run.
    Changed {
        /// It has the parameters of the original.
        submission: Box<Submission>,
        /// Patterns of the project files that are taken from the original.
        recorded_inputs: Vec<String>,
    },
}
