//! Finds the rows of a step by its path.

use dagmar_types::ids::SectionNo;

use super::FrameLocation;
use crate::state::composite::ItemRange;
use crate::state::node::NodeSummary;
use crate::state::run::RunRow;

pub enum StepLocation {
    /// The row of a node in an open frame.
    Row(u32),
    /// A node whose frame has ended.
    Ended(NodeSummary),
    /// A node of a frame that is not open yet.
    Unopened { group: u32 },
}

impl RunRow {
    /// Follows a dot path from the root frame. Names of steps alternate with keys of frames, as in
    /// `each.3.fit`, and each turn of the loop consumes one name and the key after it.
    pub fn find_step(&self, path: &str) -> Option<StepLocation> {
        let mut segments = path.split('.');
        let mut location = self.locate_frame(SectionNo(0), &[])?;
        let mut section = SectionNo(0);
        loop {
            let node_no = self.graph.graph.section(section).find(segments.next()?)?;
            let node = self.node_summary(location, node_no);
            let Some(key) = segments.next() else {
                return Some(match location {
                    FrameLocation::Open { first } => StepLocation::Row(first + node_no.0),
                    FrameLocation::Ended { .. } => StepLocation::Ended(node),
                });
            };

            let composite = self.graph.graph.composite_of(section, node_no)?;
            // A composite that has not started has no group, and so no frames.
            let group = node.group()?;

            let group_row = self.groups.get(group);
            // A frame runs only one of the sections that were generated for its composite.
            let mut frames = composite.frames_with_key(key).into_iter();
            let (item, body) = frames.find(|(item, body)| match group_row.added_frame(*item) {
                Some(added) => *body == added.body,
                None => !composite.is_dynamic() || *body == group_row.body,
            })?;
            let is_reducer = composite.reducer() == Some(body);
            if is_reducer && !group_row.is_reducing {
                return Some(StepLocation::Unopened { group });
            }

            // A reducer runs in an additional frame after the last item.
            let item = if is_reducer {
                group_row.count - 1
            } else {
                item
            };
            if item >= group_row.count {
                return None;
            }
            section = body;
            let has_item =
                |range: &&ItemRange| (range.first..range.first + range.count).contains(&item);
            location = if let Some(frame) = self.frame_of_item(group, item) {
                FrameLocation::of_frame(frame)
            } else if let Some(range) = group_row.ranges.iter().find(has_item) {
                FrameLocation::of_range(range)
            } else {
                return Some(StepLocation::Unopened { group });
            };
        }
    }
}
