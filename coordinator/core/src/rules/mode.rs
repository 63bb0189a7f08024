//! What depends on a composite's mode: its initial frames, whether another frame follows, and the
//! results of its frames.

use dagmar_common::graph::{Branch, Composite, CompositeMode, Given, NodeKind};
use dagmar_common::ids::{Digest, SectionNo};
use dagmar_common::large;
use dagmar_common::lease::OutputWay;
use dagmar_common::value::Value;
use dagmar_common::view::View;

use crate::ask::scope;
use crate::rules::end::{rank_of, way_of};
use crate::rules::{RunTurn, items};
use crate::state::frame::FrameMarks;
use crate::state::group::GroupRow;
use crate::state::node::Why;
use crate::state::run::RunRow;

/// The initial frames of a composite.
pub(super) struct Frames {
    pub first: u32,
    /// One past the last frame.
    pub end: u32,
    /// The list of a map, or the value on which a conditional branches.
    pub items: Value,
    pub cursor: u32,
    /// The arguments of a nested section.
    pub given: View,
    /// Why the composite fails without opening a frame.
    pub fault: Option<Why>,
}

impl Frames {
    fn range(first: u32, end: u32) -> Self {
        let (items, given) = (Value::from_spelled(""), View::default());
        Frames { first, end, items, cursor: 0, given, fault: None }
    }
}

/// Chooses the frames of the composite at `row`, or returns why it fails. None if the leader must
/// first compile its section or load its list.
pub(super) fn frames(run: &RunRow, row: u32, composite: &Composite) -> Result<Option<Frames>, Why> {
    let frames = match &composite.mode {
        CompositeMode::Map { iterate_on, .. } => {
            let items = scope::find(run, row, iterate_on).ok_or(Why::NoParameter)?;
            let items = match large::text_of(&items) {
                None => items,
                Some(text) => match run.lists.get(&text) {
                    Some(items) => items.clone(),
                    None => return Ok(None),
                },
            };
            let end = items::count(items.spelled()).ok_or(Why::NotAList)?;
            let cursor = items::begin(items.spelled()).ok_or(Why::NotAList)?;
            Frames { items, cursor, ..Frames::range(0, end) }
        }
        CompositeMode::Parallel { branches, .. } => Frames::range(0, branches.len() as u32),
        CompositeMode::Nested { with, .. } => {
            Frames { given: given(run, row, with)?, ..Frames::range(0, 1) }
        }
        CompositeMode::Written { with, .. } => {
            let source = run.written_value(row).ok_or(Why::NoParameter)?;
            let given = given(run, row, with)?;
            match composite.written(Digest::of(source.spelled().as_bytes())) {
                Some(frame) => Frames { given, ..Frames::range(frame, frame + 1) },
                None => return Ok(None),
            }
        }
        CompositeMode::Conditional { parameter, branches, has_default } => {
            let items = scope::find(run, row, parameter).ok_or(Why::NoParameter)?;
            let frames = match chosen(&items, branches, *has_default) {
                Some(branch) => Frames::range(branch, branch + 1),
                None => Frames { fault: Some(Why::NoBranch), ..Frames::range(0, 0) },
            };
            Frames { items, ..frames }
        }
        CompositeMode::Loop { .. } => Frames::range(0, 1),
    };
    Ok(Some(frames))
}

/// Resolves the arguments (`with`) of a section.
fn given(run: &RunRow, row: u32, with: &[Given]) -> Result<View, Why> {
    let mut given = View::default();
    for one in with {
        let value = match one {
            Given::Value { value, .. } => value.clone(),
            Given::Parameter { from, .. } => scope::find(run, row, from).ok_or(Why::NoParameter)?,
        };
        given = given.with(&one.name().into(), 0, value);
    }
    Ok(given)
}

/// The branch whose name is the value in JSON or Python notation; otherwise the default.
fn chosen(value: &Value, branches: &[Branch], has_default: bool) -> Option<u32> {
    let last = branches.len() - usize::from(has_default);
    let (json, bare) = (value.spelled(), value.bare());
    let python = match json {
        "true" => "True",
        "false" => "False",
        "null" => "None",
        _ => json,
    };
    let is_meant = |branch: &Branch| [json, &bare, python].contains(&branch.name.as_str());
    let place = branches[..last].iter().position(is_meant);
    place.or(has_default.then_some(last)).map(|place| place as u32)
}

