//! Steps that name their inputs, in `with` or in `${name}` placeholders.
//!
//! Nothing is stored: the scope of a node does not change once it has started, so its task is bound
//! again wherever it is needed.
//!
//! Binding a task fills in those names from the values that it can see. Its cost is estimated in
//! graph edges, and converted to the units that limit the work of a log entry. All replicas must
//! compute the same cost, so the constants here are part of the replicated rules.

use std::sync::Arc;

use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::graph::{
    BindError, BoundTask, Composite, CompositeMode, DimensionValues, Function, ItemSource,
    NodeKind, Task, TaskCommand,
};
use dagmar_types::limits::{LARGE_VALUE_BYTES, TEMPLATE_READ_BYTES_MAX};
use dagmar_types::scope::{Rank, ValueView};
use dagmar_types::template::Template;
use dagmar_types::value::Value;

use crate::state::run::RunRow;
use crate::state::scope;

/// Parsing, or scanning, this many bytes takes about as long as following an edge.
const PARSED_BYTES_PER_EDGE: usize = 4;
const SCANNED_BYTES_PER_EDGE: usize = 32;
/// Finding a name in a scope takes about as long as following this many edges.
const LOOKUP_EDGES: usize = 4;

impl RunRow {
    /// The units that it takes to read what the node at `row` names, which is 0 for most nodes.
    pub fn binding_units(&self, row: u32, ruleset: &Ruleset) -> u32 {
        let graph = &self.graph.graph;
        let edges = match self.kind(row) {
            NodeKind::Task(task) if graph.task(task).needs_binding() => {
                let task = graph.task(task);
                let arguments = task.arguments.as_ref().map_or(0, Vec::len);
                arguments * LOOKUP_EDGES + self.template_work(row, task.templates())
            }
            NodeKind::Wait(wait) => {
                let wait = graph.wait(wait);
                let text = wait.template().map(|(_, template)| template);
                let templates = wait.show().iter().map(|entry| Template(entry)).chain(text);
                wait.arguments().len() * LOOKUP_EDGES + self.template_work(row, templates)
            }
            NodeKind::Composite(composite) => self.composite_work(row, graph.composite(composite)),
            _ => return 0,
        };
        (edges / ruleset.edges_per_unit as usize) as u32
    }

    /// An upper bound for substituting these templates, in edges.
    fn template_work<'t>(&self, row: u32, templates: impl Iterator<Item = Template<'t>>) -> usize {
        let mut text_bytes = 0;
        let mut read_bytes = 0;
        for template in templates {
            text_bytes += template.0.len();
            for placeholder in template.placeholders() {
                if read_bytes >= TEMPLATE_READ_BYTES_MAX {
                    break;
                }
                read_bytes += self.value_bytes(row, placeholder.name());
            }
        }
        (text_bytes + read_bytes.min(TEMPLATE_READ_BYTES_MAX)) / PARSED_BYTES_PER_EDGE
    }

    /// The cost in edges of starting a composite, which looks up names and then scans or hashes the
    /// values that choose its frames.
    fn composite_work(&self, row: u32, composite: &Composite) -> usize {
        let (lookups, mut bytes) = match &composite.mode {
            CompositeMode::Nested { arguments, .. } => (arguments.len(), 0),
            CompositeMode::Dynamic { arguments, .. } => (
                arguments.len(),
                self.section_source(row)
                    .map_or(0, |source| source.raw_json().len()),
            ),
            CompositeMode::Conditional {
                parameter,
                branches,
                ..
            } => (branches.len(), self.value_bytes(row, parameter)),
            _ => (0, 0),
        };

        match composite.items().map(|items| &items.source) {
            Some(ItemSource::Parameter(name)) => bytes += self.value_bytes(row, name),
            Some(ItemSource::Matrix(dimensions)) => {
                for dimension in dimensions {
                    bytes += match &dimension.values {
                        DimensionValues::Parameter(name) => self.value_bytes(row, name),
                        DimensionValues::List(list) => list.raw_json().len(),
                    };
                }
            }
            None => {}
        }
        lookups * LOOKUP_EDGES + bytes / SCANNED_BYTES_PER_EDGE
    }

    fn value_bytes(&self, row: u32, name: &str) -> usize {
        scope::find(self, row, name).map_or(0, |value| value.raw_json().len())
    }

    /// Whether a node of this kind always becomes ready when it starts.
    pub(crate) fn is_plain_task(&self, kind: NodeKind) -> bool {
        matches!(kind, NodeKind::Task(task) if !self.graph.graph.task(task).needs_binding())
    }

    /// Checks that the scope of the node at `row` has all that its definition names.
    pub(crate) fn check_binding(&self, row: u32) -> Result<(), BindError> {
        match self.kind(row) {
            NodeKind::Task(task) => self
                .bind(row, &self.graph.tasks[task.0 as usize])
                .map(|_| ()),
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
    pub fn bind(&self, row: u32, task: &Arc<Task>) -> Result<BoundTask, BindError> {
        let mut bound = task.bind(&|name| scope::find(self, row, name))?;
        if self.has_env_per_frame(row, task)
            && let Function::Process(TaskCommand::Python(function)) =
                &mut Arc::make_mut(&mut bound.task).function
        {
            // A warm interpreter serves only one set of environment variables. Each item would
            // start an interpreter that no other item can use, so warming one gains nothing.
            function.cold_start = true;
        }
        Ok(bound)
    }

    /// Whether the `env` of a nested step depends on more than the parameters of the run.
    pub(super) fn has_env_per_frame(&self, row: u32, task: &Task) -> bool {
        let values = task
            .environment
            .env
            .iter()
            .map(|(_, value)| Template(value));
        let mut names = values
            .flat_map(Template::placeholders)
            .map(|placeholder| placeholder.name());
        !self.frames.get(self.nodes.get(row).frame).is_root()
            && names.any(|name| {
                task.argument(name).is_some()
                    || scope::find(self, row, name).as_ref() != self.initial_scope.get(name)
            })
    }

    /// The values that the run log records as the inputs of an attempt.
    ///
    /// These are the arguments in the step's `with` or, without `with`, the values that its
    /// ancestors wrote. Artifacts and the values of placeholders are included in both cases. They
    /// are copied now because a map item cannot be looked up once its frame has ended.
    pub(crate) fn attempt_view(&self, row: u32) -> ValueView {
        let view = &self.nodes.get(row).view;
        let task = self.task_of(row).map(|task| self.graph.graph.task(task));
        let Some(task) = task.filter(|task| task.needs_binding()) else {
            return view.clone();
        };

        let find = |name: &str| scope::find(self, row, name);
        let mut recorded = if task.arguments.is_some() {
            view.files()
        } else {
            view.clone()
        };
        for argument in task.arguments.iter().flatten() {
            if let Ok(value) = argument.resolve(&find)
                && !self.is_large_duplicate(&value, argument.source())
            {
                recorded = recorded.with(&argument.name().into(), Rank::MIN, value);
            }
        }
        for name in task.substituted_names() {
            if let Some(value) = find(name)
                && !self.is_large_duplicate(&value, Some(name))
            {
                recorded = recorded.with(&name.into(), Rank::MIN, value);
            }
        }
        recorded
    }

    /// Whether a value is large, and the graph or the run's parameters hold it already. Recording
    /// it would repeat it for each item. `source` is the parameter from which the value was read,
    /// or None for a literal in the graph.
    fn is_large_duplicate(&self, value: &Value, source: Option<&str>) -> bool {
        value.raw_json().len() > LARGE_VALUE_BYTES
            && source.is_none_or(|source| self.initial_scope.get(source) == Some(value))
    }
}
