//! A submission: everything a run starts with, compiled, merged and checked.

use std::sync::Arc;

use bytes::Bytes;

use super::again::forget_other_projects;
use super::{FIRST_SUBMITTED, RunRecord};
use crate::ids::{RequestId, RunId};
use crate::value::Value;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Submission {
    /// The same in all retries, so that a repeated request gets the first answer.
    pub request: RequestId,
    pub run: RunId,
    /// True if the run id was generated; then a taken one gets a suffix instead of an error.
    pub generated: bool,
    pub tag: String,
    /// The graph in its canonical bytes.
    pub graph: Bytes,
    /// Sorted by name, without duplicates.
    pub parameters: Vec<(Arc<str>, Value)>,
    /// JSON recorded with the run: configuration, files.
    pub context: Value,
}

impl Submission {
    /// Submits an earlier run once more, under its name.
    pub fn again(record: RunRecord, graph: Bytes, request: RequestId) -> Submission {
        let mut context = record.context.to_json();
        forget_other_projects(&mut context);
        if record.generation == 0 {
            context[FIRST_SUBMITTED] = record.submitted.0.into();
        }
        Submission {
            request,
            run: record.run_id,
            generated: false,
            tag: record.tag,
            graph,
            parameters: record.parameters_at_start,
            context: Value::from_json(&context),
        }
    }
}