impl RunTurn<'_> {
    /// Whether another frame follows the one that is ending: the next iteration of a loop.
    pub(super) fn is_followed(&self, frame: u32) -> bool {
        let row = self.run.frames.get(frame);
        let group = self.run.groups.get(row.group);
        let CompositeMode::Loop { max_iterations, break_on, .. } = &self.run.mode(group) else {
            return false;
        };
        let is_over = |name: &String| {
            scope::find_at_end(self.run, frame, name).is_some_and(|value| value.spelled() == "true")
        };
        let is_stopped = row.marks.has(FrameMarks::CANCELLED) || row.marks.has(FrameMarks::STOPPED);
        !row.marks.has(FrameMarks::FAILED)
            && (!is_stopped || self.goes_on_halted(frame))
            && row.item + 1 < *max_iterations
            && !break_on.as_ref().is_some_and(is_over)
    }

    /// Whether a loop halted by `fail_fast` still opens its next iteration. A reused failure can
    /// halt it before its own reused iterations, which may have run earlier, are imported. The
    /// first iteration without a result ends the loop as cancelled.
    fn goes_on_halted(&self, frame: u32) -> bool {
        let row = self.run.frames.get(frame);
        let Some(imported) = &self.run.imported else { return false };
        let next = || format!("{}.{}.", self.run.composite_path(row.group), row.item + 1);
        self.run.groups.get(row.group).is_halted
            && (!row.marks.has(FrameMarks::CANCELLED) || imported.has_result_in(&next()))
    }

    /// The results of an ended frame: its own values and, in a loop, those of earlier iterations
    /// that it did not overwrite.
    pub(super) fn left_by(&self, frame: u32) -> View {
        let row = self.run.frames.get(frame);
        let group = self.run.groups.get(row.group);
        if !self.run.composite(group).is_loop() {
            return row.result.clone();
        }
        let mut left = group.given_to(row.item, true);
        row.result.each(&mut |name, rank, value| {
            // A name that is list-valued in one iteration is list-valued for the whole loop.
            let ways = [left.get(name).map(|(rank, _)| way_of(rank)), Some(way_of(rank))];
            let way = if ways.contains(&Some(OutputWay::File)) {
                OutputWay::File
            } else {
                OutputWay::Variable
            };
            left = left.with(name, rank_of(row.item + 1, way), value.clone());
        });
        left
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
        let composite = self.composite(group);
        if composite.is_written() {
            return group.body;
        }
        let reducer = composite.reducer().filter(|_| group.is_reducer(frame));
        reducer.unwrap_or_else(|| composite.body(frame))
    }

    /// The value from which the section of the composite at `row` is compiled.
    pub fn written_value(&self, row: u32) -> Option<Value> {
        match &self.composite_at(row)?.mode {
            CompositeMode::Written { parameter, .. } => scope::find(self, row, parameter),
            _ => None,
        }
    }

    /// The list of the map at `row`; None for any other composite.
    pub fn list_at(&self, row: u32) -> Option<Value> {
        match &self.composite_at(row)?.mode {
            CompositeMode::Map { iterate_on, .. } => scope::find(self, row, iterate_on),
            _ => None,
        }
    }

    /// The frame in which the composite at `row` runs the section that was compiled from `source`.
    pub fn written_frame(&self, row: u32, source: Digest) -> Option<u32> {
        self.composite_at(row)?.written(source)
    }

    pub fn composite_at(&self, row: u32) -> Option<&Composite> {
        let NodeKind::Composite(composite) = self.kind(row) else { return None };
        Some(self.graph.graph.composite(composite))
    }

    /// Whether the values of the frames become lists: those of a map do, until they are reduced.
    pub fn makes_lists(&self, group: &GroupRow) -> bool {
        self.composite(group).is_map() && !group.reduces
    }

    pub fn word_of_frames(&self, group: &GroupRow) -> &'static str {
        match self.mode(group) {
            CompositeMode::Map { .. } => "item",
            CompositeMode::Loop { .. } => "iteration",
            CompositeMode::Parallel { .. }
            | CompositeMode::Conditional { .. }
            | CompositeMode::Nested { .. }
            | CompositeMode::Written { .. } => "branch",
        }
    }

    /// The steps in frames that are not open yet, or never will be.
    pub fn steps_ahead(&self, group: &GroupRow) -> u64 {
        let (composite, steps) = (self.composite(group), &self.graph.steps);
        let of = |frame: u32| steps[composite.body(frame).0 as usize];
        match composite.branches().is_empty() {
            true => {
                let body = self.body(group, group.next);
                u64::from(group.count - group.next) * steps[body.0 as usize]
            }
            false => (group.next..group.count).map(of).sum(),
        }
    }
}
