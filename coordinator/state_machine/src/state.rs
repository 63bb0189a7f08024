//! The replicated state: the result of all applied entries, and nothing else.

use std::ops::Deref;
use std::sync::Arc;

use dagmar_automation::alerts::Alerts;
use dagmar_automation::{Automation, AutomationTurn};
use dagmar_scheduler::SchedulerState;
use dagmar_state_types::holds;
use dagmar_types::time::LogTime;

use crate::audit::AuditBacklog;
use crate::members::MemberTable;
use crate::requests::RequestTable;

/// The state machine. Once the state has a log, only [`State::apply`] changes it.
///
/// Most reads are about runs and workers, so it dereferences to the scheduler.
#[derive(Debug, Default)]
pub struct State {
    pub(crate) scheduler: SchedulerState,
    pub(crate) automation: Automation,
    /// Shared with the threads that authenticate callers, and copied on each change.
    pub(crate) members: Arc<MemberTable>,
    pub(crate) audit: AuditBacklog,
    pub(crate) requests: RequestTable,
}

impl State {
    pub fn new() -> Self {
        State::default()
    }

    pub fn members(&self) -> &Arc<MemberTable> {
        &self.members
    }

    pub fn audit(&self) -> &AuditBacklog {
        &self.audit
    }

    pub fn alerts(&self) -> &Alerts {
        self.automation.alerts()
    }

    /// The next time at which an entry is needed even if no command arrives.
    pub fn next_deadline(&self) -> Option<LogTime> {
        let deadlines = [
            self.scheduler.next_deadline(),
            self.alerts().next_deadline(self.log_time()),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Checks every invariant, for tests, the fuzzer and the simulator. Returns the first violation.
    pub fn check(&self) -> Result<(), String> {
        holds!(
            self.requests.is_consistent(),
            "a request is not found by its id"
        );
        self.scheduler.check()?;
        self.automation.check(&self.scheduler)
    }

    /// Automation, with its control of the scheduler's runs.
    pub(crate) fn automation_turn(&mut self) -> AutomationTurn<'_> {
        self.automation.turn(self.scheduler.control())
    }
}

impl Deref for State {
    type Target = SchedulerState;

    fn deref(&self) -> &SchedulerState {
        &self.scheduler
    }
}
