//! Merging the results of a composite's frames: a map builds lists; otherwise the later frame wins.

use std::sync::Arc;

use dagmar_common::ids::CompositeNo;
use dagmar_common::lease::OutputWay;
use dagmar_common::value::Value;
use dagmar_common::view::View;

use crate::rules::RunTurn;
use crate::rules::end::{rank_of, way_of};
use crate::state::group::{GroupRow, MergedName, Phase};
use crate::state::run::AgendaItem;

impl RunTurn<'_> {
    /// Merges results in the order of frames. After the last one the composite ends with the merged
    /// values.
    pub(super) fn merge(&mut self, group: u32, end: u32) {
        let graph = self.run.graph.clone();
        let row = self.run.groups.get(group);
        let makes_lists = self.run.makes_lists(row);
        let declared = if makes_lists { self.declared_lists(row.composite) } else { Vec::new() };
        let row = self.run.groups.get_mut(group);
        let mut merged = 0;
        while row.merge.next < row.count {
            merged += 1;
            if merged % self.ruleset.merged_per_unit == 0 {
                self.units += 1;
            }
            if self.units >= end {
                self.run.agenda.push(AgendaItem::Merge { group });
                return;
            }
            row.merge_next(makes_lists);
        }
        let (node, composite) = (row.node, row.composite);
        let mut names = std::mem::take(&mut row.merge.names);
        for name in declared {
            let merged = names.entry(name).or_insert_with(MergedName::no_values);
            // The value has the same type regardless of which items ran.
            merged.is_list = true;
        }
        let is_reduced = makes_lists && graph.graph.composite(composite).reducer().is_some();
        let (section, no) = self.run.locate(node);
        let rank = self.run.rank(section, no);
        let own = names.into_iter().fold(View::default(), |view, (name, merged)| {
            let (way, value) = merged.finish(makes_lists, is_reduced);
            view.with(&name, rank_of(rank, way), value)
        });
        let row = self.run.groups.get_mut(group);
        if is_reduced && !lists_in(&own).is_empty() {
            return self.reduce(group, own);
        }
        row.written = own.clone();
        let (status, why) = row.verdict();
        self.write(node, own);
        self.end_group(group, status, why);
    }

    /// The names that become lists even if no item of the map writes them.
    pub(super) fn declared_lists(&self, composite: CompositeNo) -> Vec<Arc<str>> {
        let lists = self.run.graph.lists.get(&composite);
        lists.into_iter().flatten().cloned().collect()
    }

    /// Opens one more frame, in which the reducer gets the lists. Its results replace them.
    fn reduce(&mut self, group: u32, lists: View) {
        let row = self.run.groups.get_mut(group);
        lists.each(&mut |name, rank, value| {
            let is_list = way_of(rank) == OutputWay::File;
            let merged = MergedName { values: String::new(), last: value.clone(), is_list };
            row.merge.names.insert(name.clone(), merged);
        });
        row.given = lists;
        row.reduces = true;
        row.phase = Phase::Running;
        row.is_opening = true;
        self.add_frame(group);
        self.run.agenda.push(AgendaItem::Open { group });
    }
}

/// The names under which merged values have lists with at least one item.
pub(crate) fn lists_in(merged: &View) -> Vec<Arc<str>> {
    let mut names = Vec::new();
    merged.each(&mut |name, rank, value| {
        if way_of(rank) == OutputWay::File && value.spelled().starts_with('[') {
            names.push(name.clone());
        }
    });
    names
}

impl GroupRow {
    fn merge_next(&mut self, makes_lists: bool) {
        let item = self.merge.next.max(self.first);
        let Some(past) = self.past_from(item) else {
            unreachable!("item {item} has ended and is not kept")
        };
        let (count, is_empty) = (past.count, past.result.is_empty());
        self.merge.next = item + count;
        if is_empty {
            return;
        }
        let index = *self.order.get(item);
        // The merged result can be dropped, because the item's trials hold its outputs.
        let result = std::mem::take(&mut self.past.get_mut(index).result);
        result.each(&mut |name, rank, value| {
            let merged = self.merge.names.entry(name.clone()).or_insert_with(|| MergedName {
                values: String::new(),
                last: value.clone(),
                is_list: false,
            });
            if makes_lists && !merged.values.is_empty() {
                merged.values.push_str(", ");
            }
            if makes_lists {
                merged.values.push_str(value.spelled());
            }
            merged.last = value.clone();
            merged.is_list |= way_of(rank) == OutputWay::File;
        });
    }
}

impl MergedName {
    /// A list that no item has written to.
    fn no_values() -> Self {
        MergedName { values: String::new(), last: Value::from_spelled("null"), is_list: true }
    }

    /// The merged value. Reducing an empty list gives null.
    fn finish(self, makes_lists: bool, is_reduced: bool) -> (OutputWay, Value) {
        match (self.is_list, makes_lists) {
            (true, true) if is_reduced && self.values.is_empty() => {
                (OutputWay::File, Value::from_spelled("null"))
            }
            (true, true) => (OutputWay::File, Value::from_spelled(format!("[{}]", self.values))),
            // An enclosing map still turns it into a list.
            (true, false) => (OutputWay::File, self.last),
            (false, _) => (OutputWay::Variable, self.last),
        }
    }
}
