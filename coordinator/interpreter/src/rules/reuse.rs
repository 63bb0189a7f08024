//! Steps that reuse the result of an earlier generation, and so end without a trial.
//!
//! The retry of a run walks the graph from the start, with the records of the earlier generation
//! imported. A node whose record has a result ends as soon as it is reached.

use dagmar_run_log::{NodeRecord, NodeStatus};
use dagmar_types::graph::{EdgeKind, NodeKind, Section};
use dagmar_types::ids::SectionNo;
use dagmar_types::json_list;
use dagmar_types::output::OutputValue;
use dagmar_types::scope::ValueView;

use crate::rules::RunTurn;
use crate::state::composite::ItemRange;
use crate::state::footprint;
use crate::state::node::{EndReason, NONE, NodeSummary};

/// The next items of a map, which ended identically in an earlier generation.
struct ReusableItems {
    count: u32,
    /// The position in the list after the last of them.
    cursor: u32,
}

impl RunTurn<'_> {
    /// The imported record whose result a task, wait or stub reuses.
    pub(super) fn reusable_record(&self, row: u32) -> Option<NodeRecord> {
        let may_reuse: fn(NodeStatus) -> bool = match self.run.kind(row) {
            NodeKind::Task(_) => NodeStatus::has_ended,
            NodeKind::Wait(wait) if !self.run.graph.graph.wait(wait).is_approval() => {
                NodeStatus::has_ended
            }
            // This approval has ended in the same generation, and the run has come back to it.
            NodeKind::Wait(_) if self.run.wait_ends.contains_key(&*self.run.path(row)) => {
                NodeStatus::has_ended
            }
            // Any other approval that was not granted is requested again.
            NodeKind::Wait(_) | NodeKind::Stub => |status| status == NodeStatus::Succeeded,
            _ => return None,
        };
        self.run
            .imported_at(row)
            .filter(|record| may_reuse(record.status))
    }

    /// Reuses the next items of a map as one range, if they ended identically in an earlier
    /// generation. Returns false if the next item must be opened.
    pub(super) fn reuse_item_range(&mut self, group: u32) -> bool {
        let Some(ReusableItems { count, cursor }) = self.reusable_items(group) else {
            return false;
        };
        let body = self.run.groups.get(group).body;
        let block = self.push_reused_block(body);

        let group_row = self.run.groups.get_mut(group);
        let first = group_row.next;
        let range = ItemRange {
            first,
            count,
            block,
            is_distinct: false,
            ended_at: self.entry.index.0,
            result: ValueView::default(),
        };
        // The text of each item labels its record in the run log.
        let label_bytes = u64::from(cursor - group_row.cursor);
        group_row.reuse_range(range, cursor);

        let record = self.run.graph.frame_costs(body).record;
        self.charge(footprint::RANGE + record + label_bytes);

        let steps = self.run.graph.step_counts[body.0 as usize] * u64::from(count);
        self.update_counts(group, |counts| {
            counts.waiting -= steps;
            counts.succeeded += steps;
        });
        self.identify_items(group, first);
        self.units += count / self.ruleset.edges_per_unit;
        true
    }

    fn reusable_items(&self, group: u32) -> Option<ReusableItems> {
        let group_row = self.run.groups.get(group);
        let imported = self.run.imported.as_ref()?;
        let remaining = group_row.count.saturating_sub(group_row.next);
        if remaining == 0
            || group_row.is_truncated()
            || group_row.is_reducing
            || !self.run.composite(group_row).is_map()
        {
            return None;
        }

        let repeated =
            imported.range_containing(&self.run.composite_path(group), group_row.next)?;
        // All steps in an imported range have succeeded. An item can still have failed by reaching
        // `fail`, which only opening it reveals.
        if may_fail_without_failed_step(self.run.graph.graph.section(group_row.body)) {
            return None;
        }

        let count = (repeated.first_index + repeated.count - group_row.next).min(remaining);
        let list = group_row.items.raw_json();
        let mut cursor = group_row.cursor;
        for _ in 0..count {
            cursor = json_list::next(list, cursor)?.next_cursor;
        }
        Some(ReusableItems { count, cursor })
    }

    /// Adds the block of an ended frame in which every step was reused; returns its first row.
    fn push_reused_block(&mut self, body: SectionNo) -> u32 {
        let block = self.run.ended_nodes.len() as u32;
        let graph = self.run.graph.clone();
        let section = graph.graph.section(body);
        for node_no in section.nodes() {
            let (status, end_reason) = if section.kind(node_no).is_terminal() {
                (NodeStatus::Skipped, EndReason::NotReached)
            } else {
                (NodeStatus::Succeeded, EndReason::Reused)
            };
            self.run.ended_nodes.push(NodeSummary {
                status,
                end_reason,
                cause: NONE,
                last_trial: NONE,
                group: NONE,
                ended_at: self.entry.index.0,
            });
        }
        block
    }

    /// Ends the node according to its record. Everything downstream is recomputed, so joins, views
    /// and map results need not be imported.
    pub fn reuse(&mut self, row: u32, record: &NodeRecord) {
        let outputs: Vec<OutputValue> = record
            .outputs
            .iter()
            .map(|(name, value)| OutputValue {
                name: name.clone(),
                value: value.clone(),
                source: record.source_of(name),
            })
            .collect();
        self.charge(footprint::of_outputs(&outputs));
        let files = self.file_view(row, &record.artifacts, &record.metadata);
        if record.status == NodeStatus::Succeeded {
            let output_view = self.output_view(row, &outputs).join(&files);
            self.publish_outputs(row, output_view);
        } else {
            self.extend_view(row, &files);
        }
        self.end_node(row, record.status, EndReason::Reused);
    }
}

/// Whether `fail` can be reached by another way than an `on_failure` edge.
fn may_fail_without_failed_step(section: &Section) -> bool {
    let is_fail = |node| section.kind(node) == NodeKind::Fail;
    section.nodes().any(|node| {
        (is_fail(node) && section.is_head(node))
            || section
                .edges(node)
                .iter()
                .any(|(kind, to)| kind != EdgeKind::OnFailure && is_fail(to))
    })
}
