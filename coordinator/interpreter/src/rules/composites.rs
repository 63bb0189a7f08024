//! Running composites: maps, loops, parallel and conditional branches, and nested sections.
//!
//! A frame is one map item, loop iteration or branch. The `GroupRow` that tracks a composite's
//! frames goes through `start_group`, then `open_next_frame` and `end_nested_frame` for each frame,
//! and finally `on_frames_ended`.
//!
//! An ended frame gives up its node rows, and keeps a contiguous block of `NodeSummary` rows.
//! Consecutive frames that ended identically are stored as one `ItemRange`, with one block.

use std::sync::Arc;

use dagmar_run_log::{NodeCounts, NodeStatus};
use dagmar_types::graph::{BindError, Branch, Composite, CompositeMode, NodeKind, StepArgument};
use dagmar_types::ids::{CompositeNo, Digest, SectionNo};
use dagmar_types::json_list;
use dagmar_types::map_items::ItemsRequest;
use dagmar_types::output::OutputSource;
use dagmar_types::python_objects::with_views;
use dagmar_types::scope::ValueView;
use dagmar_types::value::Value;

use crate::rules::RunTurn;
use crate::rules::node_end::{output_source_of, rank_of};
use crate::state::composite::{GroupRow, ItemRange, MergeState, Phase};
use crate::state::frame::FrameFlags;
use crate::state::node::{EndReason, NodeSummary};
use crate::state::run::{AgendaItem, RunRow};
use crate::state::{footprint, scope};

/// Items up to this length are copied instead of shared: a copy is smaller than a reference.
const SHORT_ITEM_BYTES_MAX: usize = 32;

/// The frame that a composite opens next.
struct NextFrame {
    item: u32,
    /// The part of the group's `items` that belongs to the frame: one item of a map's list, nothing
    /// for a reducer, and the whole text for other composites.
    start: u32,
    end: u32,
    /// The cursor of the composite once the frame is open.
    cursor: u32,
}

