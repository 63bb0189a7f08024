//! The end of a worker that runs as a job of another scheduler. Slurm, for one, sends SIGTERM to
//! all processes of a job, so steps die of it without a fault of their own.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use dagmar_common::lease::{Ending, ExitReason, Outcome};
use rustix::process::Signal;

use crate::executor::Report;
use crate::supervisor::Supervisor;

/// The time in which a signal reaches all processes of a job.
const TOGETHER: Duration = Duration::from_millis(200);
/// Added by shells to the signal that ended a program.
const BY_SIGNAL: u8 = 128;

/// Whether this worker was told to end.
#[derive(Debug, Default)]
pub struct Eviction {
    has_begun: Mutex<bool>,
    changed: Condvar,
    has_waited: AtomicBool,
}

impl Eviction {
    pub fn begin(&self) {
        *self.has_begun.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.changed.notify_all();
    }

    /// Turns successes into deaths by SIGTERM if all processes of the job have got that signal: a
    /// step may have saved its state and exited with 0, long before its work was done.
    pub fn doubt(&self, reports: &mut [Report], supervisor: &Supervisor) {
        let mut has_reached_all = None;
        for report in reports {
            let (Report::Finished(outcome) | Report::Ended(outcome)) = report else { continue };
            // A signal for the worker alone lets its steps finish, and misses the supervisor.
            let look = || supervisor.has_got_term() && self.begins_with_supervisor();
            if outcome.ending == Ending::Succeeded && *has_reached_all.get_or_insert_with(look) {
                let ending = Ending::Failed(ExitReason::Signal(Signal::TERM.as_raw() as u8));
                *outcome = Outcome { ending, outputs: Vec::new(), ..outcome.clone() };
            }
        }
    }

    /// Whether the worker has the signal, too. The supervisor may have got it a moment earlier, or
    /// alone, so only the first call waits.
    fn begins_with_supervisor(&self) -> bool {
        let has_waited = self.has_waited.swap(true, Ordering::Relaxed);
        self.begins_within(if has_waited { Duration::ZERO } else { TOGETHER })
    }

    /// Whether a step ended so because its worker ends. A step that died of SIGTERM may be told
    /// before the worker has its own.
    pub fn explains(&self, ending: &Ending) -> bool {
        let Ending::Failed(reason) = ending else { return false };
        let term = Signal::TERM.as_raw() as u8;
        let is_term = match reason {
            ExitReason::Signal(signal) => *signal == term,
            ExitReason::Code(code) => *code == BY_SIGNAL + term,
            _ => return false,
        };
        self.begins_within(if is_term { TOGETHER } else { Duration::ZERO })
    }

    fn begins_within(&self, patience: Duration) -> bool {
        let begun = self.has_begun.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self.changed.wait_timeout_while(begun, patience, |has_begun| !*has_begun);
        *waited.unwrap_or_else(PoisonError::into_inner).0
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_step_that_dies_with_its_worker_has_not_failed() {
        let eviction = Arc::new(Eviction::default());
        let failed = |reason| eviction.explains(&Ending::Failed(reason));
        assert!(!failed(ExitReason::Code(1)) && !failed(ExitReason::Signal(15)));
        let signal = eviction.clone();
        let late = std::thread::spawn(move || signal.begin());
        assert!(failed(ExitReason::Code(143)), "the worker gets the signal after its step");
        late.join().expect("it ends");
        assert!(failed(ExitReason::Code(1)), "a step can catch the signal");
        assert!(!failed(ExitReason::TimeLimit) && !eviction.explains(&Ending::Succeeded));
    }
}
