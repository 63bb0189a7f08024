//! The two limits on the memory of a run.
//!
//! - The number of steps in the map items in progress (`open_steps`). A map that would exceed it is
//!   throttled: its next item waits until others have ended.
//! - The memory footprint: what the run keeps until it is archived, such as records and outputs.
//!   Waiting frees none of it, so a run is stopped if its namespace has no room left.

use dagmar_types::lease::{Outcome, TrialStatus};
use dagmar_types::scope::ValueView;

use crate::rules::RunTurn;
use crate::state::budget::Threshold;
use crate::state::composite::GroupRow;
use crate::state::footprint;
use crate::state::run::{AgendaItem, RunRow, StopReason};

/// A full namespace does not stop its small runs, so that one runaway does not fail all others. A
/// run is small up to 1/8 of an equal share of the state limit: 5 MB if 10 runs share 400 MB.
const SPARED_FRACTION: u64 = 8;

impl RunTurn<'_> {
    /// Adds to the footprint of the run.
    #[inline]
    pub fn charge(&mut self, bytes: u64) {
        self.set_footprint(self.run.footprint + bytes);
    }

    #[inline]
    pub(super) fn set_footprint(&mut self, footprint: u64) {
        let before = self.run.counted_footprint();
        self.run.footprint = footprint;
        let after = self.run.counted_footprint();
        if after == before {
            return;
        }

        let usage = &mut self.usage[&self.run.namespace];
        usage.footprint = usage.footprint - before + after;
        if after > before && self.is_oversized() {
            self.out.oversized.insert(self.run_index);
        }
    }

    /// Whether the run has to be stopped or, if it was stopped already, abandoned.
    fn is_oversized(&self) -> bool {
        let usage = &self.usage[&self.run.namespace];
        let threshold = match self.run.stop {
            None => Threshold::StopRuns,
            Some(_) => Threshold::AbandonRuns,
        };
        let footprint = usage.footprint + self.other_usage.footprint(&self.run.namespace);
        footprint > threshold.bytes(self.ruleset)
            && self.run.footprint > self.ruleset.state_limit() / usage.runs / SPARED_FRACTION
            && self.run.is_live()
            && !self.run.is_abandoned
    }

    /// Whether the turn has to end, so that the run is stopped before it grows further.
    pub(super) fn must_yield(&self) -> bool {
        !self.out.oversized.is_empty()
    }

    /// Stops the run as its time limit would, so that its finalizers run and it keeps the results of
    /// earlier generations. Both can make the run grow further, so a run that is oversized after a
    /// stop is abandoned without them.
    pub fn stop_if_oversized(&mut self) {
        if !self.is_oversized() {
            return;
        }
        if self.run.stop.is_some() {
            self.run.is_abandoned = true;
            self.run.is_force_cancelled = true;
        } else {
            self.run.stop = Some(StopReason::StateLimit {
                limit: self.ruleset.state_limit(),
            });
        }
        self.run.agenda.push(AgendaItem::Sweep { row: 0 });
        self.touch();
    }

    /// Adds values to the view of a node. A join can copy every entry of both views.
    pub(super) fn extend_view(&mut self, row: u32, values: &ValueView) {
        // No step of an abandoned run will read them.
        if values.is_empty() || self.run.is_abandoned {
            return;
        }
        let view = self.run.nodes.get(row).view.join(values);
        let bytes = footprint::of_new_view(&view);
        self.run.nodes.get_mut(row).view = view;
        self.units += (bytes / footprint::ENTRY) as u32 / self.ruleset.edges_per_unit;
        self.charge(bytes);
    }

    /// An abandoned run has no room for the outputs of the trials that are still running, so these
    /// count as cancelled.
    pub(super) fn drop_outputs_if_abandoned(&self, outcome: &mut Outcome) {
        if self.run.is_abandoned && outcome.has_results() {
            outcome.clear_results();
            outcome.status = TrialStatus::Cancelled;
        }
    }

    /// The input values to record in a node's next [`TrialRow`](crate::state::trial::TrialRow).
    /// The run is charged for them, unless they replace those of the previous poll.
    pub(super) fn charged_attempt_view(&mut self, row: u32) -> ValueView {
        let view = self.run.attempt_view(row);
        if !self.replaces_last_trial(row) {
            self.charge(footprint::of_new_view(&view));
        }
        view
    }

    /// Reserves the steps of the next frame of a composite. If they are not available, returns false,
    /// and the composite is resumed later.
    ///
    /// This cannot deadlock: a map without an open item never waits, and an item reserves all that is
    /// nested in it, so every open item can end.
    pub(super) fn reserve_frame(&mut self, group: u32, item: u32) -> bool {
        let steps = self
            .run
            .steps_of_further_frame(self.run.groups.get(group), item);
        if steps == 0 {
            return true;
        }
        if self.run.groups.get(group).open > 0 && !self.has_room_for_items() {
            self.run.throttled_maps.insert(group);
            return false;
        }
        self.run.open_steps += steps;
        self.usage[&self.run.namespace].open_steps += steps;
        true
    }

    /// Undoes [`RunTurn::reserve_frame`]. The caller has already subtracted the frame from `open`.
    pub(super) fn release_frame(&mut self, group: u32, item: u32) {
        let steps = self
            .run
            .steps_of_further_frame(self.run.groups.get(group), item);
        if steps > 0 {
            self.run.open_steps -= steps;
            self.usage[&self.run.namespace].open_steps -= steps;
        }
    }

    /// Resumes one throttled map, if there is room for an item. The maps take turns from the newest
    /// group to the oldest, and then start over. In the opposite order, a steady supply of new maps
    /// would starve the old ones.
    pub(super) fn resume_throttled_map(&mut self) {
        let Some(newest) = self.run.throttled_maps.last() else {
            return;
        };
        if !self.has_room_for_items() {
            return;
        }

        let older = self
            .run
            .throttled_maps
            .range(..self.run.last_resumed_map)
            .next_back();
        let group = *older.unwrap_or(newest);

        self.run.throttled_maps.remove(&group);
        self.run.last_resumed_map = group;
        self.run.groups.get_mut(group).start_opening();
        self.run.agenda.push(AgendaItem::OpenFrames { group });
    }

    /// Whether the run is below its limits. The size of the next item is left out, since an item
    /// larger than a limit could never open. A full namespace still grants each run a minimum.
    fn has_room_for_items(&self) -> bool {
        let own = self.run.open_steps;
        let in_namespace = self.usage[&self.run.namespace].open_steps;
        own < u64::from(self.ruleset.run_open_steps)
            && (in_namespace < u64::from(self.ruleset.namespace_open_steps)
                || own < u64::from(self.ruleset.run_open_steps_min))
    }
}

impl RunRow {
    /// Like [`Self::steps_of_further_item`], but also for a call. The enclosing frame has paid for
    /// no call, because its section was not known then.
    pub fn steps_of_further_frame(&self, group: &GroupRow, item: u32) -> u64 {
        if group.calls.is_some() {
            return self.graph.frame_costs(self.body(group, item)).open_steps;
        }
        self.steps_of_further_item(group)
    }

    /// The open steps that one more frame would add to those that the group has open now.
    ///
    /// The cost of a frame includes the sections nested in it once. So the enclosing frame has paid
    /// for one item of a map, and for the frames of other composites.
    pub fn steps_of_further_item(&self, group: &GroupRow) -> u64 {
        if group.open == 0 || !self.composite(group).is_map() {
            return 0;
        }
        self.graph.frame_costs(group.body).open_steps
    }
}
