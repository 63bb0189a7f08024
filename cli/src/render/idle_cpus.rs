//! Suggests more `cpus` at the end of a local run, if a long step left most of the machine idle.
//!
//! Numerical libraries get one thread for each of a step's `cpus`, which is 1 by default. A step is
//! reported if an attempt kept its threads busy for a long time, and the run never took more than
//! half of the CPUs between the step's first item and its last.

use std::collections::HashMap;

use dagmar_api::RunService;
use dagmar_run_log::{AttemptRecord, RunLogEntry, RunRecord, RunSummary};
use dagmar_types::formatting::{format_cpus, format_span_short};
use dagmar_types::step_path::wildcard_path;
use dagmar_types::time::{Span, WallTime};

use super::text::step_name;

/// A shorter attempt is not worth a suggestion.
pub(super) const DURATION_MIN: Span = Span::from_secs(30);
/// How far the average use of a busy attempt may be from its number of threads. One that uses more
/// has its own processes or thread counts, so `cpus` is not its limit.
const TOLERANCE: f64 = 0.1;

pub struct IdleCpus {
    /// What the run could use, in thousandths of a CPU.
    capacity_millis: u64,
    /// Earlier attempts are from before a retry, and have been reported already.
    since: WallTime,
    /// By paths such as `each.*.fit`.
    steps: HashMap<String, Step>,
    /// The thousandths of a CPU that each attempt took at its start, and gave back at its end.
    changes: Vec<(WallTime, i64)>,
}

/// The attempts of all items of a step.
struct Step {
    started_at: WallTime,
    ended_at: WallTime,
    longest_busy: Option<BusyAttempt>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct BusyAttempt {
    duration: Span,
    threads: u64,
}

/// Whether a run took long enough for a suggestion.
pub fn is_long(summary: &RunSummary) -> bool {
    let ended_at = summary.ended_at.unwrap_or(summary.submitted_at);
    ended_at.since(summary.submitted_at) >= DURATION_MIN
}

impl IdleCpus {
    /// None unless the run executed on this machine. Nothing records how much of a cluster's worker
    /// other runs were using.
    pub fn of(service: &dyn RunService, record: &RunRecord) -> Option<Self> {
        let worker = service.local_worker()?;
        if !worker.is_own(&record.run_id) {
            return None;
        }

        let mut capacity_millis = u64::from(worker.capacity(None).cpu_millis);
        if let Some(jobs) = record.context.jobs {
            capacity_millis = capacity_millis.min(u64::from(jobs) * 1_000);
        }
        Some(IdleCpus::new(capacity_millis, record.submitted_at))
    }

    fn new(capacity_millis: u64, since: WallTime) -> Self {
        IdleCpus {
            capacity_millis,
            since,
            steps: HashMap::new(),
            changes: Vec::new(),
        }
    }

    pub fn push(&mut self, entry: &RunLogEntry) {
        let RunLogEntry::Node(node) = entry else {
            return;
        };
        for attempt in &node.attempts {
            if attempt.started_at >= self.since {
                self.push_attempt(&node.path, attempt);
            }
        }
    }

    fn push_attempt(&mut self, path: &str, attempt: &AttemptRecord) {
        let Some(usage) = attempt.usage else {
            return;
        };
        let started_at = attempt.started_at;
        let ended_at = started_at.plus(attempt.duration);
        let average = usage.cpu_time.0 as f64 / attempt.duration.0.max(1) as f64;

        // A request is not a limit, so an attempt can take more than it has requested.
        let used_millis = (average.round() as u32).saturating_mul(1_000);
        let taken_millis = i64::from(usage.requested_cpu_millis.max(used_millis));
        self.changes.push((started_at, taken_millis));
        self.changes.push((ended_at, -taken_millis));

        let step = self.steps.entry(wildcard_path(path)).or_insert(Step {
            started_at,
            ended_at,
            longest_busy: None,
        });
        step.started_at = step.started_at.min(started_at);
        step.ended_at = step.ended_at.max(ended_at);

        let threads = usage.requested_cpu_millis.div_ceil(1_000).max(1);
        let is_busy = (average / f64::from(threads) - 1.0).abs() <= TOLERANCE;
        if is_busy && attempt.duration >= DURATION_MIN {
            let busy = BusyAttempt {
                duration: attempt.duration,
                threads: threads.into(),
            };
            step.longest_busy = step.longest_busy.max(Some(busy));
        }
    }

    /// Reports at most one step: the one that was busy for the longest time.
    pub fn into_lines(mut self) -> Vec<String> {
        self.changes.sort_unstable();
        let mut busy_steps = Vec::new();
        for (path, step) in &self.steps {
            if let Some(busy) = step.longest_busy {
                busy_steps.push((busy, path, step));
            }
        }
        busy_steps.sort_unstable_by_key(|(busy, path, _)| (*busy, *path));

        for (busy, path, step) in busy_steps.into_iter().rev() {
            let busy_millis = busy.threads * 1_000;
            let peak_millis = self.peak_millis(step).max(busy_millis);
            if peak_millis * 2 > self.capacity_millis {
                continue;
            }

            // Leave the steps and items that ran beside this one their share of the idle CPUs.
            let cpus = busy.threads * self.capacity_millis / peak_millis;
            let summary = format!(
                "idle CPUs: {} kept its {} busy for {}, and left {} idle",
                step_name(path),
                format_cpus(busy_millis),
                format_span_short(busy.duration),
                format_cpus(self.capacity_millis - peak_millis),
            );
            let fix = format!(
                "  fix    resources: {{cpus: {cpus}}}    in Python: cpus={cpus}    gives its \
                 libraries {cpus} threads"
            );
            return vec![summary, fix];
        }
        Vec::new()
    }

