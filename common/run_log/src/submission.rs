//! A submission: everything a run starts with, compiled, merged and checked.
//!
//! A client builds it from the user's files and sends it to the run service. It can also be rebuilt
//! from the record of an earlier run, to run that again.

use std::sync::Arc;

use bytes::Bytes;
use dagmar_types::context::RunContext;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{self, Graph};
use dagmar_types::ids::{RequestId, RunId};
use dagmar_types::value::Value;

use super::RunRecord;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Submission {
    /// Stays the same when the request is resent, so that a duplicate gets the first response.
    pub request: RequestId,
    pub run: RunId,
    /// True if the run id was generated; then a taken one gets a suffix instead of an error.
    pub is_id_generated: bool,
    pub tag: String,
    /// The graph in its canonical bytes.
    pub graph: Bytes,
    /// Sorted by name, without duplicates.
    pub parameters: Vec<(Arc<str>, Value)>,
    pub context: RunContext,
}

impl Submission {
    pub fn decode_graph(&self) -> Result<Graph, Error> {
        graph::decode(&self.graph).map_err(|error| Error::from_cause(Code::BadGraph, error))
    }

    /// The submission of a recorded run under its own id, without what its coordinator added.
    pub fn from_record(record: RunRecord, graph: Bytes, request: RequestId) -> Submission {
        let mut context = record.context;
        context.submitter = None;
        context.first_submitter = None;
        context.deployment = None;
        context.fresh_directory = None;
        context.reproduction = None;
        context.other_initiators.clear();
        context.clear_snapshot_overrides();

        // Changes of the working tree concern only the attempts of the recorded run.
        context
            .code_identities
            .retain(|identity| !identity.is_change);
        // After a retry, `submitted_at` is that of the retry, and the context has the first time.
        if record.generation == 0 {
            context.first_submit_time = Some(record.submitted_at);
        }

        Submission {
            request,
            run: record.run_id,
            is_id_generated: false,
            tag: record.tag,
            graph,
            parameters: record.initial_parameters,
            context,
        }
    }
}
