//! Builds the prompts of the steps that wait for a person's approval, and says who may give it.
//!
//! A `row` is the index of a step's node in its run.

use dagmar_run_log::{ApprovalPrompt, ShowRequest, display};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::{sanitize, shell_quote};
use dagmar_types::graph::{Approvers, BindError, Wait};
use dagmar_types::step_path::format_step_reference;
use dagmar_types::template::{Template, TemplateValues};

use crate::state::run::RunRow;
use crate::state::scope;

impl RunRow {
    pub fn approvers(&self, row: u32) -> Approvers {
        self.wait_at(row).map(Wait::approvers).unwrap_or_default()
    }

    /// The names of everybody who has submitted, started or retried the run.
    pub fn initiators(&self) -> SortedSet<String> {
        let mut initiators = self.context.fields.initiators();
        initiators.extend(self.retried_by.iter().cloned());
        initiators
    }

    /// Names the steps that wait for an approval, if there are any.
    pub fn awaited_approvals(&self) -> Option<String> {
        let first = self.awaiting_approval.first()?;
        Some(display::awaiting_approval(
            &self.path(*first),
            self.awaiting_approval.len(),
        ))
    }

    /// The question and the command that answers it; empty for other nodes.
    pub(super) fn describe_approval(&self, row: u32) -> String {
        let Some(message) = self.approval_message(row) else {
            return String::new();
        };
        let message = if message.is_empty() {
            ""
        } else {
            &format!(": {}", sanitize(&message))
        };

        let step = shell_quote(&format_step_reference(&self.id, &self.path(row)));
        let approvers = self.approvers(row);
        let by = match approvers.role {
            Some(role) if approvers.second_person => {
                format!(" by a second person who is an {role}")
            }
            Some(role) => format!(" by an {role}"),
            None if approvers.second_person => " by a second person".to_owned(),
            None => String::new(),
        };

        let description = format!("waiting for `dagmar approve {step}`{by}{message}");
        if self.wait_at(row).is_none_or(|wait| wait.show().is_empty()) {
            return description;
        }
        format!("{description} (files to review: `dagmar catalog get {step}`)")
    }

    /// None unless the node at `row` waits for an approval. The cost does not depend on the size
    /// of its scope.
    pub fn approval_prompt(&self, row: u32) -> Option<ApprovalPrompt> {
        let message = self.approval_message(row)?;
        let wait @ &Wait::Approval { approvers, .. } = self.wait_at(row)? else {
            return None;
        };
        let patterns = self.bind_show(row, wait).ok()?;
        let request = (!patterns.is_empty()).then(|| ShowRequest {
            patterns,
            scope: scope::of_node(self, row),
        });
        Some(ApprovalPrompt {
            message,
            approvers,
            request,
            ..ApprovalPrompt::default()
        })
    }

    /// The entries of `show` with the values of the node's scope.
    pub(super) fn bind_show(&self, row: u32, wait: &Wait) -> Result<Vec<String>, BindError> {
        let find = |name: &str| scope::find(self, row, name);
        let values = TemplateValues::new(&find);
        let bind = |entry: &String| {
            let pattern = Template(entry).to_pattern(&values);
            pattern.map_err(|error| BindError::in_template("show", entry, error))
        };
        wait.show().iter().map(bind).collect()
    }

    /// The question of the approval for which the node at `row` waits.
    pub fn approval_message(&self, row: u32) -> Option<String> {
        if !self.awaiting_approval.contains(&row) {
            return None;
        }
        self.bind_text(row, self.wait_at(row)?).ok()
    }
}
