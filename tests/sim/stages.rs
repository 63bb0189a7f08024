//! Simulated stages around a process: files are staged before it starts, and stored after it exits.

use std::collections::BTreeMap;

use dagmar_common::ids::Fence;
use dagmar_common::lease::{Outcome, Start};
use dagmar_common::time::{BootTime, Span};
use dagmar_worker_core::AgentInput;

use crate::random::Random;

/// The trials of one daemon that are in a stage. All of them are lost if the daemon dies.
#[derive(Debug, Default)]
pub struct Stages {
    /// None in worlds whose steps have no files.
    random: Option<Random>,
    under_way: BTreeMap<Fence, (BootTime, Stage)>,
    /// Trials that were stopped in a stage since the last check.
    pub given_up: u64,
}

#[derive(Debug)]
pub enum Stage {
    Preparing(Start),
    Publishing(Outcome),
    /// The agent's next message about a trial that was stopped in a stage.
    GivenUp(AgentInput),
}

impl Stages {
    pub fn new(seed: u64) -> Self {
        Stages { random: Some(Random::new(seed)), ..Stages::default() }
    }

    /// Whether the next trial has files.
    pub fn has_files(&mut self) -> bool {
        self.random.as_mut().is_some_and(|random| random.chance(1, 2))
    }

    /// Starts a stage, which takes some time.
    pub fn begin(&mut self, fence: Fence, stage: Stage, now: BootTime) {
        let takes = self.random.as_mut().map_or(0, |random| random.pick(&[1, 30, 2_000, 30_000]));
        let before = self.under_way.insert(fence, (now + Span::from_millis(takes), stage));
        assert!(before.is_none(), "{fence} is in two stages: {before:?}");
    }

    /// Stops a trial that is in a stage; false if it is in none.
    pub fn give_up(&mut self, fence: Fence, now: BootTime) -> bool {
        let Some((until, stage)) = self.under_way.get_mut(&fence) else { return false };
        let input = match stage {
            Stage::Preparing(_) => AgentInput::ProcessNotStarted { fence },
            Stage::Publishing(outcome) => AgentInput::ProcessEnded(outcome.clone()),
            Stage::GivenUp(_) => return true,
        };
        self.given_up += 1;
        (*until, *stage) = (now, Stage::GivenUp(input));
        true
    }

    /// The trials whose stage is over.
    pub fn pass(&mut self, now: BootTime) -> Vec<Stage> {
        let is_over =
            |(fence, (until, _)): (&Fence, &(BootTime, Stage))| (*until <= now).then_some(*fence);
        let over: Vec<Fence> = self.under_way.iter().filter_map(is_over).collect();
        let stages = over.iter().filter_map(|fence| self.under_way.remove(fence));
        stages.map(|(_, stage)| stage).collect()
    }

    pub fn wakes_at(&self) -> Option<BootTime> {
        self.under_way.values().map(|(until, _)| *until).min()
    }

    pub fn is_idle(&self) -> bool {
        self.under_way.is_empty()
    }

    pub fn daemon_dies(&mut self) {
        self.under_way.clear();
    }
}
