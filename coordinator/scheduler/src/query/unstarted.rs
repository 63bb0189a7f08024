//! Lists the tasks that a live run may still start.
//!
//! Only the frames in progress have rows with a status. So this reads those rows first, and then
//! adds every task of the sections that may still be opened.

use dagmar_run_log::NodeStatus;
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::NodeKind;
use dagmar_types::ids::{NodeNo, SectionNo};

use super::RunView;

impl RunView<'_> {
    /// The tasks that wait in an open frame, or are part of a frame that may still be opened.
    pub fn unstarted_tasks(&self) -> SortedSet<(SectionNo, NodeNo)> {
        let run = self.run;
        let graph = self.graph();
        let mut tasks = SortedSet::new();
        let mut unopened: SortedSet<SectionNo> = SortedSet::new();

        for frame in run.frames.iter().filter(|frame| !frame.is_free()) {
            let section = graph.section(frame.section);
            for node in section.nodes() {
                let row = run.nodes.get(frame.row(node));
                if row.status.has_ended() {
                    continue;
                }

                match (section.kind(node), row.group()) {
                    (NodeKind::Task(_), _) if row.status != NodeStatus::Leased => {
                        tasks.insert((frame.section, node));
                    }
                    // A composite gets its group of frames when it starts.
                    (NodeKind::Composite(composite), None) => {
                        unopened.extend(graph.composite(composite).sections());
                    }
                    (NodeKind::Composite(composite), Some(group)) => {
                        let group = run.groups.get(group);
                        unopened.extend(run.future_sections(group));
                        if !group.is_reducing {
                            unopened.extend(graph.composite(composite).reducer());
                        }
                    }
                    _ => {}
                }
            }
        }

        // Nothing in an unopened section has started, at any depth.
        while let Some(number) = unopened.pop_first() {
            let section = graph.section(number);
            for node in section.nodes() {
                match section.kind(node) {
                    NodeKind::Task(_) => {
                        tasks.insert((number, node));
                    }
                    NodeKind::Composite(inner) => {
                        unopened.extend(graph.composite(inner).sections())
                    }
                    _ => {}
                }
            }
        }
        tasks
    }
}
