//! What the leader knows besides the state: which trials have started, and the time.
//!
//! Workers report starts to the leader without a write to the Raft log. Queries combine the state
//! with a [`LeaderView`].

use dagmar_interpreter::query::RunningTrials;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::{Fence, RunNo};
use dagmar_types::time::{LogTime, WallTime};

use super::run_view::RunView;

/// What the leader knows besides the state. A follower has the default, in which nothing is running.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeaderView<'a> {
    pub running: Option<&'a RunningIndex>,
    /// The leader's clock. The state's time advances only with log entries.
    pub now: LogTime,
}

impl<'a> LeaderView<'a> {
    pub fn running_trials(self, run: RunNo) -> &'a RunningTrials {
        static NONE: RunningTrials = RunningTrials::new();
        let trials = self.running.and_then(|index| index.by_run.get(&run));
        trials.unwrap_or(&NONE)
    }

    /// Completes the view of a run with its running trials.
    pub fn complete(self, run: RunView<'a>) -> RunView<'a> {
        run.with_running(self.running_trials(run.number()))
    }
}

/// The running trials of each run. The leader keeps them up to date.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RunningIndex {
    by_run: SortedMap<RunNo, RunningTrials>,
    /// Once a lease has ended, the state no longer tells to which run it belonged.
    run_of: SortedMap<Fence, RunNo>,
}

#[derive(Clone, Copy)]
pub struct RunningTrial {
    pub run: RunNo,
    pub started_at: Option<WallTime>,
}

impl RunningIndex {
    pub fn insert(&mut self, fence: Fence, trial: RunningTrial) {
        self.run_of.insert(fence, trial.run);
        let running = self.by_run.entry(trial.run).or_default();
        running.set(fence, trial.started_at);
    }

    pub fn remove(&mut self, fence: Fence) {
        if let Some(run) = self.run_of.remove(&fence)
            && let Some(running) = self.by_run.get_mut(&run)
        {
            running.remove(fence);
            if running.is_empty() {
                self.by_run.remove(&run);
            }
        }
    }
}
