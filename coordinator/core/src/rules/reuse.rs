//! Steps that reuse the result of an earlier generation, and so end without a trial.

use dagmar_common::graph::NodeKind;
use dagmar_common::lease::OutputValue;
use dagmar_common::record::{NodeRecord, NodeStatus};
use dagmar_common::view::View;

use crate::rules::{RunTurn, items};
use crate::state::group::PastItems;
use crate::state::node::{EndReason, NONE, PastNode};

impl RunTurn<'_> {
    /// The imported record whose result a task, approval or stub reuses.
    pub(super) fn reusable_record(&self, row: u32) -> Option<NodeRecord> {
        let may_reuse: fn(NodeStatus) -> bool = match self.run.kind(row) {
            NodeKind::Task(_) => NodeStatus::has_ended,
            NodeKind::Approval(_) | NodeKind::Stub => |status| status == NodeStatus::Succeeded,
            _ => return None,
        };
        self.run.imported_at(row).filter(|record| may_reuse(record.status))
    }

    /// Reuses the next items of a map as one range, if they ended identically in an earlier
    /// generation. Returns false if the next item must be opened.
    pub(super) fn reuse_item_range(&mut self, group: u32) -> bool {
        let row = self.run.groups.get(group);
        let Some(imported) = &self.run.imported else { return false };
        let (next, left) = (row.next, row.count.saturating_sub(row.next));
        if left == 0 || row.is_cut() || row.reduces || !self.run.composite(row).is_map() {
            return false;
        }
        let Some(alike) = imported.alike(&self.run.composite_path(group), next) else {
            return false;
        };
        let count = (alike.first + alike.count - next).min(left);
        let (section, steps) = (row.body, self.run.graph.steps[row.body.0 as usize]);
        let (mut cursor, list) = (row.cursor, row.items.clone());
        for _ in 0..count {
            let Some((.., after)) = items::next(list.spelled(), cursor) else { return false };
            cursor = after;
        }
        let (block, ended) = (self.run.past.len() as u32, self.entry.index.0);
        let graph = self.run.graph.clone();
        let section = graph.graph.section(section);
        for no in section.nodes() {
            let (status, why) = if section.kind(no).is_terminal() {
                (NodeStatus::Skipped, EndReason::NotReached)
            } else {
                (NodeStatus::Succeeded, EndReason::Reused)
            };
            let (cause, trials, group) = (NONE, NONE, NONE);
            self.run.past.push(PastNode { status, why, cause, trials, group, ended });
        }
        let (is_special, result) = (false, View::default());
        let past = PastItems { first: next, count, block, is_special, ended, result };
        let row = self.run.groups.get_mut(group);
        let index = row.past.push(past);
        row.note(next, index);
        row.next += count;
        row.ended += count;
        row.cursor = cursor;
        self.recount(group, |counts| {
            counts.waiting -= steps * u64::from(count);
            counts.succeeded += steps * u64::from(count);
        });
        self.units += count / self.ruleset.edges_per_unit;
        true
    }

    /// Ends the node according to its record. Everything downstream is recomputed, so joins, views
    /// and map results need not be imported.
    pub(super) fn reuse(&mut self, row: u32, record: &NodeRecord) {
        let outputs = record.outputs.iter().map(|(name, value)| OutputValue {
            name: name.clone(),
            value: value.clone(),
            way: record.way_of(name),
        });
        let outputs: Vec<OutputValue> = outputs.collect();
        if record.status == NodeStatus::Succeeded {
            let own = self.own_view(row, &outputs);
            self.write(row, own);
        } else {
            self.publish_files(row, &outputs);
        }
        self.end_node(row, record.status, EndReason::Reused, NONE);
    }
}
