//! Recovers the outcomes of steps that exited just before their worker died.
//!
//! Steps are children of a separate process, the supervisor. When the worker of a local run dies,
//! its supervisor writes the events that may not have been read to [`UNREAD_FILE`]. The next worker
//! replays that file before it starts anything, so that finished steps do not run again.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use dagmar_environment::host::supervisor::{SupervisorMessage, UNREAD_FILE};
use dagmar_environment::host::trial_records::{OpenTrial, with_path};
use dagmar_environment::task::exported_variables;
use dagmar_storage::files::if_exists;
use dagmar_supervisor::protocol::{Event, ExitCause, Exited, OutputHeader, Started, unread_file};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::Fence;

use super::journal::JournalEntry;
use super::listener::Listener;
use super::process::{ExecutorConfig, restore_running};
use super::trials::{RunningTrial, Shared, TrialReport};

/// Gives the `open` trials that exited according to the file their outcomes, so that they do not
/// run again. The trials are registered as running and their events are replayed, so that the
/// listener builds the outcomes as usual.
pub fn recover(
    config: &ExecutorConfig,
    starts: &SortedMap<Fence, JournalEntry>,
    open: &mut SortedMap<Fence, OpenTrial>,
    shared: &Arc<Shared>,
    listener: &mut Listener,
) {
    let path = config.root.join(UNREAD_FILE);
    let unread = UnreadTrials::read(&path);

    let mut recoverable = SortedSet::new();
    for fence in unread.exited_naturally {
        let Some(open_trial) = open.get(&fence).filter(|trial| trial.outcome.is_none()) else {
            continue;
        };
        let mut trials = shared.trials();
        let output = trials.environments.output_path(open_trial.trial.run, fence);
        let entry = starts.get(&fence);

        // If the start is not in the file, some of the trial's log may be missing there too.
        let has_all_events = unread.started.contains(&fence);
        // Parsing output files requires the types and parameters in the journal's entry.
        let can_parse_outputs = entry.is_some() || !has_output_files(&output);
        let running = restore_running(config, fence, entry, None, output, None);
        if has_all_events && can_parse_outputs && !needs_publishing_stage(&running) {
            trials.running.insert(fence, running);
            shared.logs.start(&config.namespace, fence);
            recoverable.insert(fence);
        }
    }

    for report in replay(&path, &recoverable, listener) {
        if let TrialReport::Finished(outcome) = report
            && let Some(trial) = open.get_mut(&outcome.fence)
        {
            trial.outcome = Some(outcome);
        }
    }
}

/// Discards the exits from before a reboot, because the files of those trials may be lost.
pub fn discard(config: &ExecutorConfig) -> io::Result<()> {
    let path = config.root.join(UNREAD_FILE);
    if_exists(fs::remove_file(&path)).map_err(with_path(&path))?;
    Ok(())
}

/// The trials whose starts and exits are in the file.
#[derive(Default)]
struct UnreadTrials {
    started: SortedSet<Fence>,
    /// Trials that ended by themselves, and were neither stopped nor killed.
    exited_naturally: SortedSet<Fence>,
}

impl UnreadTrials {
    fn read(path: &Path) -> UnreadTrials {
        let mut trials = UnreadTrials::default();
        unread_file::read(path, |event| match event {
            Event::Started(started) => {
                trials.started.insert(Fence(started.fence));
            }
            Event::Exited(exited) if exited.cause == ExitCause::Natural => {
                trials.exited_naturally.insert(Fence(exited.fence));
            }
            _ => {}
        });
        trials
    }
}

fn has_output_files(output: &Path) -> bool {
    output.exists() || exported_variables::exports_path(output).exists()
}

/// Recovery does not run the publishing stage, which stores a trial's files, checks that its inputs
/// are intact, and saves its checkpoint. A trial that needs any of this is not recovered.
fn needs_publishing_stage(running: &RunningTrial) -> bool {
    running.may_store_files || running.has_inputs() || running.has_checkpoint()
}

/// Passes the events of these trials from the file to the listener, and returns its reports.
fn replay(path: &Path, fences: &SortedSet<Fence>, listener: &mut Listener) -> Vec<TrialReport> {
    unread_file::read(path, |event| {
        let (Event::Started(Started { fence, .. })
        | Event::Output {
            header: OutputHeader { fence, .. },
            ..
        }
        | Event::Exited(Exited { fence, .. })) = event
        else {
            return;
        };
        if fences.contains(&Fence(fence)) {
            listener.handle(SupervisorMessage::Event(event));
        }
    });
    listener.handle(SupervisorMessage::EndOfBatch)
}
