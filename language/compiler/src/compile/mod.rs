//! Lowering of a typed pipeline to a graph.
//!
//! This is the last stage of the compiler. `spec` has checked each step on its own; here names
//! become numbers, and the checks that involve several steps run. A section is the set of steps
//! under one `steps` key. A composite is a step that contains sections, such as a map or a loop.

mod calls;
mod chains;
mod cycle;
mod finalizers;
mod implicit_parameters;
mod links;
mod map_inputs;
mod output_conflicts;
mod python_values;
mod references;
mod result_references;
mod streams;
mod symbols;

use std::collections::HashMap;
use std::hash::BuildHasher;

use dagmar_types::graph::{
    Condition, FinalizerKind, Graph, NodeKind, Parameter, Section, SectionBuilder, StepDescription,
    Task, propagate_between_tasks,
};
use dagmar_types::ids::{CompositeNo, NodeNo, SectionNo, TaskNo, WaitNo};
use references::StepReferences;
use symbols::SymbolTable;

use crate::diagnostic::{DiagnosticCode, Report};
use crate::source::SourceSpan;
use crate::spec::{
    BodySpec, CompositeSpec, ConditionSpec, PipelineSpec, SectionSpec, StepKind, StepSpec, pass_env,
};

/// Compiles a pipeline. The graph is meaningless if any error was reported.
pub(crate) fn compile(spec: PipelineSpec<'_>, report: &mut Report<'_>) -> Graph {
    let (result, result_reference) = spec
        .result
        .map(|result| (result.value, result.reference))
        .unzip();
    let mut lowering = Lowering {
        graph: Graph {
            name: spec.name,
            description: spec.description,
            time_limit: spec.time_limit,
            result,
            settings: spec.settings,
            ..Graph::default()
        },
        ..Lowering::default()
    };
    map_inputs::check(&spec.root, &spec.parameters, report);
    let parameter_names = Vec::from_iter(spec.parameters.iter().map(|parameter| parameter.name));
    for parameter in spec.parameters {
        lowering.graph.parameters.push(Parameter {
            name: parameter.name.value.to_owned(),
            kind: parameter.kind,
            default: parameter.default,
            description: parameter.description,
            choices: parameter.choices,
            ..Parameter::default()
        });
    }

    implicit_parameters::declare(&mut lowering.graph);
    let root_spans = Vec::from_iter(spec.root.steps.iter().map(|step| step.name.span));
    lowering.add_section(spec.root, report);
    // Only now are the parameters of nested pipelines known.
    for parameter in &mut lowering.graph.parameters {
        parameter.is_bound = lowering.graph.settings.binds(&parameter.name);
    }
    result_references::declare(&mut lowering.graph, &parameter_names, report);

    for variables in spec.pass_env.iter().chain(&report.inherited_variables) {
        lowering.graph.pass_to_all(variables);
    }
    pass_env::check(&lowering.graph, report);

    propagate_between_tasks(&mut lowering.graph.tasks);
    // The remaining passes follow values between steps, so they need the finished graph.
    let mut graph = lowering.graph.finish();
    check_path_sizes(&graph, &root_spans, report);
    streams::check(&mut graph, &lowering.streams, report);
    calls::check(&graph, &lowering.calls, report);
    python_values::annotate(&mut graph, report);
    references::check(&graph, &lowering.references, report);
    if let Some(name) = result_reference.flatten() {
        references::check_result(&graph, &name, report);
    }
    graph
}

/// Reports the error at the top-level step around the longest path. The step with that path may be
/// in another file, or in a section that is also used where it fits.
fn check_path_sizes(graph: &Graph, root_spans: &[SourceSpan], report: &mut Report<'_>) {
    let sizes = graph.path_sizes();
    let Err(error) = sizes.check(graph) else {
        return;
    };
    let (mut section, mut node) = sizes.longest_step;
    while let Some(parent) = graph.section(section).parent() {
        (section, node) = parent;
    }
    let span = root_spans.get(node.0 as usize).copied();
    report.error(DiagnosticCode::TooLarge, span, error.to_string());
}

/// The graph under construction, and the steps to check when it is complete.
#[derive(Default)]
struct Lowering {
    graph: Graph,
    tasks: TaskInterner,
    references: Vec<StepReferences>,
    calls: Vec<LocatedStep>,
    streams: Vec<LocatedStep>,
}

/// A step, and where the file names it.
#[derive(Clone, Copy)]
struct LocatedStep {
    section: SectionNo,
    node: NodeNo,
    span: SourceSpan,
}

impl Lowering {
    /// Sections are numbered in pre-order, so each comes after its parent.
    fn add_section(&mut self, spec: SectionSpec<'_>, report: &mut Report<'_>) -> SectionNo {
        let number = SectionNo(self.graph.sections.len() as u32);
        // Reserve the index now, because nested sections are added before this one is finished.
        self.graph.sections.push(Section::default());
        if spec.fail_fast {
            self.graph.fail_fast.push(number);
        }
        if spec.steps.iter().all(|step| step.kind.is_terminal()) {
            let message = "nothing to run: there are only terminal steps";
            report.error(DiagnosticCode::Empty, spec.span, message);
        }

        let mut names = SymbolTable::of(&spec.steps, report);
        let plan = chains::plan(&spec, &mut names, report);
        self.add_conditions(number, &spec.steps, &names, &plan.unreachable);

        // Add the nodes in the order in which the symbol table numbered them, since the edges use
        // those numbers: declared steps first, then implied terminals.
        let implied = names.implied();
        let mut section = SectionBuilder::default();
        for (step, is_head) in spec.steps.into_iter().zip(plan.heads) {
            let kind = self.lower_kind(step.kind, report);
            let node = section.node(step.name.value, kind, is_head);

            // Remember the steps that can only be checked once the graph is complete.
            let located = LocatedStep {
                section: number,
                node,
                span: step.name.span,
            };
            if self.graph.streamed_list(kind).is_some() {
                self.streams.push(located);
            }
            if let NodeKind::Composite(composite) = kind
                && self.graph.composite(composite).has_calls()
            {
                self.calls.push(located);
            }
            if !step.references.is_empty() {
                self.references.push(StepReferences {
                    section: number,
                    node,
                    names: step.references,
                });
            }

            if let Some(text) = step.description.map(str::to_owned) {
                self.graph.step_descriptions.push(StepDescription {
                    section: number,
                    node,
                    text,
                });
            }
        }

        for (name, kind) in implied {
            let is_head = false;
            section.node(name, kind, is_head);
        }
        for (from, kind, to) in plan.edges {
            section.edge(from, kind, to);
        }
        self.graph.sections[number.0 as usize] = section.finish();
        number
    }

