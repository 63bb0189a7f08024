//! Counters of the steps and runs that have ended. They count nothing unless a recorder is
//! installed, as the daemon does.

use dagmar_run_log::{NodeStatus, RunStatus};
use dagmar_state_types::effect::RunEvent;
use metrics::{Counter, counter};

const STEPS_METRIC: &str = "dagmar_steps_ended_total";
const RUNS_METRIC: &str = "dagmar_runs_ended_total";

pub struct EndCounters {
    succeeded: StatusCounters,
    failed: StatusCounters,
    skipped: StatusCounters,
    cancelled: StatusCounters,
}

struct StatusCounters {
    steps: Counter,
    runs: Counter,
}

impl Default for EndCounters {
    fn default() -> Self {
        metrics::describe_counter!(
            STEPS_METRIC,
            "Number of steps that have ended, counting each map item separately"
        );
        metrics::describe_counter!(RUNS_METRIC, "Number of runs that have ended");
        let counters = |state: &'static str| StatusCounters {
            steps: counter!(STEPS_METRIC, "state" => state),
            runs: counter!(RUNS_METRIC, "state" => state),
        };
        let skipped = StatusCounters {
            steps: counter!(STEPS_METRIC, "state" => "skipped"),
            runs: Counter::noop(),
        };
        EndCounters {
            succeeded: counters("succeeded"),
            failed: counters("failed"),
            skipped,
            cancelled: counters("cancelled"),
        }
    }
}

impl EndCounters {
    #[inline]
    pub fn count(&self, event: &RunEvent) {
        let counter = match event {
            RunEvent::RunStarted { .. } | RunEvent::Warning { .. } => return,
            RunEvent::Node { status, .. } => match status {
                NodeStatus::Waiting | NodeStatus::Ready | NodeStatus::Leased => return,
                NodeStatus::Succeeded => &self.succeeded.steps,
                NodeStatus::Failed => &self.failed.steps,
                NodeStatus::Skipped => &self.skipped.steps,
                NodeStatus::Cancelled => &self.cancelled.steps,
            },
            RunEvent::RunEnded { status, .. } => match status {
                RunStatus::Running => return,
                RunStatus::Succeeded => &self.succeeded.runs,
                RunStatus::Failed => &self.failed.runs,
                RunStatus::Cancelled => &self.cancelled.runs,
            },
        };
        counter.increment(1);
    }
}
