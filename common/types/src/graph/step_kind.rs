//! The kinds of steps, as users tell them apart.
//!
//! These are for display, and differ from the engine's [`NodeKind`]. For example, a polled command
//! is a task to the engine, but a wait to the user.

use bincode::{Decode, Encode};

use super::{Function, Graph, NodeKind, TaskCommand, Wait};
use crate::ids::{NodeNo, SectionNo};

/// What a step does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub enum StepKind {
    /// A script or a program.
    #[default]
    Command,
    Python,
    Notebook,
    Approval,
    /// Waits for a time, a duration or a polled command.
    Wait,
    /// Starts a run of a deployed pipeline.
    Run,
    Stub,
    Map,
    Loop,
    /// Any other composite.
    Group,
    /// Not a step, but an item, branch or iteration.
    Frame,
    /// The calls of a dynamic function that waits for them.
    Calls,
}

impl Graph {
    /// Terminals count as stubs.
    pub fn step_kind(&self, section: SectionNo, node: NodeNo) -> StepKind {
        match self.section(section).kind(node) {
            NodeKind::Task(task) if self.task(task).poll.is_some() => StepKind::Wait,
            NodeKind::Task(task) => match &self.task(task).function {
                Function::Process(TaskCommand::Python(_)) => StepKind::Python,
                Function::Process(TaskCommand::Notebook(_)) => StepKind::Notebook,
                Function::Process(TaskCommand::Argv(_) | TaskCommand::Script { .. })
                | Function::Noop => StepKind::Command,
            },
            NodeKind::Composite(composite) => match self.composite(composite) {
                composite if composite.is_map() => StepKind::Map,
                composite if composite.has_definitions() => StepKind::Calls,
                composite if composite.is_loop() => StepKind::Loop,
                _ => StepKind::Group,
            },
            NodeKind::Wait(wait) => match self.wait(wait) {
                Wait::Approval { .. } => StepKind::Approval,
                Wait::Duration(_) | Wait::Time(_) => StepKind::Wait,
                Wait::Run { .. } => StepKind::Run,
            },
            NodeKind::Stub | NodeKind::Success | NodeKind::Fail => StepKind::Stub,
        }
    }
}
