//! Merging the results of a composite's frames: a map builds lists; otherwise the later frame wins.
//!
//! For example, if three map items return `score` as 1, 2 and 3, the steps after the map see `[1,
//! 2, 3]`, in item order whichever ended first. A map with a reducer merges twice: once to build
//! the reducer's lists, and again to take its results.
//!
//! Only values with [`OutputSource::File`], which steps write to `$DAGMAR_OUTPUT`, become lists.
//! The source of a value is part of its rank; see [`rank_of`].

use std::sync::Arc;

use dagmar_run_log::NodeStatus;
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::Graph;
use dagmar_types::ids::CompositeNo;
use dagmar_types::output::OutputSource;
use dagmar_types::scope::{ScopeEntry, ValueView};
use dagmar_types::value::Value;

use crate::rules::RunTurn;
use crate::rules::node_end::{output_source_of, rank_of};
use crate::state::composite::{GroupRow, MergedValue};
use crate::state::footprint;
use crate::state::node::EndReason;
use crate::state::run::AgendaItem;

impl RunTurn<'_> {
    /// Merges results in the order of frames. After the last one the composite ends with the merged
    /// values.
    pub fn merge(&mut self, group: u32, unit_limit: u32) {
        if self.run.is_abandoned {
            return self.end_group(group, NodeStatus::Cancelled, EndReason::RunStopped);
        }
        let makes_lists = self.run.makes_lists(self.run.groups.get(group));
        if !self.merge_frames(group, makes_lists, unit_limit) {
            self.run.agenda.push(AgendaItem::Merge { group });
            return;
        }

        let graph = self.run.graph.clone();
        let group_row = self.run.groups.get(group);
        let node = group_row.node;
        let composite = graph.graph.composite(group_row.composite);
        let mut values = self.take_merged_values(group, makes_lists);

        let failures_as = composite
            .allowance()
            .map(|allowance| Arc::from(allowance.failures_as.as_str()));
        // This name is reserved for the map's own list of failed items, which is added below.
        if let Some(name) = &failures_as {
            values.remove::<Arc<str>>(name);
        }

        let feeds_reducer = makes_lists && composite.reducer().is_some();
        let (section, node_no) = self.run.locate(node);
        let rank = self.run.rank(section, node_no);
        let mut outputs = ValueView::default();
        for (name, merged) in values {
            let (source, value) = merged.finish(makes_lists, feeds_reducer);
            outputs = outputs.with(&name, rank_of(rank, source), value);
        }
        // The files stay in the state of the merge, to which a reducer may add its own.
        let files = &self.run.groups.get(group).merge.files;
        files.for_each_entry(&mut |file, _| {
            outputs = outputs.with_entry(file.clone(), rank_of(rank, OutputSource::Variable));
        });

        if feeds_reducer {
            let inputs = reducer_inputs(&graph.graph, &outputs);
            // Without a list to reduce, the reducer does not run.
            if !list_names(&inputs).is_empty() {
                return self.reduce(group, &outputs, inputs);
            }
        }

        if let Some(name) = &failures_as {
            let list = self
                .run
                .groups
                .get(group)
                .failure_list(self.ruleset.failed_items_bytes);
            self.charge(footprint::of_value(name, &list));
            outputs = outputs.with(name, rank_of(rank, OutputSource::File), list);
        }

        self.run.groups.get_mut(group).outputs = outputs.clone();
        let (status, reason) = self.run.final_status(self.run.groups.get(group));
        self.publish_outputs(node, outputs);
        self.end_group(group, status, reason);
    }

    /// Merges the results of the remaining frames; false if the turn ends before the last one.
    fn merge_frames(&mut self, group: u32, makes_lists: bool, unit_limit: u32) -> bool {
        let count = self.run.groups.get(group).merge_end();
        let mut merged = 0;
        while self.run.groups.get(group).merge.next < count {
            merged += 1;
            if merged % self.ruleset.merged_per_unit == 0 {
                self.units += 1;
            }
            if self.units >= unit_limit || self.must_yield() {
                return false;
            }
            let bytes = self.run.groups.get_mut(group).merge_next(makes_lists);
            self.charge(bytes);
        }
        true
    }

    /// Takes what the frames have written, with a list for each name that a map declares.
    fn take_merged_values(
        &mut self,
        group: u32,
        makes_lists: bool,
    ) -> SortedMap<Arc<str>, MergedValue> {
        let declared = if makes_lists {
            self.declared_lists(self.run.groups.get(group).composite)
        } else {
            Vec::new()
        };

        let mut values = std::mem::take(&mut self.run.groups.get_mut(group).merge.names);
        self.charge(footprint::ENTRY * declared.len() as u64);
        for name in declared {
            let merged = values.entry(name).or_insert_with(MergedValue::empty_list);
            // The value has the same type regardless of which items ran.
            merged.is_list = true;
        }
        values
    }

    /// The names that become lists even if no item of the map writes them.
    pub(super) fn declared_lists(&self, composite: CompositeNo) -> Vec<Arc<str>> {
        let lists = self.run.graph.list_outputs.get(&composite);
        lists.into_iter().flatten().cloned().collect()
    }

    /// Opens one more frame, in which the reducer gets the lists. Its results replace them.
    fn reduce(&mut self, group: u32, lists: &ValueView, inputs: ValueView) {
        let group_row = self.run.groups.get_mut(group);
        // The second merge starts from these values, so those that the reducer does not write stay.
        lists.for_each_value(&mut |name, rank, value| {
            let is_list = output_source_of(rank) == OutputSource::File;
            let merged = MergedValue {
                values: String::new(),
                last: value.clone(),
                is_list,
            };
            group_row.merge.names.insert(name.clone(), merged);
        });
        group_row.start_reducing(inputs);
        self.add_frame(group);
        self.run.agenda.push(AgendaItem::OpenFrames { group });
    }
}

