//! Data-flow analysis of the values that Python code returns.
//!
//! It records two facts in each Python task:
//!
//! 1. Which inputs come from other Python code. A function converts text, such as `-p n=3`, to the
//!    annotated type of its argument, but must leave these inputs as they are.
//! 2. Which outputs a later map iterates over. These must be encoded item by item, so that the map
//!    can split them.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{
    Composite, CompositeMode, DimensionValues, Function, Graph, ItemSource, MapItems, NodeKind,
    PythonFunction, ReturnKind, StepArgument, Task, TaskCommand, ValueConversion,
};
use dagmar_types::ids::{CompositeNo, NodeNo, SectionNo, TaskNo};
use dagmar_types::limits::PYTHON_VISIBLE_VALUES_MAX;
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::scope::{Rank, Scope, ValueView};
use dagmar_types::value::Value;

use crate::diagnostic::{DiagnosticCode, Report};

/// The position of a step in the graph.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    section: SectionNo,
    node: NodeNo,
}

/// One entry in the `returns` of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReturnEntry {
    place: Place,
    index: usize,
}

/// Where a value comes from. The default is a value that is given as text, such as a parameter.
#[derive(Clone, Debug, Default)]
struct Origin {
    is_python: bool,
    /// The entries of `returns` that may have produced the value, and that declare no type. They get
    /// the type `list` if a map iterates over the value.
    producers: Vec<ReturnEntry>,
    /// How deeply maps have nested the values of `producers` in lists.
    depth: u32,
}

type Origins = SortedMap<Arc<str>, Origin>;

/// The steps together see more than [`PYTHON_VISIBLE_VALUES_MAX`] values.
struct TooManyValues;

/// Walks the graph in the order of execution, and tracks the origins of the values that steps see.
struct Flow<'g> {
    graph: &'g Graph,
    /// What the steps of each section write.
    outputs: Vec<Origins>,
    /// To follow the same rules of visibility as a run, the analysis uses a [`Scope`]. A scope holds
    /// only JSON values, so each origin is kept here, and the scope holds its index as a number.
    origins: Vec<Origin>,
    /// What is left of [`PYTHON_VISIBLE_VALUES_MAX`].
    remaining_names: usize,
    findings: Findings,
}

#[derive(Default)]
struct Findings {
    /// For each step that runs Python, the names of the values that it must not convert from text.
    steps: SortedMap<Place, Vec<String>>,
    /// The same for each dynamic composite, whose steps are compiled only at run time.
    generated_sections: Vec<(CompositeNo, Vec<String>)>,
    /// The returned values that a map iterates over.
    iterated: SortedSet<ReturnEntry>,
}

pub(super) fn annotate(graph: &mut Graph, report: &mut Report<'_>) {
    let converts_text = |task: &Task| task.conversion() == Some(ValueConversion::Text);
    let is_needed =
        graph.tasks.iter().any(converts_text) || graph.composites.iter().any(Composite::is_dynamic);
    if !is_needed || report.has_errors() {
        return;
    }

    let Ok(findings) = Flow::analyze(graph, &report.value_defaults.python_values) else {
        let message = format!(
            "the Python functions together see more than {PYTHON_VISIBLE_VALUES_MAX} outputs of \
             earlier steps"
        );
        let help = "give each function only its arguments, with `with`";
        report
            .error(DiagnosticCode::TooLarge, None, message)
            .help(help);
        return;
    };
    findings.apply(graph);
}

impl<'g> Flow<'g> {
    /// `inherited` names the Python values that a generated pipeline gets from its parent.
    fn analyze(graph: &'g Graph, inherited: &[String]) -> Result<Findings, TooManyValues> {
        let mut flow = Flow {
            graph,
            outputs: vec![Origins::new(); graph.sections.len()],
            origins: Vec::new(),
            remaining_names: PYTHON_VISIBLE_VALUES_MAX,
            findings: Findings::default(),
        };

        flow.collect_section_outputs();
        let root_scope = flow.root_scope(inherited);
        flow.visit_section(SectionNo(0), &Arc::new(root_scope))?;
        Ok(flow.findings)
    }

