//! How the steps before a failure handler or a cleanup step ended, for a run of that step alone.

use std::sync::Arc;

use dagmar_common::context::PrecedingSteps;
use dagmar_common::graph::{EdgeKind, Graph};
use dagmar_common::ids::{NodeNo, SectionNo};
use dagmar_common::lease::PrecedingResults;
use dagmar_common::limits::{FAILURES_REPORTED_MAX, LARGE_VALUE_BYTES};
use dagmar_common::record::{NodeRecord, NodeStatus, RunLogEntry, RunStatus, display};
use dagmar_common::value::Value;

/// The failures of a run in the section of one step.
#[derive(Debug, Default)]
pub(super) struct Failures {
    /// The path of the section, with a dot at its end; empty for the whole run.
    section: String,
    status: RunStatus,
    /// Path and label of the current frame of a composite, and of those around it.
    frames: Vec<(Arc<str>, Arc<str>)>,
    /// The reported failures, each with the path of its step.
    reported: Vec<(Arc<str>, String)>,
}

impl Failures {
    pub fn for_step(step: &str, status: RunStatus) -> Failures {
        let section = step.rfind('.').map_or("", |dot| &step[..=dot]);
        Failures {
            section: section.to_owned(),
            status,
            ..Failures::default()
        }
    }

    /// Takes the entries of the run log in order.
    pub fn push(&mut self, entry: &RunLogEntry) {
        match entry {
            RunLogEntry::Frame(frame) => {
                self.frames
                    .retain(|(outer, _)| is_below(&frame.path, outer));
                self.frames.push((frame.path.clone(), frame.label.clone()));
            }
            RunLogEntry::Node(node)
                if node.status == NodeStatus::Failed && node.path.starts_with(&self.section) =>
            {
                // A composite is reported only if no step in it has failed.
                self.reported
                    .retain(|(outer, _)| !is_below(&node.path, outer));
                if self.reported.len() < FAILURES_REPORTED_MAX {
                    self.reported
                        .push((node.path.clone(), self.format_failure(node)));
                }
            }
            _ => {}
        }
    }

    fn format_failure(&self, node: &NodeRecord) -> String {
        let item = self
            .frames
            .iter()
            .rfind(|(frame, _)| is_below(&node.path, frame));
        let item = item.filter(|(_, label)| !label.is_empty());
        let last = node.attempts.last();
        let item = item.map(|(_, label)| Value::infer(label).raw_json().to_owned());
        let reason = match last.and_then(|last| last.reason) {
            Some(reason) if node.reason.is_empty() => display::exit_reason(reason),
            _ => node.reason.to_string(),
        };
        let last_lines = last.map_or("", |last| &*last.last_lines);
        let attempt = node.last_attempt();
        PrecedingResults::failure_json(&node.path, item.as_deref(), attempt, &reason, last_lines)
    }

    /// None unless the step is a cleanup step, or the handler of a failure.
    pub fn preceding(
        &self,
        graph: &Graph,
        section: SectionNo,
        step: NodeNo,
    ) -> Option<PrecedingSteps> {
        let nodes = graph.section(section);
        let is_finalizer = |node| {
            graph
                .condition(section, node)
                .is_some_and(|condition| condition.finalizer.is_some())
        };

        let is_cleanup = is_finalizer(step);
        let precedes = |node: NodeNo| {
            if is_cleanup {
                !is_finalizer(node)
            } else {
                nodes
                    .edges(node)
                    .iter()
                    .any(|edge| edge == (EdgeKind::OnFailure, step))
            }
        };

        let names: Vec<&str> = nodes
            .nodes()
            .filter(|node| precedes(*node))
            .map(|node| nodes.name(node))
            .collect();
        let name_of = |path: &str| {
            path[self.section.len()..]
                .split('.')
                .next()
                .map(str::to_owned)
        };

        let reported = self
            .reported
            .iter()
            .filter(|(path, _)| name_of(path).is_some_and(|name| names.contains(&name.as_str())));

        // They are stored in the run context, whose size is limited.
        let mut budget = LARGE_VALUE_BYTES;
        let reported = reported
            .map(|(_, failure)| failure.clone())
            .take_while(|text| {
                let remaining = budget.checked_sub(text.len());
                budget = remaining.unwrap_or_default();
                remaining.is_some()
            });
        let reported: Vec<String> = reported.collect();
        if !is_cleanup && reported.is_empty() {
            return None;
        }

        let state = match self.status {
            RunStatus::Cancelled => "cancelled",
            RunStatus::Failed if !reported.is_empty() => "failed",
            _ if !is_cleanup => "failed",
            _ => "succeeded",
        };

        Some(PrecedingSteps {
            state: state.to_owned(),
            failures_json: PrecedingResults::failures_json(&reported),
        })
    }
}

fn is_below(path: &str, outer: &str) -> bool {
    path.strip_prefix(outer)
        .is_some_and(|rest| rest.starts_with('.'))
}
