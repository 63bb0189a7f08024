//! Finds the deadlocks between the local runs of a host.
//!
//! Local runs share pools, mutexes and GPUs, but each has its own scheduler. A step can hold such
//! resources while it waits for other work: the calls of a dynamic function, or the consumers of a
//! stream. Two runs deadlock if the work of each needs what the other one holds.
//!
//! Each run publishes a [`WaitReport`], and passes those of the others to [`WaitReport::verdict`].
//! All runs choose the same step as the victim of a deadlock, and only the victim's run acts.

use std::fmt;

use bincode::{Decode, Encode};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::WHOLE_GPU;
use dagmar_types::ids::Fence;
use dagmar_types::pool::PoolId;

use super::blockages::HOLDERS_NAMED_MAX;

/// Something that a step needs to start, and keeps while it waits for other steps.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum StepNeed {
    Pool(PoolId),
    /// `count` shares of a GPU, each of `millis` thousandths of one device.
    Gpus {
        millis: u64,
        count: u64,
    },
    /// A resource that each run accounts for separately, such as memory. It can still be part of a
    /// cycle that spans several runs.
    WithinRun {
        name: String,
        amount: u64,
        total: u64,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct WaitingStep {
    /// `RUN/STEP`.
    pub name: String,
    pub fence: Fence,
    /// Whether it waits for the consumers of a stream, rather than for calls.
    pub is_producer: bool,
    pub holds: Vec<StepNeed>,
    /// The devices on which it holds its GPUs.
    pub gpus: Vec<String>,
    /// The needs of each kind of its ready calls or consumers. Empty if it can progress without them.
    pub work: Vec<Vec<StepNeed>>,
    /// Tells this work from later work with the same needs.
    pub work_version: u64,
    /// The time since which all of the above has been true.
    pub since: u64,
}

/// The waiting steps of one run, as published to the others. Times are microseconds since boot.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct WaitReport {
    /// Equal for the runs that share pools and mutexes.
    pub directory: String,
    /// A pool that is missing here is unlimited.
    pub pool_sizes: SortedMap<PoolId, u32>,
    /// The devices that the run can use.
    pub gpus: Vec<String>,
    pub steps: Vec<WaitingStep>,
    /// The time until which this is known to have been true.
    pub until: u64,
}

/// What the reports mean for one run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct WaitVerdict {
    /// The needs that cannot be met while steps of other runs wait, with some of the holders.
    pub kept: SortedMap<StepNeed, Vec<String>>,
    /// The waiting step of this run that has to give way in a deadlock.
    pub victim: Option<Fence>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct StepIndex {
    run: usize,
    step: usize,
}

type Steps = SortedSet<StepIndex>;
/// The edges of the wait-for graph: for each step, the steps that hold what its work needs.
type Blockers = SortedMap<StepIndex, Steps>;

/// The index in `WaitGraph::reports` of the run for which the verdict is computed.
const OWN_RUN: usize = 0;

/// A run renews its report several times a second. One that is suspended or dead does not, and its
/// steps may have ended since. Without its report, other steps wait for the real locks.
const REPORT_LIFETIME_MICROS: u64 = 10_000_000;

struct WaitGraph<'a> {
    reports: Vec<&'a WaitReport>,
}

impl WaitReport {
    /// Whether runs in other directories can matter to this one. They share only GPUs with it, but
    /// a cycle can pass through a neighbour that holds one.
    pub fn depends_on_gpus(&self, others: &[WaitReport]) -> bool {
        let mut steps_of_neighbours = others
            .iter()
            .filter(|other| other.directory == self.directory)
            .flat_map(|other| &other.steps);
        !self.gpus.is_empty() || steps_of_neighbours.any(|step| !step.gpus.is_empty())
    }

    /// The verdict for the run of this report, whose steps have these `needs`.
    pub fn verdict(&self, needs: &SortedSet<StepNeed>, others: &[WaitReport]) -> WaitVerdict {
        // A report from the future is from before the last boot.
        let current = others
            .iter()
            .filter(|other| other.until.abs_diff(self.until) <= REPORT_LIFETIME_MICROS);
        let graph = WaitGraph {
            reports: std::iter::once(self).chain(current).collect(),
        };
        let all = graph.all_steps();

        let mut kept = SortedMap::new();
        for need in needs {
            let holders = graph.blockers(OWN_RUN, need, &all);
            if holders.iter().any(|holder| holder.run != OWN_RUN) {
                let names = holders.iter().map(|holder| &graph.step(*holder).name);
                let sorted = SortedSet::from_iter(names).into_iter().cloned();
                kept.insert(need.clone(), sorted.take(HOLDERS_NAMED_MAX).collect());
            }
        }

        let stuck = graph.stuck_among(all);
        let victim = stuck
            .keys()
            .find(|index| index.run == OWN_RUN && graph.is_victim(**index, &stuck));
        WaitVerdict {
            kept,
            victim: victim.map(|index| graph.step(*index).fence),
        }
    }
}