    fn collect_section_outputs(&mut self) {
        // A section's outputs include those of its nested sections. These have higher numbers, so go
        // backwards.
        for section in (0..self.graph.sections.len() as u32).rev().map(SectionNo) {
            let nodes = self.graph.section(section).nodes_by_rank().into_iter();
            let outputs = nodes
                .flat_map(|node| self.written_by(Place { section, node }))
                .collect();
            self.outputs[section.0 as usize] = outputs;
        }
    }

    fn root_scope(&mut self, inherited: &[String]) -> Scope {
        let mut initial = Origins::new();
        for parameter in &self.graph.parameters {
            initial.insert(parameter.name.as_str().into(), Origin::default());
        }
        for name in inherited {
            let origin = Origin {
                is_python: true,
                ..Origin::default()
            };
            initial.insert(name.as_str().into(), origin);
        }
        Scope {
            overlay: self.new_view(initial),
            base: None,
        }
    }

    fn written_by(&self, place: Place) -> Origins {
        match self.graph.section(place.section).kind(place.node) {
            NodeKind::Task(task) => returned_by(self.graph.task(task), place),
            NodeKind::Composite(composite) => self.merged_by(self.graph.composite(composite)),
            NodeKind::Wait(wait) => {
                let output = self.graph.wait(wait).output();
                Origins::from_iter(output.map(|name| (name.into(), Origin::default())))
            }
            _ => Origins::new(),
        }
    }

    fn merged_by(&self, composite: &Composite) -> Origins {
        let mut merged = Origins::new();
        let sections = composite.sections();
        let outputs = sections
            .iter()
            .flat_map(|section| &self.outputs[section.0 as usize]);
        for (name, origin) in outputs {
            let entry = merged.entry(name.clone()).or_default();
            entry.is_python |= origin.is_python;
            let depth = origin.depth + u32::from(composite.is_map());
            // A later map gets the result of the reducer, which encodes a list item by item anyway.
            let is_reduced = composite.reducer().is_some();
            // An origin has one depth. If branches disagree, the first with producers decides it.
            let fits_depth = entry.producers.is_empty() || entry.depth == depth;
            if !is_reduced && fits_depth {
                entry.producers.extend(&origin.producers);
                entry.depth = depth;
            }
        }
        merged
    }

    fn visit_section(&mut self, number: SectionNo, base: &Arc<Scope>) -> Result<(), TooManyValues> {
        let graph = self.graph;
        let section = self.graph.section(number);
        // For each node, the values that its predecessors have passed on so far.
        let mut views = vec![ValueView::default(); section.len() as usize];
        let mut final_view = None;
        for node in section.nodes_by_rank() {
            let place = Place {
                section: number,
                node,
            };
            let mut view = std::mem::take(&mut views[node.0 as usize]);
            // A finalizer that waits for the whole section sees the outputs of all its steps, even
            // without edges from them.
            if graph.ends_section(number, node) {
                let all = final_view.get_or_insert_with(|| {
                    let outputs = self.outputs[number.0 as usize].clone();
                    self.new_view(outputs)
                });
                view = all.clone();
            }

            let scope = Scope {
                overlay: view.clone(),
                base: Some(base.clone()),
            };
            match section.kind(node) {
                NodeKind::Task(task) => self.visit_task(place, graph.task(task), &scope)?,
                NodeKind::Composite(composite) => self.visit_composite(composite, scope)?,
                _ => {}
            }

            let written = self.written_by(place);
            let view = self.extend_view(view, section.rank(node), written);
            for target in section.edges(node).targets {
                views[target.0 as usize] = views[target.0 as usize].join(&view);
            }
        }
        Ok(())
    }

    fn visit_task(
        &mut self,
        place: Place,
        task: &Task,
        scope: &Scope,
    ) -> Result<(), TooManyValues> {
        let converts_text = matches!(
            &task.function,
            Function::Process(TaskCommand::Python(function))
                if function.conversion == ValueConversion::Text && !function.is_reducer
        );
        let names = match &task.arguments {
            _ if !converts_text => Vec::new(),
            Some(arguments) => python_names(self.argument_origins(arguments, scope)),
            None => self.python_names_in(scope)?,
        };

        if task.conversion().is_some() {
            self.findings.steps.insert(place, names);
        }
        Ok(())
    }

