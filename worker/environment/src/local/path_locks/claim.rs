//! A step's claim to its paths, and the decision whether it is granted. The decision does no I/O.
//!
//! `path_locks` calls this with the claims of all runs in a directory. Runs can be nested, which
//! allows a deadlock: steps A and B hold `a` and `b`, and each starts a run that needs the other's
//! path.

use dagmar_types::collections::SortedSet;
use serde::{Deserialize, Serialize};

use super::lineage::Lineage;
use super::path_set::PathSet;

/// The paths that one step holds or waits for.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Claim {
    pub(crate) run: String,
    /// `RUN/STEP`.
    pub(crate) step: String,
    pub(crate) lineage: Lineage,
    pub(crate) path_sets: Vec<PathSet>,
    /// The mutex that the step has yet to take.
    pub(crate) mutex: Option<String>,
    pub(crate) is_granted: bool,
}

/// The step of another run for which a step waits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocker {
    /// `RUN/STEP`.
    pub step: String,
    /// The pattern of that step which overlaps.
    pub pattern: String,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Decision {
    Grant,
    Wait(Blocker),
    /// Paths are not held during the wait for a mutex, so that other steps can use them.
    WaitForMutex,
    /// The holder, named as `RUN/STEP`, cannot end before the claiming step does.
    Deadlock(String),
}

/// The claims of all runs of a directory.
pub struct ClaimTable<'a> {
    pub(crate) claims: &'a [Claim],
    /// Names the step that holds a mutex.
    pub(crate) mutex_holder: &'a dyn Fn(&str) -> Option<String>,
}

impl ClaimTable<'_> {
    pub fn decide(&self, claim: &Claim) -> Decision {
        if let Some(holder) = self.find_deadlock(claim) {
            return Decision::Deadlock(holder);
        }
        match self.blockers(claim).next() {
            Some(blocker) => Decision::Wait(blocker),
            None if self.holder_of_mutex(claim).is_some() => Decision::WaitForMutex,
            None => Decision::Grant,
        }
    }

    fn blockers(&self, claim: &Claim) -> impl Iterator<Item = Blocker> {
        let held = self
            .claims
            .iter()
            .filter(|held| held.is_granted && !self.is_same_family(claim, held));
        held.filter_map(|held| {
            let overlaps =
                |path_set: &&PathSet| claim.path_sets.iter().any(|own| own.overlaps(path_set));
            let path_set = held.path_sets.iter().find(overlaps)?;
            Some(Blocker {
                step: held.step.clone(),
                pattern: path_set.pattern.clone(),
            })
        })
    }

    /// Steps of one run do not exclude each other, and a nested run is part of the runs around it.
    fn is_same_family(&self, claim: &Claim, held: &Claim) -> bool {
        let is_enclosing =
            |outer: &Claim| outer.run == held.run && claim.lineage.steps.contains(&outer.step);
        claim.run == held.run
            || claim.lineage.ancestors.contains(&held.lineage.process)
            // A run in a container cannot see its ancestors, but knows the step that started it.
            || self.claims.iter().any(is_enclosing)
    }

    fn holder_of_mutex(&self, claim: &Claim) -> Option<String> {
        (self.mutex_holder)(claim.mutex.as_deref()?).filter(|holder| *holder != claim.step)
    }

    /// The steps that have to end before the step of a claim can start.
    fn awaited_steps(&self, claim: &Claim) -> Vec<String> {
        let mut steps = Vec::new();
        if !claim.is_granted {
            steps.extend(self.blockers(claim).map(|blocker| blocker.step));
        }
        steps.extend(self.holder_of_mutex(claim));
        steps
    }

    /// The steps that have to end before `step` can end: those for which it waits itself, and those
    /// for which the runs nested in it wait.
    fn awaited_before_end_of(&self, step: &str) -> Vec<String> {
        let mut steps = Vec::new();
        for claim in self.claims {
            let is_nested = claim.lineage.steps.iter().any(|outer| outer == step);
            if claim.step == step || is_nested {
                steps.extend(self.awaited_steps(claim));
            }
        }
        steps
    }

    /// Finds a step for which the claim waits, and which in turn waits, directly or not, for a step
    /// that encloses the claim. That closes a cycle, since a step waits for its nested runs.
    fn find_deadlock(&self, claim: &Claim) -> Option<String> {
        // A step takes all of its paths at once, so every cycle passes through a nested run.
        if claim.lineage.steps.is_empty() {
            return None;
        }
        let mut seen = SortedSet::new();
        for holder in self.awaited_steps(claim) {
            let mut stack = vec![holder.clone()];
            while let Some(step) = stack.pop() {
                if claim.lineage.steps.contains(&step) {
                    return Some(holder);
                }
                if seen.insert(step.clone()) {
                    stack.extend(self.awaited_before_end_of(&step));
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// The claim of a step whose run was started by the `enclosing` steps.
    fn claim(step: &str, pattern: &str, enclosing: &[&str]) -> Claim {
        let run = step.split('/').next().unwrap().to_owned();
        let steps = enclosing.iter().map(|step| step.to_string()).collect();
        let lineage = Lineage {
            process: run.clone(),
            ancestors: Vec::new(),
            steps,
        };
        let path_sets = PathSet::from_pattern(Path::new("/project"), pattern);
        Claim {
            run,
            step: step.to_owned(),
            lineage,
            path_sets,
            mutex: None,
            is_granted: false,
        }
    }

    fn held(step: &str, pattern: &str) -> Claim {
        Claim {
            is_granted: true,
            ..claim(step, pattern, &[])
        }
    }

    /// The step `m/s` holds every mutex.
    fn decide(claims: &[Claim], claim: &Claim) -> Decision {
        ClaimTable {
            claims,
            mutex_holder: &|_| Some("m/s".to_owned()),
        }
        .decide(claim)
    }

    #[test]
    fn only_granted_claims_of_unrelated_runs_block() {
        let claims = [held("a/s", "x"), claim("b/s", "y", &[])];
        let wait = Decision::Wait(Blocker {
            step: "a/s".to_owned(),
            pattern: "x".to_owned(),
        });
        assert_eq!(decide(&claims, &claim("c/s", "x", &[])), wait);
        assert_eq!(decide(&claims, &claim("c/s", "x", &["other/s"])), wait);
        assert_eq!(decide(&claims, &claim("c/s", "y", &[])), Decision::Grant);
        assert_eq!(decide(&claims, &claim("a/t", "x", &[])), Decision::Grant);
        assert_eq!(
            decide(&claims, &claim("c/s", "x", &["b/t", "a/s"])),
            Decision::Grant
        );
    }

    #[test]
    fn a_cycle_through_a_mutex_is_a_deadlock() {
        let mutex = Some("db".to_owned());
        let nested = claim("n/s", "x", &["m/s"]);
        assert!(matches!(
            decide(&[held("a/s", "x")], &nested),
            Decision::Wait(_)
        ));

        let holder = Claim {
            mutex: mutex.clone(),
            ..held("a/s", "x")
        };
        assert_eq!(
            decide(&[holder], &nested),
            Decision::Deadlock("a/s".to_owned())
        );
        assert_eq!(
            decide(
                &[],
                &Claim {
                    mutex,
                    ..claim("a/s", "x", &[])
                }
            ),
            Decision::WaitForMutex
        );
    }
}