impl RunTurn<'_> {
    pub(super) fn start_group(&mut self, row: u32, composite: CompositeNo) {
        let graph = self.run.graph.clone();
        let definition = graph.graph.composite(composite);
        if definition.is_stream() {
            return self.start_stream(row, composite);
        }
        // A function that could have made calls has made none, and has returned no steps either.
        if definition.has_calls()
            && self
                .run
                .section_source(row)
                .is_some_and(|source| source.raw_json() == "null")
        {
            return self.end_node(row, NodeStatus::Succeeded, EndReason::Normal);
        }

        let frames = match initial_frames(self.run, row, definition) {
            Ok(Some(frames)) => frames,
            Ok(None) => return self.request_content(row),
            Err(reason) => return self.end_node(row, NodeStatus::Failed, reason),
        };
        let failure = frames.failure;
        let group = self.add_group(row, composite, definition.body(frames.first), frames);
        match failure {
            Some(reason) => self.end_group(group, NodeStatus::Failed, reason),
            None => self.run.agenda.push(AgendaItem::OpenFrames { group }),
        }
    }

    /// Gives the composite at `row` its group, and marks it as running.
    pub(super) fn add_group(
        &mut self,
        row: u32,
        composite: CompositeNo,
        body: SectionNo,
        frames: InitialFrames,
    ) -> u32 {
        self.charge(frames.footprint(self.run.graph.graph.composite(composite)));
        self.units += (frames.end - frames.first) / self.ruleset.edges_per_unit;

        let node = self.run.nodes.get(row);
        let frame = self.run.frames.get(node.frame);
        let parent = frame.group;
        let indices = frame.indices.clone();
        let is_halted = frame.is_halted() && !self.is_exempt_from_stop(row);
        let view = node.view.clone();
        let mut group_row = GroupRow {
            node: row,
            composite,
            body,
            items: frames.items,
            item_cursors: Default::default(),
            cursor: frames.cursor,
            inputs: frames.inputs,
            first: frames.first,
            count: frames.end,
            next: frames.first,
            retried: Vec::new(),
            open: 0,
            leased: 0,
            ended: 0,
            failed: 0,
            cancelled: 0,
            failing_items: Default::default(),
            phase: Phase::Running,
            is_opening: true,
            is_halted,
            is_reducing: false,
            has_results: false,
            counts: NodeCounts::default(),
            indices,
            view,
            scope: Default::default(),
            ranges: Default::default(),
            range_by_item: Default::default(),
            merge: MergeState::default(),
            outputs: ValueView::default(),
            added: None,
            calls: None,
            stream: None,
            item_identities: None,
        };

        // Steps count as waiting before their frames open, so that progress shows the real total.
        let steps = self.run.unopened_steps(&group_row);
        group_row.counts.waiting = steps;
        let group = self.run.groups.push(group_row);
        self.update_counts(parent, |counts| counts.waiting += steps);
        let old_status = self.run.nodes.get_mut(row).start_composite(group);
        self.report_status(row, old_status, NodeStatus::Leased);
        group
    }

    /// Opens the next frame, if there is one and the limits allow it.
    pub(super) fn open_next_frame(&mut self, group: u32) {
        // The sweep may not have reached this composite yet.
        if self.run.is_abandoned {
            self.cancel_unopened(group);
        }
        if self.reuse_item_range(group) {
            return self.run.agenda.push(AgendaItem::OpenFrames { group });
        }

        if let Some(next) = self.next_frame(group)
            && self.reserve_frame(group, next.item)
        {
            return self.open_nested_frame(group, &next);
        }

        let group_row = self.run.groups.get_mut(group);
        group_row.stop_opening();
        if group_row.all_ended() && group_row.phase == Phase::Running {
            self.run.agenda.push(AgendaItem::GroupEnded { group });
        }
    }

    fn open_nested_frame(&mut self, group: u32, next: &NextFrame) {
        let item = next.item;
        self.dequeue_frame(group, item);
        self.report_backlog(group);
        if self.run.groups.get(group).calls.is_some() {
            self.inherit_artifacts(group, item);
        }
        let group_row = self.run.groups.get_mut(group);
        group_row.on_frame_opened(item, next.cursor);
        let is_cancelled = group_row.is_frame_cancelled(item);
        let is_cleanup = group_row.is_cleaning_up() && !is_cancelled;
        let is_halted = is_cancelled || (group_row.is_halted && !is_cleanup);
        let node = group_row.node;
        let indices: Arc<[u32]> = group_row
            .indices
            .iter()
            .copied()
            .chain(std::iter::once(item))
            .collect();
        let body = self.run.body(self.run.groups.get(group), item);

        // The agenda is a stack, so the new frame starts before the next one opens. If it ends at
        // once, the next one reuses its rows.
        self.run.agenda.push(AgendaItem::OpenFrames { group });
        let frame = self.open_frame(body, group, item, next.start..next.end, indices);
        self.bind_item(frame);
        self.identify_items(group, item);
        if is_halted {
            self.run.frames.get_mut(frame).flags.set(FrameFlags::HALTED);
        }

        let is_in_cleanup = is_cleanup || self.is_in_cleanup(node);
        let is_in_finalizer = is_in_cleanup || self.is_in_finalizer(node);
        let flags = &mut self.run.frames.get_mut(frame).flags;
        if is_in_cleanup {
            flags.set(FrameFlags::IN_CLEANUP);
        }
        if is_in_finalizer {
            flags.set(FrameFlags::IN_FINALIZER);
        }
    }

    /// Retried frames come first. None if no frame is left, or too many are open.
    fn next_frame(&self, group: u32) -> Option<NextFrame> {
        let max_open_frames = self.max_open_frames(group);
        let row = self.run.groups.get(group);
        if row.open >= max_open_frames || self.run.is_stream_suspended(row) {
            return None;
        }
        // After a fresh start, no call runs beside the one that it repeats. Nor does a cleanup
        // release what an earlier call still uses.
        if let Some(calls) = &row.calls
            && !calls.stopping.is_empty()
        {
            return None;
        }

        let is_map = self.run.composite(row).is_map();
        let list = row.items.raw_json();
        if let Some(item) = row.retried.first().copied().or(row.first_queued()) {
            // An added frame has its item to itself, instead of a part of a list.
            let (start, end) = if is_map && row.added.is_none() {
                row.item_span(item)?
            } else {
                (0, list.len() as u32)
            };
            return Some(NextFrame {
                item,
                start,
                end,
                cursor: row.cursor,
            });
        }

        if row.next >= row.count || row.is_truncated() {
            return None;
        }
        let mut next = NextFrame {
            item: row.next,
            start: 0,
            end: 0,
            cursor: 0,
        };
        if row.is_reducing {
            return Some(next);
        }
        if is_map {
            let span = json_list::next(list, row.cursor)?;
            next.start = span.start;
            next.end = span.end;
            next.cursor = span.next_cursor;
        } else {
            next.end = list.len() as u32;
        }
        Some(next)
    }

    /// Makes the shared copy of a new frame's item, if it is long. Any item is charged to the run,
    /// because it outlives the frame: as the label of its record, and in the inputs of attempts.
    fn bind_item(&mut self, frame: u32) {
        let frame_row = self.run.frames.get(frame);
        let group = self.run.groups.get(frame_row.group);
        let item = group.item_text(frame_row);
        let mut bytes = item.len();
        if item.len() > SHORT_ITEM_BYTES_MAX
            && let Some(items) = self.run.composite(group).items()
        {
            let values: Vec<Value> = items
                .bindings(item)
                .map(|(_, text)| Value::from_raw_json(text))
                .collect();
            bytes = bytes.max(values.iter().map(|value| value.raw_json().len()).sum());
            self.run.frames.get_mut(frame).item_values = values;
        }
        self.charge(bytes as u64);
    }

    /// See [`RunRow::identify_items`].
    pub(super) fn identify_items(&mut self, group: u32, first: u32) {
        let count = self.run.identify_items(group, first);
        if count > 0 {
            self.charge(footprint::ITEM_IDENTITY * count as u64);
        }
    }

    /// The number of frames of the composite that may be open at once.
    fn max_open_frames(&self, group: u32) -> u32 {
        let composite = self.run.composite(self.run.groups.get(group));
        composite.max_parallel().unwrap_or_else(|| {
            // `capacity` is in milli-CPUs.
            let two_per_cpu = u32::try_from(self.capacity / 500).unwrap_or(u32::MAX);
            // With `concurrency`, a CPU serves that many items at once.
            let wanted = two_per_cpu.saturating_mul(self.run.graph.highest_concurrency);
            wanted.max(self.ruleset.map_frames_open)
        })
    }

    /// Ends a frame of a composite: keeps its record and frees its rows.
    pub(super) fn end_nested_frame(&mut self, frame: u32) {
        // Both calls read the frame's values, which are dropped below.
        let has_next_iteration = self.has_next_iteration(frame);
        self.record_frame(frame);
        let frame_row = self.run.frames.get(frame);
        let group = frame_row.group;
        let flags = frame_row.flags;
        let item = frame_row.item;
        self.free_frame(frame);

        // A frame that stopped itself after a failure has failed; it was not cancelled.
        let is_failed = flags.has(FrameFlags::FAILED);
        let stopped_itself = is_failed && flags.has(FrameFlags::HALTED) && self.run.stop.is_none();
        let is_cancelled = flags.has(FrameFlags::CANCELLED) && !stopped_itself;
        let group_row = self.run.groups.get_mut(group);
        group_row.on_frame_ended(item, is_failed, is_cancelled);
        if group_row.is_dropped(item) {
            self.uncount_ended_frame(group, item);
        }
        self.feed_result(group, item);
        self.release_frame(group, item);
        if has_next_iteration {
            self.add_frame(group);
        }

        if self.run.groups.get(group).calls.is_some() {
            self.on_call_ended(group, item, flags);
        }
        self.advance_group(group);
    }

    /// Drops the values of an ended frame, and offers its rows to the next frame of its section.
    fn free_frame(&mut self, frame: u32) {
        let frame_row = self.run.frames.get_mut(frame);
        self.run
            .open_frames
            .remove(&(frame_row.group, frame_row.item));
        let section = frame_row.section;
        frame_row.free();
        let first = frame_row.first_row;
        let length = self.run.graph.graph.section(section).len();
        if frame_row.flags.has(FrameFlags::DISTINCT) {
            for node in first..first + length {
                self.run.nodes.get_mut(node).view = ValueView::default();
            }
        }

        self.run
            .free_frames
            .entry(section.0)
            .or_default()
            .push(frame);
    }

    /// Adds an unopened frame to the composite: the next iteration of a loop, or a map's reducer.
    pub(super) fn add_frame(&mut self, group: u32) {
        self.run.groups.get_mut(group).count += 1;
        let group_row = self.run.groups.get(group);
        let steps =
            self.run.graph.step_counts[self.run.body(group_row, group_row.count - 1).0 as usize];
        self.update_counts(group, |counts| counts.waiting += steps);
    }

    /// Records how the nodes of `frame` ended, in as little memory as possible: the frame extends
    /// the last range of its group, or else shares that range's block of node summaries, or else
    /// gets a block of its own.
    fn record_frame(&mut self, frame: u32) {
        let result = self.frame_result(frame);
        let result_bytes = footprint::of_new_view(&result);
        let is_distinct = !result.is_empty() || !self.may_share_record(frame);
        let shared_block = if is_distinct {
            None
        } else {
            self.equivalent_last_block(frame)
        };
        let block = shared_block.unwrap_or_else(|| self.push_block(frame));

        let frame_row = self.run.frames.get(frame);
        let item = frame_row.item;
        let ended_at = self.entry.index.0;
        let costs = *self.run.graph.frame_costs(frame_row.section);
        let has_succeeded =
            !frame_row.flags.has(FrameFlags::FAILED) && !frame_row.flags.has(FrameFlags::CANCELLED);
        // The plan of a retry has an entry for each step of a frame that did not succeed.
        let plan_bytes = if has_succeeded {
            0
        } else {
            footprint::ENTRY * u64::from(self.run.section(frame).len())
        };

        let group = self.run.groups.get_mut(frame_row.group);
        group.has_results |= !result.is_empty();
        if shared_block.is_some()
            && let Some(last) = group.ranges.last_mut()
            && last.ended_at == ended_at
            && last.first + last.count == item
        {
            last.count += 1;
            // Readers of the run log get frames with composites or failures one by one, even if
            // they are stored as a range.
            if costs.has_composites || !has_succeeded {
                self.charge(costs.record + plan_bytes);
            }
            return;
        }

        group.add_range(ItemRange {
            first: item,
            count: 1,
            block,
            is_distinct,
            ended_at,
            result,
        });
        // Even if the block is shared, the run log has it once for each range.
        self.charge(footprint::RANGE + costs.record + plan_bytes + result_bytes);
    }

    /// Only the items of a map share records, and not in a retried run, where each of their steps
    /// may have an imported record of its own.
    fn may_share_record(&self, frame: u32) -> bool {
        let frame_row = self.run.frames.get(frame);
        let group = self.run.groups.get(frame_row.group);
        let is_item = self.run.composite(group).is_map() && !group.is_reducer(frame_row.item);
        is_item
            && group.added.is_none()
            && !frame_row.flags.has(FrameFlags::DISTINCT)
            && self.run.imported.is_none()
    }

    /// The block of the last range in the frame's group, if its nodes ended like those of `frame`.
    fn equivalent_last_block(&self, frame: u32) -> Option<u32> {
        let frame_row = self.run.frames.get(frame);
        let last = self.run.groups.get(frame_row.group).ranges.last()?;
        let is_equivalent = !last.is_distinct
            && self.run.section(frame).nodes().all(|node_no| {
                let summary = NodeSummary::from_row(self.run.nodes.get(frame_row.row(node_no)));
                summary.is_equivalent(self.run.ended_nodes.get(last.block + node_no.0))
            });
        is_equivalent.then_some(last.block)
    }

    /// Appends a summary of each node of `frame` to `ended_nodes`, and returns the first new row.
    fn push_block(&mut self, frame: u32) -> u32 {
        let block = self.run.ended_nodes.len() as u32;
        for node_no in self.run.section(frame).nodes() {
            let node = self.run.nodes.get(self.run.frames.get(frame).row(node_no));
            self.run.ended_nodes.push(NodeSummary::from_row(node));
        }
        block
    }

    /// Cancels the frames of a composite that are not open yet.
    pub(super) fn cancel_unopened(&mut self, group: u32) {
        self.truncate_group(group);
        let group_row = self.run.groups.get(group);
        if group_row.all_ended() && group_row.phase == Phase::Running && !group_row.is_opening {
            self.run.agenda.push(AgendaItem::GroupEnded { group });
        }
    }

    /// Drops all frames that are not open yet. Their steps are skipped after `fail_fast`, and
    /// otherwise cancelled.
    pub(super) fn truncate_group(&mut self, group: u32) {
        self.cancel_queued_frames(group);
        let steps = self.run.unopened_steps(self.run.groups.get(group));
        let group_row = self.run.groups.get_mut(group);
        if !group_row.truncate() {
            return;
        }

        let is_halted = group_row.is_halted;
        self.update_counts(group, |counts| {
            counts.waiting -= steps;
            if is_halted {
                counts.skipped += steps;
            } else {
                counts.cancelled += steps;
            }
        });
    }

    /// Ends the composite once all of its frames have ended.
    pub(super) fn on_frames_ended(&mut self, group: u32) {
        let row = self.run.groups.get(group);
        // This can be scheduled twice, and a reducer may have been added in between.
        if row.phase != Phase::Running || !row.all_ended() {
            return;
        }
        if row.calls.is_some() {
            return self.end_calls(group);
        }
        if let Some(end) = self.forced_end_of_stream(group) {
            return self.end_group(group, end.status, end.reason);
        }

        let row = self.run.groups.get(group);
        let (status, reason) = self.run.final_status(row);
        let is_loop = self.run.composite(row).is_loop();
        let makes_lists = self.run.makes_lists(row);
        // Even without results, a map publishes its list of failed items and its declared lists.
        let has_values = row.has_results
            || self.run.composite(row).allowance().is_some()
            || (makes_lists && !self.declared_lists(row.composite).is_empty());

        // A failed loop keeps the values of its earlier iterations.
        let publishes_values = match status {
            NodeStatus::Succeeded => true,
            NodeStatus::Failed => is_loop,
            _ => false,
        };

        if publishes_values && has_values {
            self.run.groups.get_mut(group).start_merging(is_loop);
            self.run.agenda.push(AgendaItem::Merge { group });
            return;
        }
        self.end_group(group, status, reason);
    }

    pub(super) fn end_group(&mut self, group: u32, status: NodeStatus, reason: EndReason) {
        let group_row = self.run.groups.get_mut(group);
        group_row.end();
        let node = group_row.node;
        self.run.throttled_maps.remove(&group);
        // A composite that has started early can still end because of the step before it.
        let cause = match reason {
            EndReason::UpstreamFailed | EndReason::UpstreamSkipped => {
                self.run.nodes.get(node).skip_cause()
            }
            _ => None,
        };
        self.end_node_with_cause(node, status, reason, cause);
    }
}

