//! OpenTelemetry ids of runs and attempts. They are derived from the run, so that a step and the
//! exporter of its run agree on them without communicating.

use crate::ids::{Digest, RunId};
use crate::time::WallTime;

/// The variable with the address of the collector.
pub const ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
/// The same for traces alone.
pub const TRACES_ENDPOINT: &str = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT";
/// The variable that passes the parent span to a step.
pub const TRACEPARENT: &str = "TRACEPARENT";

const TRACE_DIGITS: usize = 32;
const SPAN_DIGITS: usize = 16;

/// The trace id of a run. `origin` distinguishes runs with the same id: it is the submission time,
/// unless the run was exported to another engine.
pub fn trace_id(run: &RunId, origin: WallTime) -> String {
    hash_prefix(&format!("{run} {}", origin.0), TRACE_DIGITS)
}

/// The span id of an attempt of the step at `path`. The spans around attempts, those of composites,
/// frames and the run, use 0 for `attempt`. The path of the run itself is empty.
pub fn span_id(run: &RunId, path: &str, attempt: u32) -> String {
    hash_prefix(&format!("{run}/{path}:{attempt}"), SPAN_DIGITS)
}

/// The value of [`TRACEPARENT`] for an attempt.
pub fn traceparent(run: &RunId, origin: WallTime, path: &str, attempt: u32) -> String {
    // W3C Trace Context: the version, the trace, the parent span, and the flag "sampled".
    format!(
        "00-{}-{}-01",
        trace_id(run, origin),
        span_id(run, path, attempt)
    )
}

fn hash_prefix(text: &str, count: usize) -> String {
    Digest::of(text.as_bytes()).to_string()[..count].to_owned()
}
