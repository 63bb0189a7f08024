//! The announcer: queues the notifications of each ended run, then passes the run to the archiver.
//!
//! Notifications are built from the state. They matter most when a disk or the store fails, so they
//! cannot wait for an archive.

use std::collections::BTreeSet;
use std::io;

use crossbeam_channel::{Sender, unbounded};
use dagmar_common::context::RunContext;
use dagmar_common::ids::RunNo;
use dagmar_common::record::RunSummary;
use dagmar_coordinator_core::State;
use dagmar_daemon::panics;
use dagmar_integrations::sinks::notifier;
use serde_json::Value as Json;

use crate::background::leader_state;
use crate::background::run_sinks::RunSinks;
use crate::live_runs::summary;
use crate::raft::handle::{DriverHandle, DriverStopped};

/// Key prefix of the leader note which records that all notifiers know of a run's end. The run
/// number follows.
const ANNOUNCED_PREFIX: &str = "announced ";

/// Returns the queue of ended runs. The thread exits when the queue is dropped.
pub fn start(
    driver: DriverHandle,
    run_sinks: RunSinks,
    archiver: Sender<RunNo>,
) -> io::Result<Sender<RunNo>> {
    let (sender, receiver) = unbounded();
    let mut announcer = Announcer { driver, run_sinks, queued: BTreeSet::new() };
    let work = move || {
        for run in receiver {
            match panics::isolate(|| announcer.announce(run)) {
                Ok(Ok(())) => {}
                Ok(Err(DriverStopped)) => return,
                Err(panicked) => {
                    tracing::error!("cannot send notifications for a finished run: {panicked}")
                }
            }
            // The archiver ends only with the driver.
            let _ = archiver.send(run);
        }
    };
    std::thread::Builder::new().name("announcer".to_owned()).spawn(work)?;
    Ok(sender)
}

struct Announcer {
    driver: DriverHandle,
    run_sinks: RunSinks,
    /// Runs in the state whose notifications are queued. Each new term reports them again.
    queued: BTreeSet<RunNo>,
}

impl Announcer {
    fn announce(&mut self, run: RunNo) -> Result<(), DriverStopped> {
        if self.queued.contains(&run) {
            return Ok(());
        }
        let quarantine = self.driver.quarantine().clone();
        let read = move |state: &State| {
            let view = state.run(run).filter(|view| !quarantine.contains(view.run_id()))?;
            let key = note_key(run);
            let is_announced = leader_state::notes(state).any(|(existing, _)| existing == key);
            (!is_announced).then(|| (summary(&view), view.record().context))
        };
        let Some((summary, context)) = self.driver.read(read)? else { return Ok(()) };
        let context = if notifier::should_notify(summary.status, &context) {
            context
        } else {
            RunContext { notifier: None, ..context }
        };
        let notifiers = self.run_sinks.notifiers(&summary.run_id, &context);
        if notifiers.is_empty() {
            return Ok(());
        }
        let message = notifier::run_ended_message(&summary, &self.failed_steps(run, &summary)?);
        let driver = self.driver.clone();
        self.run_sinks
            .notify(&summary.run_id, notifiers, message, move || mark_announced(&driver, run));
        self.queued.insert(run);
        self.prune_archived()
    }

    fn failed_steps(&self, run: RunNo, summary: &RunSummary) -> Result<Vec<String>, DriverStopped> {
        if summary.counts.failed == 0 {
            return Ok(Vec::new());
        }
        let (state, running_trials) = self.driver.copy_of_run(&summary.run_id)?;
        let Some(view) = state.run(run) else { return Ok(Vec::new()) };
        let view = view.with_running(&running_trials);
        Ok(notifier::failed_steps(view.node_records().map(Ok)).unwrap_or_default())
    }

    fn prune_archived(&mut self) -> Result<(), DriverStopped> {
        let mut queued = std::mem::take(&mut self.queued);
        let read = move |state: &State| {
            queued.retain(|run| state.run(*run).is_some());
            (queued, leader_state::cleanup_commands(state, ANNOUNCED_PREFIX))
        };
        let (queued, outdated) = self.driver.read(read)?;
        self.queued = queued;
        self.driver.propose_all(outdated).map(drop)
    }
}

/// Keeps later leaders from announcing a run again while it waits to be archived.
fn mark_announced(driver: &DriverHandle, run: RunNo) {
    if driver.read(move |state| state.run(run).is_some()).unwrap_or(false)
        && let Err(error) = leader_state::write(driver, &note_key(run), &Json::Null)
    {
        tracing::debug!("the next leader may repeat the notifications for a run: {error}");
    }
}

fn note_key(run: RunNo) -> String {
    format!("{ANNOUNCED_PREFIX}{}", run.0)
}