impl RunRow {
    /// How a composite ends, once all of its frames have ended.
    pub(super) fn final_status(&self, group: &GroupRow) -> (NodeStatus, EndReason) {
        let failing = group.failing_items.len();
        let is_allowed = self
            .composite(group)
            .allowance()
            .is_some_and(|allowance| allowance.allows(failing));
        let tolerated = if is_allowed { failing as u32 } else { 0 };
        let has_failed = group.failed > tolerated;

        // If `fail_fast` has cancelled the other frames, the failure is still the cause to report.
        if has_failed && (group.cancelled == 0 || group.is_halted) {
            (NodeStatus::Failed, EndReason::ItemsFailed)
        } else if group.cancelled > 0 && group.is_halted {
            (NodeStatus::Cancelled, EndReason::FailFast)
        } else if group.cancelled > 0 {
            (NodeStatus::Cancelled, EndReason::RunStopped)
        } else if tolerated > 0 {
            (NodeStatus::Succeeded, EndReason::FailuresAllowed)
        } else {
            (NodeStatus::Succeeded, EndReason::Normal)
        }
    }
}

/// The initial frames of a composite.
pub(super) struct InitialFrames {
    first: u32,
    /// One past the last frame.
    end: u32,
    /// The list of a map, or the value on which a conditional branches.
    items: Value,
    cursor: u32,
    /// The arguments of a nested section.
    inputs: ValueView,
    /// Why the composite fails without opening a frame.
    failure: Option<EndReason>,
}

