//! The results of preceding steps, as passed to a failure handler or a closing step.

use dagmar_common::graph::{EdgeKind, NodeKind};
use dagmar_common::ids::{NodeNo, SectionNo};
use dagmar_common::lease::Before;
use dagmar_common::limits::FAILURES_REPORTED_MAX;
use dagmar_common::record::{NodeStatus, words};
use dagmar_common::value::Value;

use super::records::Source;
use crate::rules::items;
use crate::state::frame::FrameFlags;
use crate::state::group::GroupRow;
use crate::state::node::{NONE, NodeFlags, PastNode};
use crate::state::run::{Context, RunRow, StopReason};

/// The size in bytes of the longest list that is searched for an item.
const SEARCHED_LIST_BYTES_MAX: usize = 64 << 10;

/// Failed steps, found depth first.
struct Failures<'a> {
    run: &'a RunRow,
    /// Each as a JSON object.
    entries: Vec<String>,
    /// The item around the current step, as JSON.
    item: Option<String>,
}

impl RunRow {
    /// None for a step that neither handles a failure nor closes a section, and is not inside of
    /// one that does.
    pub(super) fn before(&self, row: u32) -> Option<Before> {
        if let Some(before) = self.context.before() {
            return Some(before);
        }
        let around = || match self.frames.get(self.nodes.get(row).frame).group {
            NONE => None,
            group => self.before(self.groups.get(group).node),
        };
        self.before_itself(row).or_else(around)
    }

    fn before_itself(&self, row: u32) -> Option<Before> {
        let closes = self.closing(row).is_some();
        if !closes && !self.nodes.get(row).flags.has(NodeFlags::HANDLES) {
            return None;
        }
        let frame = self.frames.get(self.nodes.get(row).frame);
        let (section, source) = (frame.section, Source::Open { first: frame.first });
        let rows = self.graph.graph.section(section);
        let is_handled = |no: NodeNo| {
            rows.edges(no).iter().any(|edge| edge == (EdgeKind::OnFailure, frame.node(row)))
        };
        let mut failures = Failures { run: self, entries: Vec::new(), item: None };
        for no in rows.nodes().filter(|no| closes || is_handled(*no)) {
            failures.node(source, section, no, &frame.indices);
        }
        // A later step in a handler's chain does not directly follow a failure.
        if !closes && failures.entries.is_empty() {
            return None;
        }
        let fails = !closes || frame.flags.has(FrameFlags::FAILED_BEFORE_END);
        let state = match &self.stop {
            Some(StopReason::Cancelled { .. }) => "cancelled",
            Some(StopReason::TimeLimit) => "failed",
            None if fails => "failed",
            None => "succeeded",
        };
        Some(Before { state: state.into(), failures: Before::list(&failures.entries).into() })
    }
}

impl Context {
    /// The preceding steps of a step that runs on its own, as they ended in another run.
    fn before(&self) -> Option<Before> {
        let steps = self.fields.preceding_steps.as_ref()?;
        Some(Before {
            state: steps.state.as_str().into(),
            failures: steps.failures_json.as_str().into(),
        })
    }
}

impl Failures<'_> {
    fn node(&mut self, source: Source, section: SectionNo, no: NodeNo, indices: &[u32]) {
        let (run, facts) = (self.run, self.run.facts(source, no));
        if facts.status != NodeStatus::Failed || self.entries.len() == FAILURES_REPORTED_MAX {
            return;
        }
        let kind = run.graph.graph.section(section).kind(no);
        let before = self.entries.len();
        if matches!(kind, NodeKind::Composite(_)) && facts.group != NONE {
            self.group(facts.group);
        }
        // A composite itself is reported only if nothing in it failed.
        if self.entries.len() == before {
            self.record(source, section, no, &facts, indices);
        }
    }

    fn group(&mut self, group: u32) {
        let row = self.run.groups.get(group);
        // In item order, not in order of completion.
        for index in row.order.iter().filter(|index| **index != NONE) {
            let past = row.past.get(*index);
            if self.entries.len() == FAILURES_REPORTED_MAX {
                return;
            }
            let section = self.run.body(row, past.first);
            let source = Source::Past { block: past.block, ended: None };
            for frame in past.first..past.first + past.count.min(FAILURES_REPORTED_MAX as u32) {
                let indices: Vec<u32> = row.indices.iter().copied().chain([frame]).collect();
                let around = self.item.clone();
                if self.run.composite(row).is_map() {
                    self.item = item(row, frame);
                }
                for no in self.run.graph.graph.section(section).nodes() {
                    self.node(source, section, no, &indices);
                }
                self.item = around;
            }
        }
    }

    fn record(
        &mut self,
        source: Source,
        section: SectionNo,
        no: NodeNo,
        facts: &PastNode,
        indices: &[u32],
    ) {
        let path = self.run.graph.graph.path(section, no, indices);
        let trial = (facts.trials != NONE).then(|| self.run.trials.get(facts.trials));
        // Attempts of earlier generations. The last one is the failure that a retry reused.
        let earlier = self.run.imported(section, no, indices);
        let earlier = earlier.and_then(|mut earlier| earlier.attempts.pop());
        let mut number = earlier.as_ref().map_or(0, |earlier| earlier.number);
        let (reason, lines) = match trial {
            Some(trial) => {
                number += u32::from(trial.number);
                (trial.reason, trial.rest.as_ref().map(|rest| rest.last_lines.to_string()))
            }
            None => earlier.map_or((None, None), |earlier| {
                (earlier.reason, Some(earlier.last_lines.to_string()))
            }),
        };
        let text = self.run.reason(source, section, no, facts, indices);
        let reason = match reason {
            Some(reason) if text.is_empty() => words::exit_reason(reason),
            _ => text,
        };
        let about = (number, &*reason, &*lines.unwrap_or_default());
        self.entries.push(Before::failure(&path, self.item.as_deref(), about));
    }
}

impl RunRow {
    /// The innermost map item around a frame, strings without quotes.
    pub(super) fn item_around(&self, section: SectionNo, indices: &[u32]) -> Option<String> {
        let (frame, around) = indices.split_last()?;
        let (above, node) = self.graph.graph.section(section).parent()?;
        let group = self.facts(self.source_of(above, around)?, node).group;
        if group == NONE {
            return None;
        }
        let row = self.groups.get(group);
        if self.composite(row).is_map() {
            item(row, *frame).map(|text| Value::from_spelled(text).bare())
        } else {
            self.item_around(above, around)
        }
    }
}

/// The text of an item; None if the list is too long to search.
fn item(row: &GroupRow, frame: u32) -> Option<String> {
    let list = row.items.spelled();
    if list.len() > SEARCHED_LIST_BYTES_MAX {
        return None;
    }
    let (start, end) = items::nth(list, frame)?;
    Some(list[start as usize..end as usize].to_owned())
}
