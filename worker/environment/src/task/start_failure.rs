//! How a task ends whose command cannot be started.

use dagmar_daemon::clock;
use dagmar_types::ids::Fence;
use dagmar_types::lease::{ExitReason, Outcome, TrialStatus};
use dagmar_types::time::Span;

/// The exit code of a step that its executor could not start. Docker's client has the same.
pub const LAUNCH_FAILED_EXIT_CODE: u8 = 125;

/// The outcome of a trial whose process could not be started.
pub fn spawn_failure_outcome(fence: Fence, text: &str, errno: i32) -> Outcome {
    Outcome {
        fence,
        status: TrialStatus::Failed(ExitReason::NotStarted(errno)),
        started_at: clock::wall(),
        duration: Span::default(),
        outputs: Vec::new(),
        artifacts: Vec::new(),
        metadata: Default::default(),
        log: None,
        last_lines: text.into(),
        usage: None,
    }
}
