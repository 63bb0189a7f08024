//! Steps that name their inputs, in `with` or in `${name}` placeholders.
//!
//! Nothing is stored: the scope of a node does not change once it has started, so its task is bound
//! again wherever it is needed.

use std::sync::Arc;

use dagmar_common::graph::{BindError, BoundTask, Function, NodeKind, Task, TaskCommand};
use dagmar_common::limits::LARGE_VALUE_BYTES;
use dagmar_common::scope::ValueView;
use dagmar_common::template::Template;

use super::scope;
use crate::state::run::RunRow;

impl RunRow {
    /// Whether a node of this kind always becomes ready when it starts.
    pub(crate) fn is_plain_task(&self, kind: NodeKind) -> bool {
        matches!(kind, NodeKind::Task(task) if !self.graph.graph.task(task).needs_binding())
    }

    /// Checks that the scope of the node at `row` has all that its definition names.
    pub(crate) fn check_binding(&self, row: u32) -> Result<(), BindError> {
        match self.kind(row) {
            NodeKind::Task(task) => self.bind(row, &self.graph.tasks[task.0 as usize]).map(|_| ()),
            NodeKind::Wait(wait) => {
                let wait = self.graph.graph.wait(wait);
                self.bind_text(row, wait)?;
                self.bind_show(row, wait)?;
                self.bind_arguments(row, wait).map(|_| ())
            }
            _ => Ok(()),
        }
    }

    /// The task of the node at `row` with the values of its scope.
    pub(crate) fn bind(&self, row: u32, task: &Arc<Task>) -> Result<BoundTask, BindError> {
        let mut bound = task.bind(&|name| scope::find(self, row, name))?;
        if self.has_variables_of_its_own(row, task)
            && let Function::Process(TaskCommand::Python(function)) =
                &mut Arc::make_mut(&mut bound.task).function
        {
            // A warm interpreter serves one set of variables, so each item would start its own.
            function.cold_start = true;
        }
        Ok(bound)
    }

    /// Whether the `env` of a nested step depends on more than the parameters of the run.
    fn has_variables_of_its_own(&self, row: u32, task: &Task) -> bool {
        let values = task.environment.env.iter().map(|(_, value)| Template(value));
        let mut names = values.flat_map(Template::placeholders).map(|it| it.name());
        !self.frames.get(self.nodes.get(row).frame).is_root()
            && names.any(|name| {
                task.argument(name).is_some()
                    || scope::find(self, row, name).as_ref() != self.initial_scope.get(name)
            })
    }

    /// What the run log keeps of the scope of an attempt: the values written by its ancestors, or
    /// those of `with` instead, and the values of its placeholders. Items are gone when their
    /// frames have ended, so they cannot be looked up later.
    pub(crate) fn attempt_view(&self, row: u32) -> ValueView {
        let view = &self.nodes.get(row).view;
        let task = self.task_of(row).map(|task| self.graph.graph.task(task));
        let Some(task) = task.filter(|task| task.needs_binding()) else { return view.clone() };
        let find = |name: &str| scope::find(self, row, name);
        let arguments = task.arguments.iter().flatten();
        let arguments = arguments.map(|it| (it.name(), it.source(), it.resolve(&find).ok()));
        let substituted = task.substituted_names().map(|name| (name, Some(name), find(name)));
        let mut view = if task.arguments.is_some() { view.artifacts() } else { view.clone() };
        for (name, source, value) in arguments.chain(substituted) {
            let Some(value) = value else { continue };
            // The graph or the parameters of the run have it, and each item would repeat it.
            let is_recorded_elsewhere = value.raw_json().len() > LARGE_VALUE_BYTES
                && source.is_none_or(|source| self.initial_scope.get(source) == Some(&value));
            if !is_recorded_elsewhere {
                view = view.with(&name.into(), 0, value);
            }
        }
        view
    }
}