impl InitialFrames {
    /// The footprint of their group. A map shares its list with the value that it comes from.
    fn footprint(&self, composite: &Composite) -> u64 {
        let branch_value = if composite.is_map() {
            0
        } else {
            self.items.raw_json().len()
        };
        let indexes = footprint::ITEM * u64::from(self.end - self.first);
        footprint::GROUP + indexes + footprint::of_new_view(&self.inputs) + branch_value as u64
    }

    pub fn range(first: u32, end: u32) -> Self {
        let items = Value::from_raw_json("");
        let inputs = ValueView::default();
        InitialFrames {
            first,
            end,
            items,
            cursor: 0,
            inputs,
            failure: None,
        }
    }
}

/// Chooses the frames of the composite at `row`, or returns why it fails. None if the leader must
/// first compile its section or compute its items.
fn initial_frames(
    run: &RunRow,
    row: u32,
    composite: &Composite,
) -> Result<Option<InitialFrames>, EndReason> {
    let frames = match &composite.mode {
        CompositeMode::Map { .. } => {
            let request = run.items_request(row).ok_or(EndReason::NoParameter)?;
            let items = request
                .inline_list()
                .or_else(|| run.lists.get(&request.digest()));
            let Some(items) = items.cloned() else {
                return Ok(None);
            };

            let end = json_list::count(items.raw_json()).ok_or(EndReason::NotAList)?;
            let cursor = json_list::first_cursor(items.raw_json()).ok_or(EndReason::NotAList)?;
            InitialFrames {
                items,
                cursor,
                ..InitialFrames::range(0, end)
            }
        }
        CompositeMode::Parallel { branches, .. } => InitialFrames::range(0, branches.len() as u32),
        CompositeMode::Nested {
            arguments: with, ..
        } => InitialFrames {
            inputs: resolve_arguments(run, row, with)?,
            ..InitialFrames::range(0, 1)
        },
        CompositeMode::Dynamic {
            arguments: with, ..
        } => {
            let source = run.section_source(row).ok_or(EndReason::NoParameter)?;
            let inputs = resolve_arguments(run, row, with)?;
            match composite.dynamic_frame(Digest::of(source.raw_json().as_bytes())) {
                Some(frame) => InitialFrames {
                    inputs,
                    ..InitialFrames::range(frame, frame + 1)
                },
                None => return Ok(None),
            }
        }
        CompositeMode::Conditional {
            parameter,
            branches,
            has_default,
        } => {
            let items =
                with_views(&scope::find(run, row, parameter).ok_or(EndReason::NoParameter)?);
            let frames = match choose_branch(&items, branches, *has_default) {
                Some(branch) => InitialFrames::range(branch, branch + 1),
                None => InitialFrames {
                    failure: Some(EndReason::NoBranch),
                    ..InitialFrames::range(0, 0)
                },
            };
            InitialFrames { items, ..frames }
        }
        CompositeMode::Loop { .. } => InitialFrames::range(0, 1),
    };
    Ok(Some(frames))
}