    fn visit_composite(&mut self, number: CompositeNo, scope: Scope) -> Result<(), TooManyValues> {
        let composite = self.graph.composite(number);
        let names = composite.frame_names().into_iter();
        let mut given: Origins = names.map(|name| (name.into(), Origin::default())).collect();
        match &composite.mode {
            CompositeMode::Map { items, .. } => given.extend(self.visit_map_items(items, &scope)),
            CompositeMode::Nested { arguments, .. } | CompositeMode::Dynamic { arguments, .. } => {
                given.extend(self.argument_origins(arguments, &scope));
            }
            CompositeMode::Loop { body, .. } => {
                // An iteration also sees the outputs of the previous one. But a name that the first
                // iteration gets from outside keeps that origin.
                let earlier = self.outputs[body.0 as usize]
                    .iter()
                    .filter(|(name, _)| scope.get(name).is_none());
                given.extend(earlier.map(|(name, origin)| (name.clone(), origin.clone())));
            }
            CompositeMode::Parallel { .. } | CompositeMode::Conditional { .. } => {}
        }

        let overlay = self.new_view(given);
        let frame = Arc::new(Scope {
            overlay,
            base: Some(Arc::new(scope)),
        });
        if composite.is_dynamic() {
            let names = self.python_names_in(&frame)?;
            self.findings.generated_sections.push((number, names));
        }

        for body in composite.sections() {
            self.visit_section(body, &frame)?;
        }
        Ok(())
    }

    fn argument_origins(&self, arguments: &[StepArgument], scope: &Scope) -> Origins {
        let origin =
            |argument: &StepArgument| argument.source().map(|name| self.origin_of(scope, name));
        arguments
            .iter()
            .map(|argument| (argument.name().into(), origin(argument).unwrap_or_default()))
            .collect()
    }

    /// Returns the origins of the names that a map defines for its body.
    fn visit_map_items(&mut self, items: &MapItems, scope: &Scope) -> Origins {
        let mut given = Origins::new();
        let mut item = match &items.source {
            ItemSource::Parameter(name) => self.iterate(scope, name),
            ItemSource::Matrix(dimensions) => {
                for dimension in dimensions {
                    if let DimensionValues::Parameter(name) = &dimension.values {
                        given.insert(dimension.key.as_str().into(), self.iterate(scope, name));
                    }
                }
                Origin {
                    is_python: given.values().any(|origin| origin.is_python),
                    ..Origin::default()
                }
            }
        };

        // A batch is a list of items, so the keys of a matrix have no single value in it.
        if items.batch.is_some() {
            given.clear();
            item.depth += 1;
        }
        if let Some(name) = items.iterate_as.as_deref() {
            given.insert(name.into(), item);
        }
        given
    }

    /// Notes that a map iterates over a value, and returns the origin of its items.
    fn iterate(&mut self, scope: &Scope, name: &str) -> Origin {
        let mut origin = self.origin_of(scope, name);
        // If an earlier map collected the list, iterating only removes that level again. Otherwise
        // the producer's own value is split, and must be encoded as a list.
        match origin.depth.checked_sub(1) {
            Some(depth) => origin.depth = depth,
            None => self.findings.iterated.extend(origin.producers.drain(..)),
        }
        origin
    }

    fn python_names_in(&mut self, scope: &Scope) -> Result<Vec<String>, TooManyValues> {
        let visible = scope.flatten();
        // Each step can see the outputs of all earlier ones, so the total can grow quadratically.
        self.remaining_names = self
            .remaining_names
            .checked_sub(visible.len())
            .ok_or(TooManyValues)?;
        let is_python =
            |index: &Value| self.origin_at(index).is_some_and(|origin| origin.is_python);
        let names = visible.iter().filter(|(_, index)| is_python(index));
        Ok(identifiers(names.map(|(name, _)| name)))
    }

    /// A view of values at the lowest rank, so that any step can overwrite them.
    fn new_view(&mut self, origins: Origins) -> ValueView {
        self.extend_view(ValueView::default(), Rank::MIN, origins)
    }

