//! Preemption of a worker that runs as a job of another scheduler. Slurm, for example, sends
//! SIGTERM to every process of a job, so steps die through no fault of their own.

use std::cell::LazyCell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use dagmar_environment::host::supervisor::SupervisorClient;
use dagmar_supervisor::sync::lock;
use dagmar_types::lease::{ExitReason, TrialStatus};
use rustix::process::Signal;

use crate::executor::TrialReport;

/// The time in which a signal reaches all processes of a job.
const SIGNAL_WINDOW: Duration = Duration::from_millis(200);
/// Added by shells to the signal that ended a program.
const SIGNAL_EXIT_BASE: u8 = 128;

/// Tracks whether this worker has been signalled to exit.
#[derive(Debug, Default)]
pub struct Preemption {
    has_started: Mutex<bool>,
    changed: Condvar,
    has_waited: AtomicBool,
}

impl Preemption {
    pub fn start(&self) {
        *lock(&self.has_started) = true;
        self.changed.notify_all();
    }

    /// Turns successes into deaths by SIGTERM if the whole job received that signal: a step may
    /// have saved its state and exited with 0 long before its work was done.
    pub fn invalidate_successes(&self, reports: &mut [TrialReport], supervisor: &SupervisorClient) {
        // SIGTERM for the worker alone lets its steps finish. Only a signal for the whole job also
        // reaches the supervisor. The check can block, so it runs only if there is a success.
        let job_was_signalled =
            LazyCell::new(|| supervisor.has_pending_sigterm() && self.worker_was_signalled_too());
        for report in reports {
            if let TrialReport::Finished(outcome) | TrialReport::NeedsPublishing(outcome) = report
                && outcome.status == TrialStatus::Succeeded
                && *job_was_signalled
            {
                let sigterm = ExitReason::Signal(Signal::TERM.as_raw() as u8);
                outcome.status = TrialStatus::Failed(sigterm);
                outcome.clear_results();
            }
        }
    }

    /// The supervisor can get its signal a moment before the worker, so the first call waits. Later
    /// calls do not: a signal for the supervisor alone stays pending, and would delay every
    /// success.
    fn worker_was_signalled_too(&self) -> bool {
        let has_waited = self.has_waited.swap(true, Ordering::Relaxed);
        self.starts_within(if has_waited {
            Duration::ZERO
        } else {
            SIGNAL_WINDOW
        })
    }

    /// Whether the preemption caused this status. Once it has started, any failing exit code or
    /// signal counts, since a step can catch SIGTERM. For a death by SIGTERM this waits briefly,
    /// because the step can get the signal before the worker does.
    pub fn caused(&self, status: &TrialStatus) -> bool {
        let TrialStatus::Failed(reason) = status else {
            return false;
        };
        let term = Signal::TERM.as_raw() as u8;
        let is_term = match reason {
            ExitReason::Signal(signal) => *signal == term,
            ExitReason::Code(code) => *code == SIGNAL_EXIT_BASE + term,
            _ => return false,
        };

        self.starts_within(if is_term {
            SIGNAL_WINDOW
        } else {
            Duration::ZERO
        })
    }

    fn starts_within(&self, timeout: Duration) -> bool {
        let started = lock(&self.has_started);
        let waited = self
            .changed
            .wait_timeout_while(started, timeout, |has_started| !*has_started);
        let (has_started, _) = waited.unwrap_or_else(PoisonError::into_inner);
        *has_started
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_step_killed_with_its_worker_is_attributed_to_the_eviction() {
        let preemption = Arc::new(Preemption::default());
        let failed = |reason| preemption.caused(&TrialStatus::Failed(reason));
        assert!(!failed(ExitReason::Code(1)) && !failed(ExitReason::Signal(15)));
        let signal = preemption.clone();
        let late = std::thread::spawn(move || signal.start());
        assert!(
            failed(ExitReason::Code(143)),
            "the worker gets the signal after its step"
        );
        late.join().expect("the thread does not panic");
        assert!(failed(ExitReason::Code(1)), "a step can catch the signal");
        assert!(!failed(ExitReason::TimeLimit) && !preemption.caused(&TrialStatus::Succeeded));
    }
}
