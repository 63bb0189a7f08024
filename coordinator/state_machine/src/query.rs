//! The reads that need more than one part of the state.
//!
//! Request handlers get a [`NamespaceView`] from [`State::within`]. The queries about runs and
//! workers alone are in [`dagmar_scheduler::query`].

use std::ops::Deref;
use std::sync::Arc;

use dagmar_automation::AutomationView;
use dagmar_automation::deployment::Deployments;
use dagmar_interpreter::query::RunningTrials;
use dagmar_results::ResultRegistry;
use dagmar_run_log::delivery::DeliveryLedger;
use dagmar_scheduler::query::{NamespaceRunsView, WaitReason, find_wait_reasons};
use dagmar_state_types::reply::Reply;
use dagmar_types::ids::{Fence, RequestId, RunNo, WorkerNo};
use dagmar_types::lease::StartTrial;
use dagmar_types::namespace::Namespace;

use crate::state::State;

/// The only way to look anything up by a name that a user has chosen, so no lookup can return what
/// belongs to another namespace. A namespace that does not exist looks empty.
///
/// It dereferences to the runs of the namespace.
#[derive(Clone, Copy)]
pub struct NamespaceView<'a> {
    state: &'a State,
    runs: NamespaceRunsView<'a>,
}

impl State {
    pub fn within<'a>(&'a self, namespace: &'a Namespace) -> NamespaceView<'a> {
        NamespaceView {
            state: self,
            runs: self.scheduler.runs_in(namespace),
        }
    }

    /// The only namespace of a local run.
    pub fn within_default(&self) -> NamespaceView<'_> {
        self.within(&Namespace::DEFAULT)
    }

    /// Everything that `worker` needs to run the lease `fence`; None if it no longer holds that lease.
    pub fn start_message(&self, worker: WorkerNo, fence: Fence) -> Option<StartTrial> {
        let mut start = self.scheduler.start_message(worker, fence)?;
        self.automation
            .complete_start(self.run(start.name.run)?, &mut start);
        Some(start)
    }
}

/// The reasons why a run, or its step at `path`, is not progressing. Whether a trial has started is
/// only as current as `running`.
pub fn wait_reasons(
    state: &State,
    running: &RunningTrials,
    run: RunNo,
    path: Option<&str>,
) -> Vec<WaitReason> {
    let why_held = || state.automation.why_held(state.run(run)?);
    find_wait_reasons(&state.scheduler, running, run, path, &why_held)
}

impl<'a> NamespaceView<'a> {
    pub fn automation(self) -> AutomationView<'a> {
        let state = self.state;
        state.automation.within(&state.scheduler, self.name())
    }

    pub fn deployments(self) -> &'a Deployments {
        self.automation().deployments()
    }

    pub fn results(self) -> &'a Arc<ResultRegistry> {
        self.automation().results()
    }

    pub fn deliveries(self) -> &'a DeliveryLedger {
        self.automation().deliveries()
    }

    /// The reply to a request that has been applied, while the state remembers it.
    pub fn reply_to(self, request: RequestId) -> Option<Reply> {
        self.state.requests.reply_to(self.name(), request).cloned()
    }
}

impl<'a> Deref for NamespaceView<'a> {
    type Target = NamespaceRunsView<'a>;

    fn deref(&self) -> &NamespaceRunsView<'a> {
        &self.runs
    }
}
