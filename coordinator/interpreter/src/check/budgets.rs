//! The invariants of budgets: the counts agree with the rows, and every throttled map will resume.
//!
//! `rules::budget` describes the two budgets of a run.

use dagmar_state_types::holds;

use crate::state::composite::Phase;
use crate::state::footprint;
use crate::state::run::RunRow;

impl RunRow {
    pub fn check_budgets(&self) -> Result<(), String> {
        let mut open_steps = 0;
        for group in self.groups.iter() {
            // The first open item of a map is counted with the frame around it.
            open_steps +=
                u64::from(group.open.saturating_sub(1)) * self.steps_of_further_item(group);
        }
        for (group, item) in self.open_frames.keys() {
            let group = self.groups.get(*group);
            if group.calls.is_some() {
                open_steps += self.steps_of_further_frame(group, *item);
            }
        }

        holds!(
            self.open_steps == open_steps,
            "it has {open_steps} open steps, not as counted"
        );

        for number in &self.throttled_maps {
            let group = self.groups.get(*number);
            // A map is resumed when the agenda runs empty, as it does after an item has ended.
            let will_resume = group.open > 0 || !self.agenda.is_empty();
            holds!(
                group.phase != Phase::Ended && will_resume,
                "group {number} stays throttled"
            );
        }

        let retained = self.retained_footprint();
        holds!(
            self.footprint >= retained,
            "it retains {retained}, not {} bytes",
            self.footprint
        );
        Ok(())
    }

    /// The part of the footprint that the rows show. The rest depends on the history of the run.
    fn retained_footprint(&self) -> u64 {
        let mut bytes = footprint::RUN;
        for frame in self.frames.iter() {
            bytes += self.graph.frame_costs(frame.section).rows;
        }
        for group in self.groups.iter() {
            bytes += footprint::GROUP;
            for range in group.ranges.iter() {
                let record = self.graph.frame_costs(self.body(group, range.first)).record;
                bytes += footprint::RANGE + record;
            }
        }

        for (path, reason) in &self.decision_errors {
            bytes += footprint::ENTRY + (path.len() + reason.len()) as u64;
        }
        bytes += self.trials.iter().map(footprint::of_trial).sum::<u64>();
        for list in self.lists.values() {
            bytes += footprint::of_value("", list);
        }
        if let Some(imported) = &self.imported {
            bytes += imported.footprint();
        }
        bytes
    }
}