/// Resolves the arguments (`with`) of a section.
fn resolve_arguments(
    run: &RunRow,
    row: u32,
    with: &[StepArgument],
) -> Result<ValueView, EndReason> {
    let inputs = StepArgument::resolve_all(with, &|name| scope::find(run, row, name));
    inputs.map_err(|error| match error {
        BindError::TooLarge => EndReason::ArgumentsTooLarge,
        _ => EndReason::NoParameter,
    })
}

/// The branch whose name is the value in JSON or Python notation; otherwise the default.
fn choose_branch(value: &Value, branches: &[Branch], has_default: bool) -> Option<u32> {
    // The default branch comes after the named ones.
    let named_count = branches.len() - usize::from(has_default);
    let json = value.raw_json();
    let bare = value.unquoted();
    let python = match json {
        "true" => "True",
        "false" => "False",
        "null" => "None",
        _ => json,
    };

    let spellings = [json, &bare, python];
    let named = branches[..named_count]
        .iter()
        .position(|branch| spellings.contains(&branch.name.as_str()));
    match named {
        Some(index) => Some(index as u32),
        None if has_default => Some(named_count as u32),
        None => None,
    }
}

impl RunTurn<'_> {
    /// Whether another frame follows the one that is ending: the next iteration of a loop.
    pub(super) fn has_next_iteration(&self, frame: u32) -> bool {
        let row = self.run.frames.get(frame);
        let group = self.run.groups.get(row.group);
        let CompositeMode::Loop {
            max_iterations,
            break_on,
            ..
        } = &self.run.mode(group)
        else {
            return false;
        };

        let is_true = |name: &String| {
            scope::find_at_end(self.run, frame, name)
                .is_some_and(|value| with_views(&value).raw_json() == "true")
        };
        let is_stopped = row.flags.has(FrameFlags::CANCELLED) || row.is_halted();
        !row.flags.has(FrameFlags::FAILED)
            && (!is_stopped || self.continues_when_halted(frame))
            && row.item + 1 < *max_iterations
            && !break_on.as_ref().is_some_and(is_true)
    }

    /// Whether a loop that `fail_fast` has halted still opens its next iteration.
    ///
    /// In a retry, a failure that is reused halts the loop at once, although in the earlier
    /// generation the loop may have completed iterations before that failure. To keep their results,
    /// the loop goes on until an iteration has none. That iteration ends the loop as cancelled.
    fn continues_when_halted(&self, frame: u32) -> bool {
        let frame_row = self.run.frames.get(frame);
        let Some(imported) = &self.run.imported else {
            return false;
        };
        let next_iteration = || {
            format!(
                "{}.{}.",
                self.run.composite_path(frame_row.group),
                frame_row.item + 1
            )
        };
        self.run.groups.get(frame_row.group).is_halted
            && self.run.may_reuse_results()
            && (!frame_row.flags.has(FrameFlags::CANCELLED)
                || imported.has_result_in(&next_iteration()))
    }

    /// The results of an ended frame: its own values and, in a loop, those of earlier iterations
    /// that it did not overwrite. An item whose failure may be tolerated has none.
    pub(super) fn frame_result(&self, frame: u32) -> ValueView {
        let row = self.run.frames.get(frame);
        let group = self.run.groups.get(row.group);
        if group.failing_items.contains(&row.item) {
            return ValueView::default();
        }
        let is_loop = self.run.composite(group).is_loop();
        if !is_loop {
            return row.result.clone();
        }

        let mut result = group.initial_values(row.item, is_loop);
        // What this iteration has written ranks above that of all earlier ones.
        row.result.for_each_file(&mut |file, rank| {
            let file = file.nested(&[rank]);
            result = result.with_entry(file.into(), rank_of(row.item + 1, OutputSource::Variable));
        });
        row.result.for_each_value(&mut |name, rank, value| {
            // A name that is list-valued in one iteration is list-valued for the whole loop.
            let sources = [
                result.get(name).map(|(rank, _)| output_source_of(rank)),
                Some(output_source_of(rank)),
            ];
            let source = if sources.contains(&Some(OutputSource::File)) {
                OutputSource::File
            } else {
                OutputSource::Variable
            };
            result = result.with(name, rank_of(row.item + 1, source), value.clone());
        });
        result
    }
}

