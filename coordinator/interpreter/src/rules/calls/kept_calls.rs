//! Notices when a retried function takes another path than the one on which it made its kept calls.
//!
//! `prepare(2)` is a new call, but it may overwrite the file that `prepare(1)` has written. The plan
//! of the retry cannot foresee that, so a `train(path)` after it would keep a stale result.

use dagmar_types::lease::Call;

use crate::rules::RunTurn;
use crate::state::calls::Calls;

impl RunTurn<'_> {
    /// Called before the function's `call` is added or joined.
    pub(super) fn check_kept_calls(&mut self, group: u32, call: &Call) {
        let calls = self.run.calls_mut(group);
        // A reproduction keeps no result that could be stale.
        if !calls.original_order.is_empty() {
            return;
        }

        let first_new_result = calls.kept.first_new_result;
        if first_new_result.is_some_and(|first| first < call.ends_seen) {
            // Otherwise the new call continues one that had failed, and a search must keep its
            // other trials.
            if calls.kept.precede_edit || left_out_call(calls, call).is_some() {
                self.drop_kept_calls(group, call.ends_seen);
            }
        } else if calls.kept.precede_edit
            && !calls.has_started_call
            && let Some(frame) = left_out_call(calls, call)
        {
            // Only the user knows what would undo it. One warning is enough.
            calls.kept.checked_below = u64::MAX;
            let message = format!(
                "the function no longer makes call {frame}, but later calls keep their results; if \
                 they have used what it wrote, retry with `--step {}`",
                calls.path
            );
            self.warn_about_calls(group, message);
        }
    }

    /// Drops the kept calls whose results are older than what the function has seen. That includes
    /// those that it has left out, whose effects may be overwritten by now.
    fn drop_kept_calls(&mut self, group: u32, ends_seen: u64) {
        let calls = self.run.calls(group);
        self.units += calls.rows.len() as u32 / self.ruleset.edges_per_unit;
        let mut outdated = Vec::new();
        let mut has_later_results = false;
        for (delivery, frame) in calls.deliveries.iter() {
            if !calls.row(*frame).is_kept() || !self.may_run_again(group, *frame) {
                continue;
            }
            if *delivery < ends_seen {
                outdated.push(*frame);
            } else {
                has_later_results = true;
            }
        }

        let kept = &mut self.run.calls_mut(group).kept;
        kept.precede_edit &= has_later_results;
        kept.first_new_call = None;
        kept.first_new_result = None;
        for frame in outdated {
            self.retire_call(group, frame);
        }
    }
}

/// If `call` repeats a kept call: one whose result that had seen, but which was not made again.
fn left_out_call(calls: &mut Calls, call: &Call) -> Option<u32> {
    let row = calls.row(*calls.frame_by_key.get(&call.key)?);
    if !row.is_kept() {
        return None;
    }

    let ends_seen = row.ends_seen;
    let unchecked = calls.kept.checked_below..ends_seen;
    let mut seen = unchecked.filter_map(|number| calls.deliveries.get(&number).copied());
    let left_out = seen.find(|frame| calls.row(*frame).is_kept());
    calls.kept.checked_below = calls.kept.checked_below.max(ends_seen);
    left_out
}
