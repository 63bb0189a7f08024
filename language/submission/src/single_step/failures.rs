//! How the steps before a failure handler or a cleanup step ended, for a run of that step alone.
//!
//! Normally the coordinator tells such a step what has failed. With `run --step` or `shell` nothing
//! runs before it, so the same information is rebuilt from the log of an earlier run.

use std::sync::Arc;

use dagmar_run_log::{NodeRecord, NodeStatus, RunLogEntry, RunStatus, display};
use dagmar_types::context::PrecedingSteps;
use dagmar_types::graph::Graph;
use dagmar_types::ids::{NodeNo, SectionNo};
use dagmar_types::lease::PrecedingResults;
use dagmar_types::limits::{FAILURES_REPORTED_MAX, LARGE_VALUE_BYTES};
use dagmar_types::value::Value;

/// The failures of a run in the section of one step.
#[derive(Debug, Default)]
pub(super) struct Failures {
    /// The path of the section, with a dot at its end; empty for the whole run.
    section_prefix: String,
    run_status: RunStatus,
    /// The frame that is being read and its enclosing frames, outermost first.
    frames: Vec<Frame>,
    reported: Vec<Failure>,
}

#[derive(Debug)]
struct Frame {
    path: Arc<str>,
    label: Arc<str>,
}

#[derive(Debug)]
struct Failure {
    /// The path of the failed step, which starts with `Failures::section_prefix`.
    path: Arc<str>,
    json: String,
}

impl Failures {
    pub fn for_step(step: &str, run_status: RunStatus) -> Failures {
        let section = step.rfind('.').map_or("", |dot| &step[..=dot]);
        Failures {
            section_prefix: section.to_owned(),
            run_status,
            ..Failures::default()
        }
    }

    /// Must be called for the entries of the run log in their order, in which a composite or a
    /// frame precedes the steps in it.
    pub fn push(&mut self, entry: &RunLogEntry) {
        match entry {
            RunLogEntry::Frame(frame) => {
                self.frames
                    .retain(|outer| is_below(&frame.path, &outer.path));
                self.frames.push(Frame {
                    path: frame.path.clone(),
                    label: frame.label.clone(),
                });
            }
            RunLogEntry::Node(node)
                if node.status == NodeStatus::Failed
                    && node.path.starts_with(&self.section_prefix) =>
            {
                // A composite is reported only if no step in it has failed.
                self.reported
                    .retain(|outer| !is_below(&node.path, &outer.path));
                if self.reported.len() < FAILURES_REPORTED_MAX {
                    self.reported.push(Failure {
                        path: node.path.clone(),
                        json: self.format_failure(node),
                    });
                }
            }
            _ => {}
        }
    }

    fn format_failure(&self, node: &NodeRecord) -> String {
        let innermost_frame = self
            .frames
            .iter()
            .rfind(|frame| is_below(&node.path, &frame.path));
        let item = innermost_frame
            .filter(|frame| !frame.label.is_empty())
            .map(|frame| Value::infer(&frame.label).raw_json().to_owned());

        let last = node.attempts.last();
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
        let is_cleanup = graph.is_finalizer(section, step);
        let reported = self.failures_of(&preceding_step_names(graph, section, step));
        if !is_cleanup && reported.is_empty() {
            return None;
        }

        let state = match self.run_status {
            RunStatus::Cancelled => "cancelled",
            // A failure handler runs only after a failure, even if the run went on to succeed.
            _ if !is_cleanup => "failed",
            RunStatus::Failed if !reported.is_empty() => "failed",
            _ => "succeeded",
        };

        Some(PrecedingSteps {
            state: state.to_owned(),
            failures_json: PrecedingResults::failures_json(&reported),
        })
    }

    /// The failures in the named steps of the section, as JSON. The list is cut off to fit into the
    /// run context, whose size is limited.
    fn failures_of(&self, step_names: &[&str]) -> Vec<String> {
        let mut failures = Vec::new();
        let mut total_bytes = 0;
        for failure in &self.reported {
            let path_in_section = &failure.path[self.section_prefix.len()..];
            let step_name = path_in_section.split('.').next().unwrap_or_default();
            if !step_names.contains(&step_name) {
                continue;
            }

            total_bytes += failure.json.len();
            if total_bytes > LARGE_VALUE_BYTES {
                break;
            }
            failures.push(failure.json.clone());
        }
        failures
    }
}

/// The steps whose failures `step` is told about: all ordinary steps if it is a cleanup step, and
/// otherwise the steps that name it in `on_failure`.
fn preceding_step_names(graph: &Graph, section: SectionNo, step: NodeNo) -> Vec<&str> {
    let steps = graph.section(section);
    let is_cleanup = graph.is_finalizer(section, step);

    let mut names = Vec::new();
    for node in steps.nodes() {
        let precedes = if is_cleanup {
            !graph.is_finalizer(section, node)
        } else {
            steps.handler(node) == Some(step)
        };
        if precedes {
            names.push(steps.name(node));
        }
    }
    names
}

fn is_below(path: &str, outer: &str) -> bool {
    path.strip_prefix(outer)
        .is_some_and(|rest| rest.starts_with('.'))
}
