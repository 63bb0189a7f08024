//! Names the trial in the lines that a worker logs for it.

use dagmar_types::lease::TrialName;
use dagmar_types::step_path::format_step_path;
use tracing::{Span, error_span};

/// The span to enter wherever a thread begins to work for one trial.
///
/// It has the highest level, so that no level of the log shows a line without it. It has no parent,
/// because the work for one trial can begin that for another.
pub fn trial_span(name: &TrialName) -> Span {
    error_span!(
        parent: None,
        "trial",
        namespace = %name.namespace,
        run = %name.run_id,
        step = %format_step_path(&name.path),
    )
}
