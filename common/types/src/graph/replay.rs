//! Tasks that return their result in an earlier run instead of running.
//!
//! `dagmar reproduce` runs a recorded run again, but must not repeat a step such as a deployment.
//! This module decides which tasks are not run again; the worker supplies their recorded results.

use super::Task;
use super::decode_error::{DecodeError, malformed};
use super::wire;
use crate::context::Reproduction;
use crate::ids::Digest;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Replay {
    /// The blob with the recorded results of all steps.
    pub results: Digest,
    pub mode: ReplayMode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ReplayMode {
    /// The task never runs, and fails if it has no recorded result.
    Required,
    /// The task never runs, and succeeds without outputs if it has no recorded result.
    Optional,
    /// The task runs unless it has a recorded result whose inputs are unchanged.
    IfUnaffected,
}

impl Task {
    /// The task as a reproduction executes it.
    pub fn in_reproduction(&self, reproduction: &Reproduction) -> Task {
        let results = reproduction.recorded_results.unwrap_or_default();
        let replay = self
            .replay_mode(reproduction)
            .map(|mode| Replay { results, mode });
        // A reproduction without changes tests whether the same code gives the same result again. A
        // cache hit would skip that test.
        let cache = if reproduction.with_changes {
            self.cache.clone()
        } else {
            None
        };
        Task {
            replay,
            cache,
            trace: true,
            ..self.clone()
        }
    }

    /// Like [`Self::in_reproduction`], for the step at a dot path. A step that a user has marked as
    /// succeeded is always replayed, because its task did not produce the recorded result.
    pub fn at_step(&self, path: &str, reproduction: &Reproduction) -> Task {
        let mut task = self.in_reproduction(reproduction);
        if reproduction
            .adopted_steps
            .iter()
            .any(|marked| marked == path)
        {
            let results = reproduction.recorded_results.unwrap_or_default();
            task.replay = Some(Replay {
                results,
                mode: ReplayMode::Required,
            });
        }
        task
    }

    /// None if the task always runs in this reproduction.
    pub fn replay_mode(&self, reproduction: &Reproduction) -> Option<ReplayMode> {
        // A task that stands in for a wait, such as an approval, already has its mode in the graph.
        if let Some(replay) = self.replay {
            return Some(replay.mode);
        }

        let has_side_effects = self.guarantees.at_most_once;
        if reproduction.with_changes {
            // Changed code runs only in tasks that have `cache`, and only if it affects them.
            let may_run = self.cache.is_some() && !has_side_effects;
            return Some(if may_run {
                ReplayMode::IfUnaffected
            } else {
                ReplayMode::Optional
            });
        }

        // A poll is never repeated, because what it observed may have changed since.
        let is_poll = self.poll.is_some();
        let must_not_repeat = has_side_effects && !reproduction.run_non_idempotent;
        (is_poll || must_not_repeat).then_some(ReplayMode::Required)
    }
}

impl Replay {
    pub(super) fn to_wire(self) -> wire::Replay {
        let mode = match self.mode {
            ReplayMode::Required => wire::ReplayMode::Required,
            ReplayMode::Optional => wire::ReplayMode::Optional,
            ReplayMode::IfUnaffected => wire::ReplayMode::IfUnaffected,
        };
        wire::Replay {
            results: self.results.0.to_vec(),
            mode: mode.into(),
        }
    }

    pub(super) fn from_wire(message: wire::Replay) -> Result<Replay, DecodeError> {
        let mode = match wire::ReplayMode::try_from(message.mode) {
            Ok(wire::ReplayMode::Required) => ReplayMode::Required,
            Ok(wire::ReplayMode::Optional) => ReplayMode::Optional,
            Ok(wire::ReplayMode::IfUnaffected) => ReplayMode::IfUnaffected,
            Ok(wire::ReplayMode::Unspecified) | Err(_) => {
                return Err(malformed("a replayed task has an unknown mode"));
            }
        };

        let results = message
            .results
            .try_into()
            .map_err(|_| malformed("a replayed task names no results"))?;
        Ok(Replay {
            results: Digest(results),
            mode,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::{ExecutionGuarantees, decode_task, encode_task};
    use super::*;

    #[test]
    fn a_task_with_side_effects_runs_only_on_request_and_never_with_changes() {
        let guarantees = ExecutionGuarantees {
            exclusive: false,
            at_most_once: true,
        };
        let task = Task {
            guarantees,
            cache: Some(Default::default()),
            ..Task::default()
        };
        let mode = |with_changes, run_non_idempotent| {
            let reproduction = Reproduction {
                with_changes,
                run_non_idempotent,
                ..Reproduction::default()
            };
            let task = task.in_reproduction(&reproduction);
            assert_eq!(task.cache.is_some(), with_changes);
            decode_task(&encode_task(&task))
                .unwrap()
                .replay
                .map(|replay| replay.mode)
        };

        assert_eq!(mode(false, false), Some(ReplayMode::Required));
        assert_eq!(mode(false, true), None);
        assert_eq!(mode(true, true), Some(ReplayMode::Optional));
    }
}
