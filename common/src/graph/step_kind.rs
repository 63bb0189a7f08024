//! What a step does.

use super::{Function, Graph, NodeKind, TaskCommand, Wait};
use crate::ids::{NodeNo, SectionNo};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepKind {
    Command,
    Python,
    Notebook,
    Approval,
    Wait,
    Run,
    Stub,
    Map,
    Loop,
    Group,
}

impl Graph {
    pub fn step_kind(&self, section: SectionNo, node: NodeNo) -> StepKind {
        match self.section(section).kind(node) {
            NodeKind::Task(task) if self.task(task).poll.is_some() => StepKind::Wait,
            NodeKind::Task(task) => match self.task(task).function {
                Function::Process(TaskCommand::Python(_)) => StepKind::Python,
                Function::Process(TaskCommand::Notebook(_)) => StepKind::Notebook,
                _ => StepKind::Command,
            },
            NodeKind::Composite(it) if self.composite(it).is_map() => StepKind::Map,
            NodeKind::Composite(it) if self.composite(it).is_loop() => StepKind::Loop,
            NodeKind::Composite(_) => StepKind::Group,
            NodeKind::Wait(wait) => match self.wait(wait) {
                Wait::Approval { .. } => StepKind::Approval,
                Wait::Run { .. } => StepKind::Run,
                _ => StepKind::Wait,
            },
            NodeKind::Stub | NodeKind::Success | NodeKind::Fail => StepKind::Stub,
        }
    }
}
