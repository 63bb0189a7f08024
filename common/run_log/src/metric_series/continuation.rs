//! Series that span several attempts, because each has restored the checkpoint of the one before.
//!
//! Suppose that attempt 1 logs epochs 0 to 7 and dies, and attempt 2 resumes from a checkpoint at
//! epoch 5. The series then has epochs 0 to 4 from attempt 1, and the rest from attempt 2. The
//! values of attempt 1 from epoch 5 on are left out, because attempt 2 has redone them.

use dagmar_types::collections::SortedMap;
use dagmar_types::ids::Fence;
use dagmar_types::limits::METRIC_NAMES_MAX;
use dagmar_types::log_text::LogStream;
use dagmar_types::step_metrics::{CONTINUATION_PREFIX, MetricRecord};

use super::{ReadAttemptLog, for_each_line};
use crate::AttemptRecord;

/// For each metric, the lowest `step` that later attempts have logged. All steps from there on
/// count as redone.
#[derive(Clone, Default)]
pub(super) struct RedoneSteps(SortedMap<String, i64>);

/// An earlier attempt, and the steps from which later attempts have done its work again.
pub(super) struct ContinuedAttempt<'a> {
    pub(crate) attempt: &'a AttemptRecord,
    pub(crate) redone: RedoneSteps,
}

impl RedoneSteps {
    pub fn covers(&self, name: &str, step: Option<i64>) -> bool {
        match (step, self.0.get(name)) {
            (Some(step), Some(first)) => step >= *first,
            _ => false,
        }
    }

    /// Adds the steps of an attempt, and returns the origin in its continuation line, if any.
    fn add_attempt(
        &mut self,
        attempt: &AttemptRecord,
        read_log: &ReadAttemptLog<'_>,
    ) -> Option<Fence> {
        let mut origin = None;
        // The caller reads the log again for its values, and gets the error then.
        let _ = for_each_line(attempt, LogStream::Metrics, read_log, &mut |line| {
            if let Some(fence) = line.strip_prefix(CONTINUATION_PREFIX) {
                origin = fence.parse().ok().map(Fence);
            } else if let Some(record) = MetricRecord::parse(line) {
                self.add_record(&record);
            }
        });
        origin
    }

    fn add_record(&mut self, record: &MetricRecord<'_>) {
        let Some(step) = record.step else { return };
        for (name, _) in &record.values {
            if let Some(first) = self.0.get_mut(name.as_ref()) {
                *first = step.min(*first);
            } else if self.0.len() < METRIC_NAMES_MAX {
                self.0.insert(name.to_string(), step);
            }
        }
    }
}

/// Those of the `earlier` attempts that `latest` continues, oldest first.
pub(super) fn continued_attempts<'a>(
    latest: &AttemptRecord,
    earlier: &'a [AttemptRecord],
    read_log: &ReadAttemptLog<'_>,
) -> Vec<ContinuedAttempt<'a>> {
    let mut continued = Vec::new();
    if earlier.is_empty() {
        return continued;
    }
    let mut redone = RedoneSteps::default();
    let Some(origin) = redone.add_attempt(latest, read_log) else {
        return continued;
    };

    // Newest first, so that `redone` covers all later attempts. Fences only grow, so an attempt
    // with one below `origin` is from before this series began.
    for attempt in earlier.iter().rev() {
        if attempt.log.is_some_and(|log| log.fence >= origin) {
            continued.push(ContinuedAttempt {
                attempt,
                redone: redone.clone(),
            });
            redone.add_attempt(attempt, read_log);
        }
    }
    continued.reverse();
    continued
}
