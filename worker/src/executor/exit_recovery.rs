//! Recovers task exits that an earlier daemon did not read, from the file its supervisor left.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dagmar_common::ids::Fence;
use dagmar_supervisor::protocol::{Event, ExitCause, Exited, OutputHeader, Started, unread_file};

use super::journal::JournalEntry;
use super::listener::Listener;
use super::process::{ExecutorConfig, restore_running};
use super::trials::{Shared, TrialReport};
use crate::supervisor::{SupervisorMessage, UNREAD_FILE};
use crate::task::exported_variables;
use crate::trial_records::OpenTrial;

/// Turns the exits in the file into outcomes, so that these trials do not run again. A trial is
/// recovered only if its events are complete from start to exit and it publishes no files.
pub fn recover(
    config: &ExecutorConfig,
    starts: &BTreeMap<Fence, JournalEntry>,
    open: &mut BTreeMap<Fence, OpenTrial>,
    shared: &Arc<Shared>,
    listener: &mut Listener,
) {
    let path = config.root.join(UNREAD_FILE);
    // First pass: find the trials that started and ended by themselves.
    let mut started_fences = BTreeSet::new();
    let mut exited_fences = BTreeSet::new();
    unread_file::read(&path, |event| match event {
        Event::Started(started) => {
            started_fences.insert(Fence(started.fence));
        }
        Event::Exited(exited) if exited.cause == ExitCause::Natural => {
            exited_fences.insert(Fence(exited.fence));
        }
        _ => {}
    });
    // Register those that can be recovered as running again.
    exited_fences.retain(|fence| {
        let Some(trial) = open.get(fence).filter(|trial| trial.outcome.is_none()) else {
            return false;
        };
        let mut trials = shared.trials();
        let output = trials.environments.output_path(trial.trial.run, *fence);
        let entry = starts.get(fence);

        // Parsing outputs requires the types and parameters of the start message.
        let is_readable = entry.is_some()
            || (!output.exists() && !exported_variables::exports_path(&output).exists());
        let running = restore_running(config, *fence, entry, None, output, None);

        // A trial with inputs is not recovered, because only publishing checks that they are
        // intact.
        let has_inputs = running
            .attempt
            .as_ref()
            .is_some_and(|attempt| attempt.has_inputs());
        let publishes = running.publishes || has_inputs || running.has_checkpoint();
        if !started_fences.contains(fence) || !is_readable || publishes {
            return false;
        }

        trials.running.insert(*fence, running);
        shared.logs.start(*fence);
        true
    });
    // Second pass: replay their events, so that the listener builds outcomes as usual.
    unread_file::read(&path, |event| {
        let (Event::Started(Started { fence, .. })
        | Event::Output {
            header: OutputHeader { fence, .. },
            ..
        }
        | Event::Exited(Exited { fence, .. })) = event
        else {
            return;
        };
        if exited_fences.contains(&Fence(fence)) {
            listener.handle(SupervisorMessage::Event(event));
        }
    });
    for report in listener.handle(SupervisorMessage::EndOfBatch) {
        if let TrialReport::Finished(outcome) = report
            && let Some(trial) = open.get_mut(&outcome.fence)
        {
            trial.outcome = Some(outcome);
        }
    }
}
