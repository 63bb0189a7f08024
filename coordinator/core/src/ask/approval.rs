//! Steps that wait until somebody approves them.

use std::sync::Arc;

use dagmar_common::error::{shell_word, shown};
use dagmar_common::ids::RunNo;
use dagmar_common::record::words;

use super::question::Question;
use super::why::path_of;
use crate::command::{Command, Verdict};
use crate::state::State;
use crate::state::run::RunRow;

/// A step that waits for an approval.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Approval {
    pub path: Arc<str>,
    run: RunNo,
    node: u32,
    ticket: u64,
}

impl Approval {
    /// Whether the question is that of this step.
    pub fn is_of(&self, question: &Question) -> bool {
        (self.run, self.ticket) == (question.run, question.ticket)
    }

    /// The answer of a person, whose name stands in `text`.
    pub fn answered(&self, is_approved: bool, text: &str) -> Command {
        let verdict = match is_approved {
            true => Verdict::Approved(text.into()),
            false => Verdict::Fault(text.into()),
        };
        Command::Decided { run: self.run, node: self.node, ticket: self.ticket, verdict }
    }
}

/// All approvals that a run waits for.
pub fn approvals(state: &State, run: RunNo) -> Vec<Approval> {
    let Some(slot) = state.runs.slot(run) else { return Vec::new() };
    let row = state.runs.get(slot);
    let open = row.deciding.iter().filter(|node| row.approval(**node).is_some());
    open.map(|node| Approval {
        path: path_of(row, *node).into(),
        run,
        node: *node,
        ticket: row.nodes.get(*node).at,
    })
    .collect()
}

impl RunRow {
    /// Names the steps that wait for an approval, if there are any.
    pub(super) fn awaited_approvals(&self) -> Option<String> {
        let mut open = self.deciding.iter().filter(|node| self.approval(**node).is_some());
        let first = open.next()?;
        Some(words::asks(&path_of(self, *first), 1 + open.count()))
    }

    /// The question to people with the command that answers it; empty for other nodes.
    pub(super) fn asks_for_approval(&self, row: u32) -> String {
        let Some(message) = self.approval(row) else { return String::new() };
        let message = if message.is_empty() { "" } else { &format!(": {}", shown(message)) };
        let step = shell_word(&format!("{}/{}", self.id, path_of(self, row)));
        format!("waits for `dagmar approve {step}`{message}")
    }

    /// The question to people for which the node at `row` waits.
    pub(crate) fn approval(&self, row: u32) -> Option<&str> {
        let is_open = self.deciding.contains(&row) && !self.unread.contains(&row);
        self.condition(row).filter(|_| is_open)?.approval.as_deref()
    }
}
