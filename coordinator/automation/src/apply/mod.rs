//! What automation does with its own commands, and with what happens to runs.
//!
//! A run meets automation at these points:
//!
//! 1. Before it is created, `admission` and `budget` may refuse it.
//! 2. Once it is created, it is held until its deployed pipeline has room.
//! 3. When the scheduler admits it, `builds` fixes its inputs, and it is started.
//! 4. When it ends, its build is recorded, runs become due downstream, and alerts are raised.
//!
//! A run that belongs to no deployed pipeline passes the first three at once.

mod activation;
mod admission;
mod adoptions;
mod alerts;
mod backfills;
mod budget;
pub(crate) mod builds;
mod child_builds;
mod deliveries;
mod observations;
mod pipelines;
pub(crate) mod restore;
mod results;
mod sources;

use std::sync::Arc;

use dagmar_results::ResultRegistry;
use dagmar_run_log::delivery::DeliveryLedger;
use dagmar_scheduler::control::{RunCommand, RunControl};
use dagmar_scheduler::event::SchedulerEvent;
use dagmar_state_types::effect::{ApplyOutput, EntryContext};
use dagmar_state_types::per_namespace::{PerNamespace, TrackedPerNamespace};
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_types::ids::RunNo;

use crate::alerts::Alerts;
use crate::command::AutomationCommand;
use crate::deployment::Deployments;
use crate::state::Automation;

/// The state of automation, borrowed together with its control of the scheduler's runs.
pub struct AutomationTurn<'a> {
    deployments: &'a mut TrackedPerNamespace<Deployments>,
    alerts: &'a mut Alerts,
    deliveries: &'a mut PerNamespace<DeliveryLedger>,
    results: &'a mut PerNamespace<Arc<ResultRegistry>>,
    runs: RunControl<'a>,
}

impl Automation {
    pub fn turn<'a>(&'a mut self, runs: RunControl<'a>) -> AutomationTurn<'a> {
        AutomationTurn {
            deployments: &mut self.deployments,
            alerts: &mut self.alerts,
            deliveries: &mut self.deliveries,
            results: &mut self.results,
            runs,
        }
    }
}

impl AutomationTurn<'_> {
    pub fn apply(
        &mut self,
        entry: EntryContext,
        command: AutomationCommand,
    ) -> Result<Reply, Refusal> {
        match command {
            AutomationCommand::Pipeline {
                namespace,
                name,
                change,
            } => self.on_pipeline_change(entry, &namespace, &name, *change),
            AutomationCommand::Release { namespace, change } => {
                self.on_release(entry, &namespace, *change)
            }
            AutomationCommand::Backfill { namespace, change } => {
                self.on_backfill_change(entry, &namespace, change)
            }
            AutomationCommand::Results { namespace, change } => {
                Ok(self.on_registry_change(&namespace, *change))
            }
            AutomationCommand::Delivery { namespace, change } => {
                self.on_delivery_change(entry, &namespace, *change);
                Ok(Reply::Done)
            }
            AutomationCommand::AlertDone { number } => {
                self.alerts.remove(number);
                Ok(Reply::Done)
            }
        }
    }

    /// Handles the events of the scheduler, including those that this causes.
    pub fn handle_events(&mut self, entry: EntryContext) {
        while let Some(event) = self.runs.next_event() {
            match event {
                SchedulerEvent::Admitted(run) => self.on_admitted(entry, run),
                SchedulerEvent::ReusedResult {
                    run,
                    source,
                    started_at,
                } => self.inherit_from_cache(run, &source, started_at),
            }
        }
    }

    /// Reacts to what has happened to runs in this entry, and to the deadlines that have passed.
    pub fn on_effects(&mut self, entry: EntryContext, out: &ApplyOutput) {
        // A parent can end in the same entry as its child, and then needs its sources first.
        for run in out.ended_runs() {
            if self.runs.run(run).is_some() {
                self.pass_on_sources(run, out);
            }
        }
        for run in out.ended_runs() {
            if self.runs.run(run).is_some() {
                self.release_from_pipeline(run);
                self.pause_failing_backfill(entry, run);
                self.pass_on_mark(run);
                self.owe_deliveries(entry, run);
            }
        }
        self.raise_alerts(entry, out);
        self.enqueue_held_runs(entry);
    }

    /// Tells the scheduler how much memory the pipelines that have changed now take, because they
    /// share the state limit of their namespace with its runs. Every turn ends with this.
    pub fn report_footprints(&mut self) {
        for namespace in self.deployments.changed() {
            let bytes = self.deployments[namespace].footprint();
            self.runs.set_external_footprint(namespace, bytes);
        }
    }

    fn cancel_unless_stopping(&mut self, run: RunNo, reason: &str) {
        self.runs.send(run, RunCommand::Cancel { reason });
    }
}

impl Drop for AutomationTurn<'_> {
    fn drop(&mut self) {
        self.report_footprints();
    }
}
