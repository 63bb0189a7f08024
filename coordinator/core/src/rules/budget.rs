//! The budgets of a run. Open items are throttled. What a run retains cannot be throttled, so it is
//! charged, and the run is stopped if its namespace has no room for it.

use dagmar_common::lease::{Outcome, TrialStatus};
use dagmar_common::scope::ValueView;

use crate::rules::RunTurn;
use crate::state::budget::Threshold;
use crate::state::composite::GroupRow;
use crate::state::footprint;
use crate::state::run::{AgendaItem, RunRow, StopReason};

/// A run is spared while it is this many times smaller than an equal share of the state limit, so
/// that one runaway does not fail all others. Together they add at most this fraction of the limit.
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
            self.out.oversized.insert(self.slot);
        }
    }

    /// Whether the run has to be stopped or, if it was stopped already, abandoned.
    fn is_oversized(&self) -> bool {
        let usage = &self.usage[&self.run.namespace];
        let threshold = match self.run.stop {
            None => Threshold::StopRuns,
            Some(_) => Threshold::AbandonRuns,
        };
        usage.with_staged(&self.staging[&self.run.namespace]) > threshold.bytes(self.ruleset)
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
        if self.run.is_abandoned && !outcome.outputs.is_empty() {
            outcome.outputs = Vec::new();
            outcome.status = TrialStatus::Cancelled;
        }
    }

    /// The view for the next trial of a node.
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
    pub(super) fn reserve_frame(&mut self, group: u32) -> bool {
        let steps = self.run.steps_of_further_item(self.run.groups.get(group));
        if steps == 0 {
            return true;
        }
        if !self.has_room_for_items() {
            self.run.throttled_maps.insert(group);
            return false;
        }
        self.run.open_steps += steps;
        self.usage[&self.run.namespace].open_steps += steps;
        true
    }

    /// Releases the steps of a frame that no longer counts as open.
    pub(super) fn release_frame(&mut self, group: u32) {
        let steps = self.run.steps_of_further_item(self.run.groups.get(group));
        if steps > 0 {
            self.run.open_steps -= steps;
            self.usage[&self.run.namespace].open_steps -= steps;
        }
    }

    /// Gives the room that ended items have left to the maps that wait for it, in turn. The turn goes
    /// from newer to older ones, so that new maps cannot keep it.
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
        self.run.groups.get_mut(group).is_opening = true;
        self.run.agenda.push(AgendaItem::OpenFrames { group });
    }

    /// An item may cross the limits, so one of any size gets its turn.
    fn has_room_for_items(&self) -> bool {
        let own = self.run.open_steps;
        let all = self.usage[&self.run.namespace].open_steps;
        own < u64::from(self.ruleset.run_open_steps)
            && (all < u64::from(self.ruleset.namespace_open_steps)
                || own < u64::from(self.ruleset.run_open_steps_min))
    }
}

impl RunRow {
    /// The open steps of one item beside those that the group has open. The first item of a map and
    /// the frames of other composites are part of the frame around them.
    pub fn steps_of_further_item(&self, group: &GroupRow) -> u64 {
        if group.open == 0 || !self.composite(group).is_map() {
            return 0;
        }
        self.graph.frame_costs(group.body).open_steps
    }
}
