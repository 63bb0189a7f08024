//! Counters of the steps and runs that have ended. They count nothing unless a recorder is
//! installed, as the daemon does.

use dagmar_common::record::{NodeStatus, RunStatus};
use dagmar_coordinator_core::effect::RunEvent;
use metrics::{Counter, counter};

const STEPS: &str = "dagmar_steps_ended_total";
const RUNS: &str = "dagmar_runs_ended_total";

pub struct EndCounters {
    succeeded: Ended,
    failed: Ended,
    skipped: Ended,
    cancelled: Ended,
}

struct Ended {
    steps: Counter,
    runs: Counter,
}

impl Default for EndCounters {
    fn default() -> Self {
        metrics::describe_counter!(STEPS, "Steps that have ended, items of maps one by one");
        metrics::describe_counter!(RUNS, "Runs that have ended");
        let ended = |state: &'static str| Ended {
            steps: counter!(STEPS, "state" => state),
            runs: counter!(RUNS, "state" => state),
        };
        let skipped = Ended { steps: counter!(STEPS, "state" => "skipped"), runs: Counter::noop() };
        EndCounters {
            succeeded: ended("succeeded"),
            failed: ended("failed"),
            skipped,
            cancelled: ended("cancelled"),
        }
    }
}

impl EndCounters {
    #[inline]
    pub fn count(&self, event: &RunEvent) {
        let counter = match event {
            RunEvent::RunStarted { .. } => return,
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
