//! Simulated stages around a process: files are staged before it starts, and stored after it exits.

use dagmar_leases::AgentInput;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::Fence;
use dagmar_types::lease::{Outcome, StartTrial};
use dagmar_types::time::{BootTime, Span};

use crate::random::Random;

/// The trials of one daemon that are in a stage. All of them are lost if the daemon dies.
#[derive(Debug, Default)]
pub struct Stages {
    /// None in simulations whose steps have no files.
    random: Option<Random>,
    in_progress: SortedMap<Fence, (BootTime, Stage)>,
    /// Trials that were stopped in a stage since the last check.
    pub aborted: u64,
}

#[derive(Debug)]
pub enum Stage {
    Preparing(Box<StartTrial>),
    Publishing(Outcome),
    /// The agent's next message about a trial that was stopped in a stage.
    Aborted(AgentInput),
}

impl Stages {
    pub fn new(seed: u64) -> Self {
        Stages {
            random: Some(Random::new(seed)),
            ..Stages::default()
        }
    }

    /// Whether the next trial has files.
    pub fn has_files(&mut self) -> bool {
        self.random
            .as_mut()
            .is_some_and(|random| random.chance(1, 2))
    }

    /// Starts a stage, which takes some time.
    pub fn start(&mut self, fence: Fence, stage: Stage, now: BootTime) {
        let duration = self
            .random
            .as_mut()
            .map_or(0, |random| random.pick(&[1, 30, 2_000, 30_000]));
        let previous = self
            .in_progress
            .insert(fence, (now + Span::from_millis(duration), stage));
        assert!(previous.is_none(), "{fence} is in two stages: {previous:?}");
    }

    /// Stops a trial that is in a stage; false if it is in none.
    pub fn abort(&mut self, fence: Fence, now: BootTime) -> bool {
        let Some((until, stage)) = self.in_progress.get_mut(&fence) else {
            return false;
        };
        let input = match stage {
            Stage::Preparing(_) => AgentInput::ProcessNotStarted { fence },
            Stage::Publishing(outcome) => AgentInput::ProcessEnded(outcome.clone()),
            Stage::Aborted(_) => return true,
        };
        self.aborted += 1;
        *until = now;
        *stage = Stage::Aborted(input);
        true
    }

    /// The trials whose stage is over.
    pub fn take_finished(&mut self, now: BootTime) -> Vec<Stage> {
        let is_over =
            |(fence, (until, _)): (&Fence, &(BootTime, Stage))| (*until <= now).then_some(*fence);
        let finished: Vec<Fence> = self.in_progress.iter().filter_map(is_over).collect();
        let stages = finished
            .iter()
            .filter_map(|fence| self.in_progress.remove(fence));
        stages.map(|(_, stage)| stage).collect()
    }

    pub fn wakes_at(&self) -> Option<BootTime> {
        self.in_progress.values().map(|(until, _)| *until).min()
    }

    pub fn is_idle(&self) -> bool {
        self.in_progress.is_empty()
    }

    pub fn clear(&mut self) {
        self.in_progress.clear();
    }
}
