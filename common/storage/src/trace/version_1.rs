//! Reads the traces that Dagmar 0.1.0 wrote.
//!
//! They still say what a step read and wrote, so old runs can be shown, compared and reproduced.
//! They lack observations that reuse depends on, and are therefore marked as outdated.

use bincode::Decode;
use dagmar_common::ids::Digest;
use dagmar_common::lease::OutputValue;

use super::{Doubt, Input, StepKey, Trace, TracedCode, TracedResult, Write};

#[derive(Decode)]
pub(super) struct TraceV1 {
    key: StepKey,
    inputs: Vec<Input>,
    shared_inputs: Option<Digest>,
    code: TracedCode,
    writes: Vec<Write>,
    written_files: Option<Digest>,
    input_files: Option<Digest>,
    connections: Vec<String>,
    doubts: Vec<Doubt>,
    result: Option<ResultV1>,
}

#[derive(Decode)]
struct ResultV1 {
    outputs: Vec<OutputValue>,
    returns: Vec<String>,
    log: Option<Digest>,
}

impl From<TraceV1> for Trace {
    fn from(old: TraceV1) -> Trace {
        let result = old.result.map(|result| TracedResult {
            outputs: result.outputs,
            returns: result.returns,
            log: result.log,
        });
        Trace {
            key: old.key,
            inputs: old.inputs,
            shared_inputs: old.shared_inputs,
            code: old.code,
            writes: old.writes,
            written_files: old.written_files,
            input_files: old.input_files,
            connections: old.connections,
            doubts: old.doubts,
            result,
            is_outdated: true,
            ..Trace::default()
        }
    }
}
