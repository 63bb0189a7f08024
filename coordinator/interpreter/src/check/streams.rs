//! The invariants of the maps with `stream` in one run.
//!
//! A stream that has work to do must be on the run's agenda, or nothing would ever advance it. The
//! mapping between its frames and their positions in the list must agree in both directions.

use dagmar_state_types::holds;

use crate::state::run::{AgendaItem, RunRow};
use crate::state::stream::StreamPhase;

impl RunRow {
    pub(super) fn check_streams(&self) -> Result<(), String> {
        for (&node, inbox) in self.streams.iter() {
            holds!(
                !self.nodes.get(node).status.has_ended(),
                "stream {node} has ended with an inbox"
            );
            let is_on_agenda = self.agenda.contains(&AgendaItem::AdvanceStream { node });
            let can_wait = match inbox.phase {
                StreamPhase::Receiving | StreamPhase::Closed => !inbox.is_scheduled,
                StreamPhase::AwaitingList => self.deciding.contains(&node),
                _ => false,
            };
            holds!(is_on_agenda || can_wait, "stream {node} is stuck");
        }

        for (number, group) in self.groups.iter().enumerate() {
            let Some(stream) = &group.stream else {
                continue;
            };
            for (&frame, position) in stream.positions.iter() {
                let is_listed = stream.order.get(position) == Some(&Some(frame));
                let is_added = group.added_frame(frame).is_some() && !group.is_dropped(frame);
                holds!(
                    is_listed && is_added,
                    "group {number}: frame {frame} is not at {position}"
                );
            }
        }
        Ok(())
    }
}