    fn extend_view(&mut self, mut view: ValueView, rank: Rank, origins: Origins) -> ValueView {
        for (name, origin) in origins {
            let index = Value::from_raw_json(self.origins.len().to_string());
            self.origins.push(origin);
            view = view.with(&name, rank, index);
        }
        view
    }

    fn origin_of(&self, scope: &Scope, name: &str) -> Origin {
        scope
            .get(name)
            .and_then(|index| self.origin_at(index))
            .cloned()
            .unwrap_or_default()
    }

    fn origin_at(&self, index: &Value) -> Option<&Origin> {
        self.origins.get(index.raw_json().parse::<usize>().ok()?)
    }
}

impl Findings {
    fn apply(self, graph: &mut Graph) {
        for (composite, names) in self.generated_sections {
            let mode = &mut graph.composites[composite.0 as usize].mode;
            if let CompositeMode::Dynamic { defaults, .. } = mode {
                defaults.values.python_values = names;
            }
        }

        let mut editor = TaskEditor::default();
        for (place, names) in self.steps {
            let section = &mut graph.sections[place.section.0 as usize];
            let NodeKind::Task(old) = section.kind(place.node) else {
                continue;
            };
            let mut task = editor.original(&graph.tasks, old).clone();
            if let Function::Process(TaskCommand::Python(function)) = &mut task.function {
                function.python_values = names;
            }

            for (index, returned) in task.returns.iter_mut().enumerate() {
                if self.iterated.contains(&ReturnEntry { place, index }) {
                    returned.declared_type = ParameterKind::List;
                }
            }

            let new = editor.store(&mut graph.tasks, old, task);
            section.set_kind(place.node, NodeKind::Task(new));
        }
    }
}

/// Edits the tasks of single steps. Steps with equal tasks share one entry of `Graph::tasks`, but may
/// need different edits. The first edited version replaces that entry, and others are appended.
#[derive(Default)]
struct TaskEditor {
    /// What the replaced entries held, by their index.
    originals: HashMap<usize, Task>,
    /// The versions stored so far, so that equal ones share an entry again.
    stored: HashMap<Task, TaskNo>,
}

impl TaskEditor {
    fn original<'a>(&'a self, tasks: &'a [Task], number: TaskNo) -> &'a Task {
        let index = number.0 as usize;
        self.originals.get(&index).unwrap_or(&tasks[index])
    }

    /// Stores an edited version of the task `old`, and returns its number.
    fn store(&mut self, tasks: &mut Vec<Task>, old: TaskNo, edited: Task) -> TaskNo {
        if let Some(number) = self.stored.get(&edited) {
            return *number;
        }

        let index = old.0 as usize;
        let number = if let Entry::Vacant(original) = self.originals.entry(index) {
            original.insert(std::mem::replace(&mut tasks[index], edited.clone()));
            old
        } else {
            tasks.push(edited.clone());
            TaskNo(tasks.len() as u32 - 1)
        };
        self.stored.insert(edited, number);
        number
    }
}

fn returned_by(task: &Task, place: Place) -> Origins {
    let conversion = task.conversion();
    let returns = task.returns.iter().enumerate().map(|(index, returned)| {
        // A path or a metric is not passed on as it was returned.
        let is_text = returned.kind == ReturnKind::Metric || returned.declared_type.is_data();
        let is_undeclared = conversion == Some(ValueConversion::Text)
            && returned.kind == ReturnKind::Value
            && returned.declared_type == ParameterKind::Any;
        let producers = if is_undeclared {
            vec![ReturnEntry { place, index }]
        } else {
            Vec::new()
        };
        let origin = Origin {
            is_python: conversion.is_some() && !is_text,
            producers,
            depth: 0,
        };
        (returned.name.as_str().into(), origin)
    });
    returns.collect()
}

fn python_names(origins: Origins) -> Vec<String> {
    identifiers(
        origins
            .iter()
            .filter(|(_, origin)| origin.is_python)
            .map(|(name, _)| name),
    )
}

/// Keeps only Python identifiers, because no other name can have a type annotation.
fn identifiers<'a>(names: impl Iterator<Item = &'a Arc<str>>) -> Vec<String> {
    names
        .filter(|name| PythonFunction::is_identifier(name))
        .map(ToString::to_string)
        .collect()
}