    /// The most that the run took at once while a step was running. `changes` must be sorted.
    fn peak_millis(&self, step: &Step) -> u64 {
        let mut taken = 0_i64;
        let mut peak = 0_i64;
        for &(time, change) in &self.changes {
            if time >= step.ended_at {
                break;
            }
            taken += change;
            if change > 0 && time >= step.started_at {
                peak = peak.max(taken);
            }
        }
        peak.unsigned_abs()
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use dagmar_fixtures::{NOON, attempt, node};
    use dagmar_run_log::{NodeRecord, NodeStatus};
    use dagmar_types::usage::ResourceUsage;

    use super::*;

    /// A step that ran in these seconds, with its requested CPUs and its average use of them.
    fn step(path: &str, seconds: Range<u64>, requested: f64, used: f64) -> RunLogEntry {
        let duration = Span::from_secs(seconds.end - seconds.start);
        let attempt = AttemptRecord {
            started_at: NOON.plus(Span::from_secs(seconds.start)),
            duration,
            usage: Some(ResourceUsage {
                cpu_time: Span((duration.0 as f64 * used) as u64),
                requested_cpu_millis: (requested * 1_000.0) as u32,
                ..ResourceUsage::default()
            }),
            ..attempt(1, None, "")
        };
        RunLogEntry::Node(NodeRecord {
            attempts: vec![attempt],
            ..node(path, NodeStatus::Succeeded)
        })
    }

    /// Busy items of a minute each, of which `at_once` run at the same time.
    fn map(items: u64, at_once: u64) -> Vec<RunLogEntry> {
        let item = |index: u64| {
            let start = index / at_once * 60;
            step(&format!("each.{index}.fit"), start..start + 60, 1.0, 0.95)
        };
        (0..items).map(item).collect()
    }

    fn lines(cpus: u64, entries: &[RunLogEntry]) -> Vec<String> {
        let mut idle = IdleCpus::new(cpus * 1_000, NOON);
        for entry in entries {
            idle.push(entry);
        }
        idle.into_lines()
    }

    #[test]
    fn only_the_longest_busy_step_is_reported() {
        let mut entries = map(8, 8);
        entries.push(step("train", 60..190, 1.0, 1.02));
        entries.push(step("score", 190..230, 1.0, 1.0));
        assert_eq!(
            lines(8, &entries),
            [
                "idle CPUs: train kept its 1 CPU busy for 2m10s, and left 7 CPUs idle",
                "  fix    resources: {cpus: 8}    in Python: cpus=8    gives its libraries 8 threads"
            ]
        );
    }

    #[test]
    fn the_items_of_a_small_map_share_the_idle_cpus() {
        let lines = lines(16, &map(5, 5));
        assert!(lines[0].contains("each[*].fit"), "{lines:?}");
        assert!(lines[1].contains("cpus=3"), "{lines:?}");
    }

    #[test]
    fn a_map_that_fills_the_machine_is_not_reported_for_its_last_item() {
        assert!(lines(8, &map(9, 8)).is_empty());
    }

    #[test]
    fn half_of_the_cpus_must_be_neither_requested_nor_used() {
        let beside = |requested, used| {
            let train = step("train", 10..70, 1.0, 1.0);
            lines(8, &[train, step("other", 0..20, requested, used)])
        };
        assert!(!beside(3.0, 3.0).is_empty());
        assert!(beside(4.0, 0.0).is_empty());
        assert!(beside(1.0, 4.0).is_empty());
    }

    #[test]
    fn a_step_is_reported_only_if_its_threads_were_its_limit_for_a_long_time() {
        let is_reported = |cpus, seconds, requested, used| {
            !lines(cpus, &[step("train", 0..seconds, requested, used)]).is_empty()
        };
        assert!(is_reported(2, 30, 1.0, 1.0));
        assert!(is_reported(2, 30, 0.5, 1.0));
        assert!(is_reported(8, 30, 4.0, 3.8));
        assert!(!is_reported(1, 30, 0.5, 1.0));
        assert!(!is_reported(8, 29, 1.0, 1.0));
        assert!(!is_reported(8, 30, 1.0, 0.5));
        assert!(!is_reported(8, 30, 1.0, 2.0));
        assert!(!is_reported(8, 30, 4.0, 1.0));
    }

    #[test]
    fn attempts_from_before_a_retry_are_not_reported_again() {
        let mut idle = IdleCpus::new(8_000, NOON.plus(Span::from_secs(100)));
        idle.push(&step("train", 0..60, 1.0, 1.0));
        assert!(idle.into_lines().is_empty());
    }
}
