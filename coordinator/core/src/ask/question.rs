//! The question that a step asks the leader, with everything that the answer depends on.

use std::collections::BTreeSet;

use dagmar_common::graph::{CompositeMode, SecretSource, Section};
use dagmar_common::ids::{Digest, NodeNo, RunNo};
use dagmar_common::large;
use dagmar_common::plugin::Plugin;
use dagmar_common::record::NodeStatus;
use dagmar_common::value::Value;
use dagmar_common::view::Scope;

use super::scope;
use crate::rules::behind_fail;
use crate::state::State;
use crate::state::frame::FrameFlags;
use crate::state::run::{RunRow, StopReason};

/// An open question.
#[derive(Clone, Debug)]
pub struct Question {
    pub run: RunNo,
    pub node: u32,
    /// Identifies this question in the answer, since rows are reused.
    pub ticket: u64,
    pub asked: Asked,
}

#[derive(Clone, Debug)]
pub enum Asked {
    /// The value of a condition.
    Condition {
        when: String,
        parameters: Scope,
        /// The states that the expression names.
        states: Vec<(String, NodeStatus)>,
        /// The value of `failure()`.
        fails: bool,
    },
    /// A user's decision; the leader only sends notifications.
    Approval { message: String },
    /// The text of the list that a map iterates over.
    List { text: Digest },
    /// The graph of a section that a step generated.
    Section {
        value: Value,
        /// Where the secrets of the section are looked up.
        secrets: SecretSource,
        /// The folder to which the names of files in the section are relative.
        data_folder: Option<String>,
        executor: Option<Plugin>,
    },
}

impl State {
    /// The question of the node at this row; None if it is not open any more.
    pub fn question(&self, run: RunNo, node: u32) -> Option<Question> {
        let row = self.runs.get(self.runs.slot(run)?);
        if !row.deciding.contains(&node) {
            return None;
        }
        let question = |asked| Question { run, node, ticket: row.nodes.get(node).at, asked };
        if let Some(message) = row.approval(node) {
            return Some(question(Asked::Approval { message: message.to_owned() }));
        }
        if row.awaiting_content.contains(&node)
            && let Some(list) = row.list_at(node)
        {
            return Some(question(Asked::List { text: large::text_of(&list)? }));
        }
        if row.awaiting_content.contains(&node) {
            let CompositeMode::Written { secrets, data_folder, executor, .. } =
                &row.composite_at(node)?.mode
            else {
                return None;
            };
            return Some(question(Asked::Section {
                value: row.written_value(node)?,
                secrets: secrets.clone(),
                data_folder: data_folder.clone(),
                executor: executor.clone(),
            }));
        }
        let condition = row.condition(node)?;
        let frame = row.frames.get(row.nodes.get(node).frame);
        let section = row.graph.graph.section(condition.section);
        let state =
            |no: &NodeNo| (section.name(*no).to_owned(), row.nodes.get(frame.row(*no)).status);
        let when = condition.when.clone()?;
        // The search covers the whole section, so skip it unless needed.
        let needs_failure = when.contains("failure");
        Some(question(Asked::Condition {
            parameters: scope::of(row, node),
            states: condition.states.iter().map(state).collect(),
            fails: if condition.ends_section {
                fails(row, node)
            } else {
                needs_failure && causes_failure(row, node, section)
            },
            when,
        }))
    }
}

/// Whether the section of a node failed, ignoring closing steps.
fn fails(run: &RunRow, node: u32) -> bool {
    let frame = run.frames.get(run.nodes.get(node).frame);
    frame.flags.has(FrameFlags::FAILED_BEFORE_END) || run.stop == Some(StopReason::TimeLimit)
}

/// Whether a cause of failure is among the steps that lead to this node.
fn causes_failure(run: &RunRow, node: u32, section: &Section) -> bool {
    let frame = run.frames.get(run.nodes.get(node).frame);
    let mut before: Vec<Vec<NodeNo>> = vec![Vec::new(); section.len() as usize];
    for from in section.nodes() {
        section.edges(from).targets.iter().for_each(|to| before[to.0 as usize].push(from));
    }
    let status = |no: NodeNo| run.nodes.get(frame.row(no)).status;
    let led_to_fail = behind_fail(section, status);
    let is_cause = |no: NodeNo| {
        let is_unhandled = !section.has_on_failure(no) || led_to_fail.contains(&no);
        // A step that ends its section comes after everything in it.
        let ends_section = || {
            let condition = run.graph.graph.condition(frame.section, no);
            condition.is_some_and(|condition| condition.ends_section)
        };
        status(no) == NodeStatus::Cancelled
            || (status(no) == NodeStatus::Failed && is_unhandled)
            || (ends_section() && fails(run, frame.row(no)))
    };
    let (mut seen, mut open) = (BTreeSet::new(), vec![frame.node(node)]);
    while let Some(no) = open.pop() {
        for from in &before[no.0 as usize] {
            if is_cause(*from) {
                return true;
            }
            if seen.insert(*from) {
                open.push(*from);
            }
        }
    }
    false
}
