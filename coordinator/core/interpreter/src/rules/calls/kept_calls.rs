//! Notices when a retried function takes another path than the one on which it made its kept calls.
//!
//! `prepare(2)` is a new call, but it may overwrite the file that `prepare(1)` has written. The plan
//! of the retry cannot foresee that, so a `train(path)` after it would keep a stale result.

use dagmar_common::lease::Call;

use crate::rules::RunTurn;
use crate::state::calls::Calls;

impl RunTurn<'_> {
    /// Drops the kept calls that the function has not made yet, if it makes `call` after the result
    /// of a new one. That includes those that it has left out, whose effects may be overwritten.
    ///
    /// They stay if the function has neither been edited nor left out a call. The new one then only
    /// continues a call that had failed, and a search must keep its other trials.
    pub(super) fn drop_outdated_kept_calls(&mut self, group: u32, call: &Call) {
        let calls = self.run.calls_mut(group);
        let first_new_result = calls.kept.first_new_result;
        let follows_new_result = first_new_result.is_some_and(|first| first < call.ends_seen);
        // A reproduction keeps no result that could be stale.
        if !follows_new_result || !calls.original_order.is_empty() {
            return;
        }
        if !calls.kept.precede_edit && !has_left_out_call(calls, call) {
            return;
        }

        calls.kept.precede_edit = false;
        self.units += calls.rows.len() as u32 / self.ruleset.edges_per_unit;
        let kept = calls.rows.iter().filter(|(_, row)| row.is_kept());
        let frames = Vec::from_iter(kept.map(|(frame, _)| *frame));
        for frame in frames {
            if self.may_run_again(group, frame) {
                self.retire_call(group, frame);
            }
        }
    }
}

/// Whether `call` repeats a kept call that had seen a result which the function has not asked for.
fn has_left_out_call(calls: &mut Calls, call: &Call) -> bool {
    let Some(frame) = calls.frame_by_key.get(&call.key) else {
        return false;
    };
    let row = calls.row(*frame);
    if !row.is_kept() {
        return false;
    }

    let ends_seen = row.ends_seen;
    let unchecked = calls.kept.checked_below..ends_seen;
    let mut seen = unchecked.filter_map(|number| calls.deliveries.get(&number));
    let has_left_out = seen.any(|frame| calls.row(*frame).is_kept());
    calls.kept.checked_below = calls.kept.checked_below.max(ends_seen);
    has_left_out
}
