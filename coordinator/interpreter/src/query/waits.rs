//! Queries about steps that wait for a time, an approval, a child run or their next poll.
//!
//! Some waits need a decision of the leader, because `apply` can neither parse a time nor submit a
//! run. This module builds those requests, and the text that tells users what a step waits for.

use std::sync::Arc;

use dagmar_run_log::{RunStatus, child_run, display};
use dagmar_types::context::{ParentRun, RunContext};
use dagmar_types::graph::{BindError, Graph, Wait};
use dagmar_types::template::TemplateValues;
use dagmar_types::value::Value;

use super::decision::DecisionKind;
use crate::state::node::NodeFlags;
use crate::state::run::RunRow;
use crate::state::scope;

/// The run that a step of `type: run` needs.
#[derive(Clone, Debug)]
pub struct ChildRequest {
    /// The name of a deployed pipeline.
    pub pipeline: String,
    /// The values of `with`.
    pub parameters: Vec<(Arc<str>, Value)>,
    /// The context and the graph of the parent, from which the child inherits.
    pub parent_context: Arc<RunContext>,
    pub parent_graph: Arc<Graph>,
    /// Goes into the child's `RunDeployment`. At most one submission with it is accepted.
    pub parent: ParentRun,
    /// Everybody who has submitted, started or retried the parent.
    pub initiators: Vec<String>,
}

impl RunRow {
    /// The text of a wait with the values of its scope; empty if it has none.
    pub(super) fn bind_text(&self, row: u32, wait: &Wait) -> Result<String, BindError> {
        let Some((key, template)) = wait.template() else {
            return Ok(String::new());
        };
        let result =
            template.to_message(&TemplateValues::new(&|name| scope::find(self, row, name)));
        result.map_err(|error| BindError::in_template(key, template.0, error))
    }

    pub(super) fn bind_arguments(
        &self,
        row: u32,
        wait: &Wait,
    ) -> Result<Vec<(Arc<str>, Value)>, BindError> {
        let find = |name: &str| scope::find(self, row, name);
        wait.arguments()
            .iter()
            .map(|argument| Ok((argument.name().into(), argument.resolve(&find)?)))
            .collect()
    }

    /// What the leader has to do for the started wait at `row`, if anything.
    pub(super) fn wait_decision(&self, row: u32) -> Option<DecisionKind> {
        let active = self.waits.get(&row)?;
        if let Some((_, child)) = &active.child
            && active.awaits_result
        {
            return Some(DecisionKind::ChildResult {
                child: child.clone(),
                is_all_python: self.graph.graph.is_all_python(),
            });
        }

        let is_paused = self.paused_by.is_some() && self.stop.is_none();
        match self.wait_at(row)? {
            wait @ Wait::Time(_) => Some(DecisionKind::Time(self.bind_text(row, wait).ok()?)),
            wait @ Wait::Run { pipeline, .. } if self.needs_child(row) && !is_paused => {
                Some(DecisionKind::Child(Box::new(ChildRequest {
                    pipeline: pipeline.clone(),
                    parameters: self.bind_arguments(row, wait).ok()?,
                    parent_context: self.context.fields.clone(),
                    parent_graph: self.graph.graph.clone(),
                    parent: ParentRun {
                        run_id: self.id.to_string(),
                        step: self.path(row),
                        depth: self.depth() + 1,
                        run_number: self.number.0,
                        row,
                        ticket: self.nodes.get(row).decision_ticket(),
                        occurrence: self.occurrence(row).map(|call| call.minimal),
                    },
                    initiators: self.initiators().into_iter().collect(),
                })))
            }
            _ => None,
        }
    }

    /// What the node at `row` waits for; None unless that is a user, a time, a run or its next poll.
    pub fn describe_wait(&self, row: u32) -> Option<String> {
        let active = self.waits.get(&row)?;
        let end = active.ends_at.map(|time| time.rfc3339_seconds());
        let timeout = end
            .as_ref()
            .map(|end| format!(" (times out at {end})"))
            .unwrap_or_default();
        Some(match self.wait_at(row) {
            Some(Wait::Approval { .. }) => self.describe_approval(row) + &timeout,
            Some(Wait::Duration(_) | Wait::Time(_)) => format!("waiting until {}", end?),
            Some(Wait::Run { pipeline, .. }) => match &active.child {
                Some((_, child)) => child_run::reason(child, RunStatus::Running),
                None => format!("waiting to start a run of {pipeline}"),
            },
            // The node is not a wait step, so it is a task that polls.
            None => self.describe_next_poll(row)? + &timeout,
        })
    }

    /// None unless the task at `row` is between two polls.
    fn describe_next_poll(&self, row: u32) -> Option<String> {
        let node = self.nodes.get(row);
        if !node.flags.has(NodeFlags::BACKOFF) {
            return None;
        }

        let next = self.waits.get(&row)?.next_poll?.rfc3339_seconds();
        let last = node.last_trial().map(|trial| self.trials.get(trial));
        let exit = last
            .and_then(|trial| trial.reason)
            .map(display::exit_reason)
            .map(|exit| format!(" ({exit})"))
            .unwrap_or_default();
        Some(format!("not ready{exit}; next poll at {next}"))
    }
}
