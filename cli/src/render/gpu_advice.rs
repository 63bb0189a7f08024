//! Says at the end of a run if a step has hardly used its GPU, or has missed one.

use dagmar_run_log::{RunLogEntry, RunSummary};
use dagmar_types::collections::SortedMap;
use dagmar_types::formatting::{format_gpus, format_span_short};
use dagmar_types::step_path::wildcard_path;
use dagmar_types::time::Span;

use super::text::step_name;

/// A shorter step is not worth a suggestion.
const DURATION_MIN: Span = Span::from_secs(30);
/// A step that keeps its GPUs less busy than this has hardly used them.
const BUSY_PERCENT_MIN: u128 = 10;

#[derive(Default)]
pub struct GpuAdvice {
    /// The steps that held GPUs, by paths such as `each.*.fit`.
    held: SortedMap<String, HeldGpus>,
    /// How long the steps ran that have looked for a GPU without requesting one.
    missed: SortedMap<String, Span>,
}

/// The sum over all items of a step.
#[derive(Default)]
struct HeldGpus {
    requested_millis: u64,
    duration: Span,
    /// Short items are measured only now and then.
    measured: Span,
    /// The sum of each measured duration times its utilization.
    weighted_percent: u128,
}

/// Whether a run took long enough for a suggestion.
pub fn is_long(summary: &RunSummary) -> bool {
    let ended_at = summary.ended_at.unwrap_or(summary.submitted_at);
    ended_at.since(summary.submitted_at) >= DURATION_MIN
}

impl GpuAdvice {
    pub fn push(&mut self, entry: &RunLogEntry) {
        let RunLogEntry::Node(node) = entry else {
            return;
        };
        let Some(attempt) = node.attempts.last() else {
            return;
        };
        if node.metadata.is_cache_hit() {
            return;
        }

        if node.metadata.has_missed_gpu {
            let duration = self.missed.entry(wildcard_path(&node.path)).or_default();
            duration.0 += attempt.duration.0;
        }
        if let Some(gpu) = &node.metadata.gpu {
            let held = self.held.entry(wildcard_path(&node.path)).or_default();
            held.requested_millis = gpu.requested_millis;
            held.duration.0 += attempt.duration.0;
            if let Some(percent) = gpu.utilization_percent {
                held.measured.0 += attempt.duration.0;
                held.weighted_percent += u128::from(attempt.duration.0) * u128::from(percent);
            }
        }
    }

    /// Names at most one step for each problem: the one that took longest.
    pub fn lines(&self) -> Vec<String> {
        [self.missed_lines(), self.idle_lines()].concat()
    }

    fn missed_lines(&self) -> Vec<String> {
        let Some((path, duration)) = self.missed.iter().max_by_key(|(_, duration)| **duration)
        else {
            return Vec::new();
        };
        // Every step of a module that selects its device when it is imported looks for a GPU.
        if !self.held.is_empty() && *duration < DURATION_MIN {
            return Vec::new();
        }
        vec![
            format!(
                "no GPU: {} looked for one without requesting it, and ran for {} on CPUs",
                step_name(path),
                format_span_short(*duration)
            ),
            "  fix    resources: {gpus: 1}    in Python: gpus=1".to_owned(),
        ]
    }

    fn idle_lines(&self) -> Vec<String> {
        let idle = self.held.iter().filter_map(|(path, held)| {
            let percent = held.weighted_percent.checked_div(held.measured.0.into())?;
            let is_idle = held.duration >= DURATION_MIN && percent < BUSY_PERCENT_MIN;
            is_idle.then_some((path, held, percent))
        });
        let Some((path, held, percent)) = idle.max_by_key(|(_, held, _)| held.duration) else {
            return Vec::new();
        };
        vec![
            format!(
                "idle GPU: {} held {} for {}, at a utilization of {percent}%",
                step_name(path),
                format_gpus(held.requested_millis),
                format_span_short(held.duration),
            ),
            "  fix    check that the model is on the GPU, load its data with more `cpus`, or request \
             less"
                .to_owned(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use dagmar_fixtures::{attempt, node};
    use dagmar_run_log::{AttemptRecord, NodeRecord, NodeStatus};
    use dagmar_types::usage::GpuUsage;

    use super::*;

    fn step(path: &str, seconds: u64) -> NodeRecord {
        let mut node = node(path, NodeStatus::Succeeded);
        node.attempts = vec![AttemptRecord {
            duration: Span::from_secs(seconds),
            ..attempt(1, None, "")
        }];
        node
    }

    fn on_gpu(path: &str, seconds: u64, utilization_percent: Option<u32>) -> NodeRecord {
        let mut node = step(path, seconds);
        node.metadata.gpu = Some(Box::new(GpuUsage {
            requested_millis: 1_000,
            utilization_percent,
            ..GpuUsage::default()
        }));
        node
    }

    fn missing_gpu(path: &str, seconds: u64) -> NodeRecord {
        let mut node = step(path, seconds);
        node.metadata.has_missed_gpu = true;
        node
    }

    fn first_line(nodes: impl IntoIterator<Item = NodeRecord>) -> String {
        let mut advice = GpuAdvice::default();
        for node in nodes {
            advice.push(&RunLogEntry::Node(node));
        }
        advice.lines().into_iter().next().unwrap_or_default()
    }

    #[test]
    fn only_a_long_step_that_hardly_used_its_gpu_is_named() {
        assert_eq!(first_line([on_gpu("fit", 29, Some(0))]), "");
        assert_eq!(first_line([on_gpu("fit", 600, Some(10))]), "");
        assert_eq!(first_line([on_gpu("fit", 600, None)]), "");
        assert_eq!(
            first_line([on_gpu("a", 60, Some(0)), on_gpu("fit", 600, Some(3))]),
            "idle GPU: fit held 1 GPU for 10m00s, at a utilization of 3%"
        );
    }

    #[test]
    fn short_items_count_together() {
        let item = |index| {
            on_gpu(
                &format!("each.{index}.fit"),
                1,
                (index % 2 == 0).then_some(4),
            )
        };
        assert!(first_line((0..40).map(item)).ends_with("for 40s, at a utilization of 4%"));
    }

    #[test]
    fn a_short_step_beside_one_with_a_gpu_has_missed_none() {
        assert_eq!(
            first_line([missing_gpu("fit", 2)]),
            "no GPU: fit looked for one without requesting it, and ran for 2.0s on CPUs"
        );
        let busy = || on_gpu("fit", 60, Some(90));
        assert_eq!(first_line([missing_gpu("load", 2), busy()]), "");
        assert_ne!(first_line([missing_gpu("load", 60), busy()]), "");
    }
}