    fn add_conditions(
        &mut self,
        section: SectionNo,
        steps: &[StepSpec<'_>],
        names: &SymbolTable<'_>,
        unreachable: &[bool],
    ) {
        for (index, step) in steps.iter().enumerate() {
            let Some(mut condition) = lower_condition(section, node_at(index), step, names) else {
                continue;
            };
            if unreachable[index] {
                // At run time, a condition that refers to states decides in place of the step's
                // edges, and could start an unreachable step. Without the references, the edges
                // decide, and the step is skipped.
                condition.referenced_steps.clear();
            }
            self.graph.conditions.push(condition);
        }
    }

    fn lower_kind(&mut self, kind: StepKind<'_>, report: &mut Report<'_>) -> NodeKind {
        match kind {
            StepKind::Task(task) => NodeKind::Task(self.add_task(*task)),
            StepKind::Composite(composite) => {
                NodeKind::Composite(self.add_composite(*composite, report))
            }
            StepKind::Wait(wait) => {
                self.graph.waits.push(*wait);
                NodeKind::Wait(WaitNo(self.graph.waits.len() as u32 - 1))
            }
            StepKind::Success => NodeKind::Success,
            StepKind::Fail => NodeKind::Fail,
            // An invalid step was already reported. A stub in its place lets the other checks run.
            StepKind::Stub | StepKind::Invalid => NodeKind::Stub,
        }
    }

    fn add_task(&mut self, task: Task) -> TaskNo {
        self.tasks.intern(&mut self.graph.tasks, task)
    }

    /// Merges in a pipeline from another file, and returns the new number of its root. Its
    /// parameters become parameters of the run, unless this pipeline declares them too.
    fn graft(&mut self, mut graph: Graph) -> SectionNo {
        for parameter in std::mem::take(&mut graph.parameters) {
            if !self
                .graph
                .parameters
                .iter()
                .any(|existing| existing.name == parameter.name)
            {
                self.graph.parameters.push(parameter);
            }
        }
        self.graph
            .graft(graph, |tasks, task| self.tasks.intern(tasks, task))
    }

    /// Composites are numbered in pre-order.
    fn add_composite(&mut self, spec: CompositeSpec<'_>, report: &mut Report<'_>) -> CompositeNo {
        output_conflicts::check_branches(&spec, report);
        output_conflicts::check_items(&spec, report);
        let index = self.graph.composites.len();
        self.graph.composites.push(spec.composite);

        let mut sections = Vec::with_capacity(spec.bodies.len());
        for body in spec.bodies {
            sections.push(match body {
                BodySpec::Section(section) => self.add_section(section, report),
                BodySpec::File(graph) => self.graft(*graph),
            });
        }
        self.graph.composites[index].for_each_section_mut(|body| *body = sections[body.0 as usize]);
        CompositeNo(index as u32)
    }
}

/// Lets equal tasks share one entry. It keeps only their hashes, because a second copy of each task
/// would be a third of the compiler's memory.
#[derive(Default)]
struct TaskInterner {
    by_hash: HashMap<u64, Vec<TaskNo>>,
}

impl TaskInterner {
    fn intern(&mut self, tasks: &mut Vec<Task>, task: Task) -> TaskNo {
        let hash = self.by_hash.hasher().hash_one(&task);
        let candidates = self.by_hash.entry(hash).or_default();
        if let Some(known) = candidates
            .iter()
            .find(|known| tasks[known.0 as usize] == task)
        {
            return *known;
        }
        let number = TaskNo(tasks.len() as u32);
        tasks.push(task);
        candidates.push(number);
        number
    }
}

fn lower_condition(
    section: SectionNo,
    node: NodeNo,
    step: &StepSpec<'_>,
    names: &SymbolTable<'_>,
) -> Option<Condition> {
    let ConditionSpec {
        when, references, ..
    } = &**step.condition.as_ref()?;
    let mut states: Vec<NodeNo> = step
        .states()
        .filter_map(|name| names.declared(name))
        .collect();
    states.sort_unstable();
    let finalizer = match (references.calls_always, references.calls_failure) {
        (true, _) => Some(FinalizerKind::Always),
        (false, true) => Some(FinalizerKind::OnFailure),
        (false, false) => None,
    };

    // A finalizer without `needs` waits for the whole section.
    let ends_section = finalizer.is_some() && step.needs.is_none();
    Some(Condition {
        section,
        node,
        when: when.clone(),
        referenced_steps: states,
        finalizer,
        ends_section,
    })
}

/// Converts an index in the list of steps to a node number.
fn node_at(index: usize) -> NodeNo {
    NodeNo(index as u32)
}
