//! The files that a failed attempt has left in its scratch directory, which are kept with its run.

use std::collections::VecDeque;

use bincode::{Decode, Encode};

use crate::collections::SortedMap;
use crate::data::TreeRef;
use crate::ids::{Digest, RunId};
use crate::limits::{KEPT_SCRATCH_BYTES_MAX, KEPT_SCRATCH_STEPS_MAX};

/// The directory in which users find these files among those of a run.
pub const DIRECTORY: &str = "scratch";

/// A budget knows this many runs, and forgets the one that it has known the longest.
const BUDGET_RUNS_MAX: usize = 256;

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ScratchFiles {
    pub kept: Option<TreeRef>,
    /// The files that were not kept, and why, as a text for people.
    pub dropped: Option<String>,
}

/// Shares the limits of each run among its failed steps, in the order in which they ask.
#[derive(Debug, Default)]
pub struct ScratchBudget {
    /// For each run, the bytes of its steps by the hashes of their paths.
    runs: VecDeque<(RunId, SortedMap<Digest, u64>)>,
}

impl ScratchBudget {
    /// Says for each of the `sizes` whether that file may be kept. Earlier ones have priority. The
    /// files take the place of those of the step's earlier attempts.
    pub fn reserve(&mut self, run: &RunId, step: &str, sizes: &[u64]) -> Vec<bool> {
        let steps = self.steps_of(run);
        let step = Digest::of(step.as_bytes());
        steps.remove(&step);
        if steps.len() == KEPT_SCRATCH_STEPS_MAX {
            return vec![false; sizes.len()];
        }

        let available = KEPT_SCRATCH_BYTES_MAX - steps.values().sum::<u64>();
        let mut reserved = 0;
        let mut granted = Vec::new();
        for size in sizes {
            let fits = *size <= available - reserved;
            if fits {
                reserved += size;
            }
            granted.push(fits);
        }
        steps.insert(step, reserved);
        granted
    }

    fn steps_of(&mut self, run: &RunId) -> &mut SortedMap<Digest, u64> {
        if let Some(index) = self.runs.iter().position(|(known, _)| known == run) {
            return &mut self.runs[index].1;
        }
        self.runs.truncate(BUDGET_RUNS_MAX - 1);
        self.runs.push_front((run.clone(), SortedMap::new()));
        &mut self.runs[0].1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HALF: u64 = KEPT_SCRATCH_BYTES_MAX / 2;

    #[test]
    fn the_steps_of_a_run_share_its_limit() {
        let mut budget = ScratchBudget::default();
        let mut reserve = |run, step, sizes: &[u64]| budget.reserve(&RunId::new(run), step, sizes);

        assert_eq!(reserve("one", "a", &[u64::MAX, HALF]), [false, true]);
        assert_eq!(reserve("one", "b", &[1, HALF, 2]), [true, false, true]);
        assert_eq!(reserve("two", "b", &[HALF, HALF, 1]), [true, true, false]);
        // Another attempt of a step is not crowded out by the one before.
        assert_eq!(reserve("one", "b", &[HALF]), [true]);
        assert_eq!(reserve("one", "c", &[1]), [false]);
    }

    #[test]
    fn a_budget_does_not_grow_with_the_number_of_failures() {
        let mut budget = ScratchBudget::default();
        let run = RunId::new("run");
        for step in 0..=KEPT_SCRATCH_STEPS_MAX {
            let granted = budget.reserve(&run, &step.to_string(), &[1]);
            assert_eq!(granted, [step < KEPT_SCRATCH_STEPS_MAX]);
        }
        assert_eq!(budget.reserve(&run, "0", &[1]), [true]);

        for number in 0..BUDGET_RUNS_MAX {
            budget.reserve(&RunId::new(&number.to_string()), "a", &[]);
        }
        assert_eq!(budget.runs.len(), BUDGET_RUNS_MAX);
    }
}
