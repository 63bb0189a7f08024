//! The end of the steps before a closing step or a handler, for a run of that step alone.

use std::sync::Arc;

use dagmar_common::context::PrecedingSteps;
use dagmar_common::graph::{EdgeKind, Graph};
use dagmar_common::ids::{NodeNo, SectionNo};
use dagmar_common::lease::Before;
use dagmar_common::limits::{FAILURES_TOLD_MAX, LARGE_VALUE_BYTES};
use dagmar_common::record::{NodeRecord, NodeStatus, RunLogEntry, RunStatus, words};
use dagmar_common::value::Value;

/// The failures of a run in the section of one step.
#[derive(Debug, Default)]
pub struct Failures {
    /// The path of the section, with a dot at its end; empty for the whole run.
    section: String,
    status: RunStatus,
    /// Path and text of the current frame of a composite, and of those around it.
    frames: Vec<(Arc<str>, Arc<str>)>,
    /// Each with the path of its step.
    told: Vec<(Arc<str>, String)>,
}

impl Failures {
    pub fn around(step: &str, status: RunStatus) -> Failures {
        let section = step.rfind('.').map_or("", |dot| &step[..=dot]);
        Failures { section: section.to_owned(), status, ..Failures::default() }
    }

    /// Takes every entry of the run's story in its order.
    pub fn take(&mut self, entry: &RunLogEntry) {
        match entry {
            RunLogEntry::Frame(frame) => {
                self.frames.retain(|(outer, _)| is_below(&frame.path, outer));
                self.frames.push((frame.path.clone(), frame.label.clone()));
            }
            RunLogEntry::Node(node)
                if node.status == NodeStatus::Failed && node.path.starts_with(&self.section) =>
            {
                // A composite is only told by itself if nothing in it has failed.
                self.told.retain(|(outer, _)| !is_below(&node.path, outer));
                if self.told.len() < FAILURES_TOLD_MAX {
                    self.told.push((node.path.clone(), self.failure(node)));
                }
            }
            _ => {}
        }
    }

    fn failure(&self, node: &NodeRecord) -> String {
        let item = self.frames.iter().rfind(|(frame, _)| is_below(&node.path, frame));
        let item = item.filter(|(_, label)| !label.is_empty());
        let last = node.attempts.last();
        let reason = last.and_then(|last| last.reason).filter(|_| node.reason.is_empty());
        let item = item.map(|(_, label)| Value::from_loose(label).spelled().to_owned());
        let reason = reason.map_or_else(|| node.reason.to_string(), words::exit_reason);
        let last_lines = last.map_or("", |last| &*last.last_lines);
        let about = (node.last_attempt(), &*reason, last_lines);
        Before::failure(&node.path, item.as_deref(), about)
    }

    /// State and failures for a step; None if it neither closes its section nor handles a failure.
    pub fn before(
        &self,
        graph: &Graph,
        (section, step): (SectionNo, NodeNo),
    ) -> Option<PrecedingSteps> {
        let rows = graph.section(section);
        let is_closing = |node| {
            graph.condition(section, node).is_some_and(|condition| condition.closing.is_some())
        };
        let closes = is_closing(step);
        let is_told = |node: NodeNo| match closes {
            true => !is_closing(node),
            false => rows.edges(node).iter().any(|edge| edge == (EdgeKind::OnFailure, step)),
        };
        let names: Vec<&str> =
            rows.nodes().filter(|no| is_told(*no)).map(|no| rows.name(no)).collect();
        let name_of = |path: &str| path[self.section.len()..].split('.').next().map(str::to_owned);
        let told = self
            .told
            .iter()
            .filter(|(path, _)| name_of(path).is_some_and(|name| names.contains(&name.as_str())));
        // The run keeps them beside its configuration, where large texts have no place.
        let mut room = LARGE_VALUE_BYTES;
        let told = told.map(|(_, failure)| failure.clone()).take_while(|text| {
            let left = room.checked_sub(text.len());
            room = left.unwrap_or_default();
            left.is_some()
        });
        let told: Vec<String> = told.collect();
        if !closes && told.is_empty() {
            return None;
        }
        let state = match self.status {
            RunStatus::Cancelled => "cancelled",
            RunStatus::Failed if !told.is_empty() => "failed",
            _ if !closes => "failed",
            _ => "succeeded",
        };
        Some(PrecedingSteps { state: state.to_owned(), failures_json: Before::list(&told) })
    }
}

fn is_below(path: &str, outer: &str) -> bool {
    path.strip_prefix(outer).is_some_and(|rest| rest.starts_with('.'))
}