/// The merged values without the failed items of nested maps, which are not results to reduce.
fn reducer_inputs(graph: &Graph, merged: &ValueView) -> ValueView {
    let allowances = graph
        .composites
        .iter()
        .filter_map(|composite| composite.allowance());
    let excluded: Vec<&str> = allowances
        .map(|allowance| allowance.failures_as.as_str())
        .collect();
    if excluded.is_empty() {
        return merged.clone();
    }

    let mut inputs = ValueView::default();
    merged.for_each_entry(&mut |entry, rank| {
        if !matches!(entry, ScopeEntry::Value(name, _) if excluded.contains(&&**name)) {
            inputs = inputs.with_entry(entry.clone(), rank);
        }
    });
    inputs
}

/// The names of the lists among the inputs of a reducer. None of them is empty, because
/// [`MergedValue::finish`] has turned the empty ones into null.
pub fn list_names(merged: &ValueView) -> Vec<Arc<str>> {
    let mut names = Vec::new();
    merged.for_each_value(&mut |name, rank, value| {
        if output_source_of(rank) == OutputSource::File && value.raw_json().starts_with('[') {
            names.push(name.clone());
        }
    });
    names
}

impl GroupRow {
    /// The value of `failures_as`.
    fn failure_list(&self, bytes_max: u32) -> Value {
        let mut entries = String::new();
        let by_position: SortedMap<u32, u32> = self
            .failing_items
            .iter()
            .filter_map(|frame| Some((self.position_of(*frame)?, *frame)))
            .collect();
        for (index, frame) in by_position {
            if entries.len() >= bytes_max as usize {
                break;
            }
            let item = self.displayed_item(frame);
            let json = item.as_ref().map_or("null", Value::raw_json);
            let separator = if entries.is_empty() { "" } else { ", " };
            entries += &format!("{separator}{{\"index\": {index}, \"item\": {json}}}");
        }
        Value::from_raw_json(format!("[{entries}]"))
    }

    /// One past the last position to merge.
    fn merge_end(&self) -> u32 {
        match &self.stream {
            Some(stream) if !self.is_reducing => stream.order.len() as u32,
            _ => self.count,
        }
    }

    /// The items of a stream are merged in the order of its final list, and not of their numbers.
    fn frame_to_merge(&self, position: u32) -> u32 {
        match &self.stream {
            Some(stream) if !self.is_reducing => match stream.order.get(&position) {
                Some(Some(frame)) => *frame,
                _ => unreachable!("the final list has a gap at {position}"),
            },
            _ => position,
        }
    }

    /// Merges the result of the next range of frames, and returns the number of bytes copied. A
    /// range with a result has exactly one frame.
    fn merge_next(&mut self, makes_lists: bool) -> u64 {
        // The frames of a conditional start at the chosen branch, not at 0.
        let position = self.merge.next.max(self.first);
        let item = self.frame_to_merge(position);
        let Some(range) = self.range_starting_at(item) else {
            unreachable!("item {item} has ended without a record")
        };
        let count = range.count;
        let is_empty = range.result.is_empty();
        self.merge.next = position + count;
        if is_empty {
            return 0;
        }

        let index = *self.range_by_item.get(item);
        // The merged result can be dropped, because the item's trials hold its outputs.
        let result = std::mem::take(&mut self.ranges.get_mut(index).result);
        let mut copied = 0;
        result.for_each_file(&mut |file, rank| {
            let file = file.nested(&[position, rank]);
            copied += footprint::of_file(&file);
            self.merge.files = self.merge.files.with_entry(file.into(), position);
        });
        result.for_each_value(&mut |name, rank, value| {
            if makes_lists {
                // The item is copied into `values` now, and again when that text becomes a `Value`.
                copied += 2 * (value.raw_json().len() + ", ".len()) as u64;
            }

            let merged = self
                .merge
                .names
                .entry(name.clone())
                .or_insert_with(|| MergedValue {
                    values: String::new(),
                    last: value.clone(),
                    is_list: false,
                });
            if makes_lists {
                if !merged.values.is_empty() {
                    merged.values.push_str(", ");
                }
                merged.values.push_str(value.raw_json());
            }
            merged.last = value.clone();
            merged.is_list |= output_source_of(rank) == OutputSource::File;
        });
        copied
    }
}

impl MergedValue {
    /// A list that no item has written to.
    fn empty_list() -> Self {
        MergedValue {
            values: String::new(),
            last: Value::from_raw_json("null"),
            is_list: true,
        }
    }

    /// The merged value. Reducing an empty list gives null.
    fn finish(mut self, makes_lists: bool, feeds_reducer: bool) -> (OutputSource, Value) {
        if !self.is_list {
            return (OutputSource::Variable, self.last);
        }
        let value = if !makes_lists {
            // The value keeps its source, so an enclosing map still turns it into a list.
            self.last
        } else if feeds_reducer && self.values.is_empty() {
            Value::from_raw_json("null")
        } else {
            self.values.insert(0, '[');
            self.values.push(']');
            Value::from_raw_json(self.values)
        };
        (OutputSource::File, value)
    }
}