impl WaitGraph<'_> {
    fn step(&self, index: StepIndex) -> &WaitingStep {
        &self.reports[index.run].steps[index.step]
    }

    fn all_steps(&self) -> Steps {
        let mut all = Steps::new();
        for (run, report) in self.reports.iter().enumerate() {
            all.extend((0..report.steps.len()).map(|step| StepIndex { run, step }));
        }
        all
    }

    /// The `candidates` that hold what a step of `run` needs. Empty if they leave enough, or if
    /// there would be too little even without them.
    fn blockers(&self, run: usize, need: &StepNeed, candidates: &Steps) -> Steps {
        let mut holders = candidates.clone();
        holders.retain(|holder| self.held_amount(*holder, run, need) > 0);
        if self.fits_beside(run, need, &holders) || !self.fits_beside(run, need, &Steps::new()) {
            holders.clear();
        }
        holders
    }

    /// How much a step holds of what a step of `run` needs. For GPUs, that is per device.
    fn held_amount(&self, holder: StepIndex, run: usize, need: &StepNeed) -> u64 {
        let report = self.reports[run];
        let step = self.step(holder);
        let amount_in = |held: &StepNeed| match (held, need) {
            (StepNeed::Pool(held), StepNeed::Pool(needed)) if held == needed => {
                (self.reports[holder.run].directory == report.directory).then_some(1)
            }
            (StepNeed::Gpus { millis, .. }, StepNeed::Gpus { .. }) => {
                let competes = step.gpus.iter().any(|gpu| report.gpus.contains(gpu));
                competes.then_some(*millis)
            }
            (
                StepNeed::WithinRun { name, amount, .. },
                StepNeed::WithinRun { name: needed, .. },
            ) => (holder.run == run && name == needed).then_some(*amount),
            _ => None,
        };
        step.holds.iter().find_map(amount_in).unwrap_or(0)
    }

    /// Returns whether the `holders` leave enough of a resource to meet this need of `run`.
    fn fits_beside(&self, run: usize, need: &StepNeed, holders: &Steps) -> bool {
        let report = self.reports[run];
        let subtract = |left: u64, holder: &StepIndex| {
            left.saturating_sub(self.held_amount(*holder, run, need))
        };
        match need {
            StepNeed::Pool(pool) => {
                let size = report.pool_sizes.get(pool);
                size.is_none_or(|size| holders.len() < *size as usize)
            }
            StepNeed::Gpus { millis, count } => {
                let mut parts = 0;
                for gpu in &report.gpus {
                    let users = holders
                        .iter()
                        .filter(|holder| self.step(**holder).gpus.contains(gpu));
                    parts += users.fold(WHOLE_GPU, subtract) / (*millis).max(1);
                }
                parts >= *count
            }
            StepNeed::WithinRun { amount, total, .. } => {
                holders.iter().fold(*total, subtract) >= *amount
            }
        }
    }

    /// Finds the deadlocked steps, by removing those that can progress until none can.
    fn stuck_among(&self, mut candidates: Steps) -> Blockers {
        loop {
            let stuck = self.blocked_by(&candidates);
            if stuck.len() == candidates.len() {
                return stuck;
            }
            candidates = stuck.into_keys().collect();
        }
    }

    /// The `holders` whose work cannot start as long as all of them wait.
    fn blocked_by(&self, holders: &Steps) -> Blockers {
        let mut blocked = Blockers::new();
        for index in holders {
            let blockers_of = |needs: &Vec<StepNeed>| -> Steps {
                needs
                    .iter()
                    .flat_map(|need| self.blockers(index.run, need, holders))
                    .collect()
            };
            let by_work: Vec<Steps> = self.step(*index).work.iter().map(blockers_of).collect();
            if !by_work.is_empty() && !by_work.iter().any(Steps::is_empty) {
                blocked.insert(*index, by_work.into_iter().flatten().collect());
            }
        }
        blocked
    }

    /// Whether the step is the one that gives way among steps that all wait for each other.
    fn is_victim(&self, index: StepIndex, stuck: &Blockers) -> bool {
        let group = reachable_from(index, stuck);
        // Prefer a producer, which can simply stop waiting. Otherwise choose the function that
        // began to wait last, among those that another run blocks. Deadlocks within one run are
        // left to that run's scheduler.
        let candidates = group.iter().filter(|member| {
            self.step(**member).is_producer
                || stuck[*member].iter().any(|holder| holder.run != member.run)
        });
        let chosen = candidates.max_by_key(|member| {
            let step = self.step(**member);
            (step.is_producer, step.since, &step.name)
        });

        // Reports are of different ages, and only waits that overlap in time form a deadlock.
        let since = group.iter().map(|member| self.step(*member).since).max();
        let until = group
            .iter()
            .map(|member| self.reports[member.run].until)
            .min();

        if chosen != Some(&index) || since > until {
            return false;
        }

        // A step that only waits for a cycle, without being part of it, is no victim.
        group
            .iter()
            .all(|member| reachable_from(*member, stuck).contains(&index))
    }
}

/// The steps for which `start` waits, directly or not. That includes itself only in a cycle.
fn reachable_from(start: StepIndex, stuck: &Blockers) -> Steps {
    let mut reached = Steps::new();
    let mut pending = vec![start];
    while let Some(index) = pending.pop() {
        for holder in &stuck[&index] {
            if reached.insert(*holder) {
                pending.push(*holder);
            }
        }
    }
    reached
}

impl fmt::Display for StepNeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StepNeed::Pool(pool) => write!(f, "the {pool}"),
            StepNeed::Gpus { .. } => f.write_str("GPUs"),
            StepNeed::WithinRun { name, .. } => f.write_str(name),
        }
    }
}