impl RunRow {
    pub fn composite(&self, group: &GroupRow) -> &Composite {
        self.graph.graph.composite(group.composite)
    }

    pub fn mode(&self, group: &GroupRow) -> &CompositeMode {
        &self.composite(group).mode
    }

    /// The section of a frame.
    pub fn body(&self, group: &GroupRow, frame: u32) -> SectionNo {
        if let Some(added) = group.added_frame(frame) {
            return added.body;
        }
        let composite = self.composite(group);
        if composite.is_dynamic() {
            return group.body;
        }
        match composite.reducer() {
            Some(reducer) if group.is_reducer(frame) => reducer,
            _ => composite.body(frame),
        }
    }

    /// The value from which the section of the composite at `row` is compiled.
    pub fn section_source(&self, row: u32) -> Option<Value> {
        if let Some(group) = self.group_with_calls(row) {
            return self.calls(group).document_to_compile().cloned();
        }
        match &self.composite_at(row)?.mode {
            CompositeMode::Dynamic { parameter, .. } => scope::find(self, row, parameter),
            _ => None,
        }
    }

    /// What determines the items of the map at `row`; None for any other node, and if a parameter
    /// is missing.
    pub fn items_request(&self, row: u32) -> Option<ItemsRequest> {
        ItemsRequest::new(self.composite_at(row)?.items()?, |name| {
            scope::find(self, row, name)
        })
    }

