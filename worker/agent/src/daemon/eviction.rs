//! The deadlines of a worker that has to leave its host, after SIGINT or `--drain-timeout`.
//!
//! The worker stays connected while it stops its steps. That way it can store their checkpoints and
//! report each step, which then starts on another worker without waiting for `--lost-after`.

use dagmar_leases::StopCause;
use dagmar_types::time::{BootTime, Span};

/// How long the worker tries to report the steps that have ended. This covers an election.
const REPORT_TIMEOUT: Span = Span::from_secs(5);

pub struct Eviction {
    stop_timeout: Span,
    phase: Phase,
    /// When the phase ends at the latest. None until the worker is told to leave.
    deadline: Option<BootTime>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Steps run undisturbed.
    Running,
    /// Steps have received SIGTERM, and their checkpoints and results are being stored.
    Stopping,
    Reporting,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionAction {
    StopSteps(StopCause),
    /// Exit, although the leader has not confirmed every report.
    GiveUp,
}

impl Eviction {
    pub fn new(stop_timeout: Span) -> Eviction {
        Eviction {
            stop_timeout,
            phase: Phase::Running,
            deadline: None,
        }
    }

    /// Stops the steps at this time, unless the worker is already leaving.
    pub fn schedule(&mut self, at: BootTime) {
        self.deadline.get_or_insert(at);
    }

    /// Ends the current phase now, so that a second Ctrl-C kills the steps.
    pub fn hurry(&mut self, now: BootTime) {
        self.deadline = Some(now);
    }

    pub fn has_stopped_steps(&self) -> bool {
        self.phase != Phase::Running
    }

    pub fn next_action(&mut self, now: BootTime, has_open_trials: bool) -> Option<EvictionAction> {
        let is_due = now >= self.deadline?;
        match self.phase {
            Phase::Running if is_due => {
                self.phase = Phase::Stopping;
                self.deadline = Some(now + self.stop_timeout);
                // Steps get half of the time to exit. The rest is for storing what they leave.
                let grace = Span(self.stop_timeout.0 / 2);
                Some(EvictionAction::StopSteps(StopCause::Evicted { grace }))
            }
            Phase::Stopping if is_due || !has_open_trials => {
                self.phase = Phase::Reporting;
                self.deadline = Some(now + REPORT_TIMEOUT);
                // This abandons the uploads that are left, so that their steps are reported too.
                Some(EvictionAction::StopSteps(StopCause::NotLeased))
            }
            Phase::Reporting if is_due => Some(EvictionAction::GiveUp),
            Phase::Running | Phase::Stopping | Phase::Reporting => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_phase_ends_even_if_a_step_never_does() {
        let time = |second| BootTime(0) + Span::from_secs(second);
        let mut eviction = Eviction::new(Span::from_secs(20));
        assert_eq!(eviction.next_action(time(0), true), None);

        let mut actions = Vec::new();
        for second in 0..=85 {
            // A repeated SIGTERM postpones nothing.
            eviction.schedule(time(second + 60));
            if let Some(action) = eviction.next_action(time(second), true) {
                actions.push((second, action));
            }
        }

        let grace = Span::from_secs(10);
        let expected = [
            (60, EvictionAction::StopSteps(StopCause::Evicted { grace })),
            (80, EvictionAction::StopSteps(StopCause::NotLeased)),
            (85, EvictionAction::GiveUp),
        ];
        assert_eq!(actions, expected);
    }
}