    pub fn composite_at(&self, row: u32) -> Option<&Composite> {
        let NodeKind::Composite(composite) = self.kind(row) else {
            return None;
        };
        Some(self.graph.graph.composite(composite))
    }

    /// Whether the values of the frames become lists: those of a map do, until they are reduced.
    pub fn makes_lists(&self, group: &GroupRow) -> bool {
        self.composite(group).is_map() && !group.is_reducing
    }

    pub fn frame_noun(&self, group: &GroupRow) -> &'static str {
        match self.mode(group) {
            _ if group.calls.is_some() => "call",
            CompositeMode::Map { .. } => "item",
            CompositeMode::Loop { .. } => "iteration",
            CompositeMode::Parallel { .. }
            | CompositeMode::Conditional { .. }
            | CompositeMode::Nested { .. }
            | CompositeMode::Dynamic { .. } => "branch",
        }
    }

    /// The steps in frames that are not open yet, or never will be.
    pub fn unopened_steps(&self, group: &GroupRow) -> u64 {
        let composite = self.composite(group);
        let steps = &self.graph.step_counts;
        let steps_of = |frame: u32| steps[composite.body(frame).0 as usize];
        if composite.branches().is_empty() {
            let body = self.body(group, group.next);
            let queued = group.added.as_ref().map_or(0, |added| added.queued_steps);
            queued + u64::from(group.count - group.next) * steps[body.0 as usize]
        } else {
            (group.next..group.count).map(steps_of).sum()
        }
    }
}
