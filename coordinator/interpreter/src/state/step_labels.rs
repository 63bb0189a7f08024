//! Tells apart the steps of a program that run the same command, so that they share no cached result.
//!
//! A program is the root of a graph or a generated section, with all that is nested in it except
//! other generated sections. A label says how a step's arguments are written, and how many equal
//! steps come before it. Adding, removing or reordering other steps therefore does not change it.

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{
    CompositeMode, Function, Graph, NodeKind, StepArgument, Task, TaskCommand, Wait,
};
use dagmar_types::ids::{CompositeNo, Digest, NodeNo, SectionNo, TaskNo};

/// The argument in which the Python SDK passes a function that cannot be imported.
const FUNCTION_ARGUMENT: &str = "_function";
/// The argument that describes the pipeline to a dynamic function. It depends on their positions.
const CONTEXT_ARGUMENT: &str = "dagmar_section";

pub type StepId = (SectionNo, NodeNo);

/// The labels of the cached tasks of a graph, and of the sections and child runs that may have some.
#[derive(Clone, Debug, Default)]
pub struct StepLabels {
    labels: SortedMap<StepId, StepLabel>,
    /// The composites around those steps, and the maps that feed such a composite as a stream.
    enclosing: SortedSet<CompositeNo>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct StepLabel {
    /// What the step runs, without its arguments.
    pub(crate) command: Digest,
    /// Like `command`, but differs between the functions that are passed as values.
    callee: Digest,
    /// Unique within the program.
    pub(crate) call: Digest,
    /// Whether no other step of the program has this `callee`.
    pub(crate) is_only_call: bool,
    /// The number of tasks and child runs before this step, or before the task that generates it.
    pub(crate) position: u32,
}

impl StepLabels {
    pub fn of(graph: &Graph) -> Self {
        let mut labels = StepLabels::default();
        labels.add_sections(graph, 0);
        labels
    }

    pub fn get(&self, step: StepId) -> Option<&StepLabel> {
        self.labels.get(&step)
    }

    /// Pairs steps with those that have the same label in another graph.
    pub fn matching(&self, other: &StepLabels) -> SortedMap<StepId, StepId> {
        let others =
            SortedMap::from_iter(other.labels.iter().map(|(step, label)| (label.call, *step)));
        let labels = self.labels.iter();
        labels
            .filter_map(|(step, label)| Some((*step, *others.get(&label.call)?)))
            .collect()
    }

    /// Whether a cached step may depend on which item of this map it belongs to.
    pub fn needs_items_of(&self, map: CompositeNo) -> bool {
        self.enclosing.contains(&map)
    }

    /// Labels the programs that start in the sections from number `first` on.
    pub fn add_sections(&mut self, graph: &Graph, first: usize) {
        for number in (first as u32..graph.sections.len() as u32).map(SectionNo) {
            let parent = graph.section(number).parent();
            let is_program = parent
                .is_none_or(|parent| generated_section(graph, kind_of(graph, parent)).is_some());
            let mut steps = Vec::new();
            if is_program && self.collect_steps(graph, number, &mut steps) {
                self.label_program(graph, &steps);
            }
        }
    }

    /// Lists the tasks and the other steps that need a label, in program order. True if any does.
    fn collect_steps(&mut self, graph: &Graph, number: SectionNo, steps: &mut Vec<StepId>) -> bool {
        let section = graph.section(number);
        let mut has_labels = false;
        for node in section.nodes() {
            match section.kind(node) {
                NodeKind::Composite(composite) if !graph.composite(composite).is_dynamic() => {
                    for body in graph.composite(composite).sections() {
                        if self.collect_steps(graph, body, steps) {
                            self.enclosing.insert(composite);
                            has_labels = true;
                        }
                    }
                }
                kind if needs_label(graph, kind) => {
                    steps.push((number, node));
                    has_labels = true;
                }
                NodeKind::Task(_) => steps.push((number, node)),
                _ => {}
            }
        }

        // The last stream of a chain comes first.
        for stream in graph.streams(number).iter().rev() {
            if let NodeKind::Composite(map) = section.kind(stream.map)
                && let NodeKind::Composite(owner) = section.kind(stream.owner)
                && self.enclosing.contains(&map)
            {
                self.enclosing.insert(owner);
            }
        }
        has_labels
    }

    fn label_program(&mut self, graph: &Graph, steps: &[StepId]) {
        let mut labeler = Labeler::default();
        let mut labels = Vec::new();
        for &step in steps {
            let label = labeler.next_label(graph, kind_of(graph, step));
            if needs_label(graph, kind_of(graph, step)) {
                labels.push((step, label));
            }
        }
        for (step, mut label) in labels {
            label.is_only_call = labeler.callee_counts.get(&label.callee) == Some(&1);
            self.labels.insert(step, label);
        }
    }
}

/// Labels the steps of one program, in their order. A signature is a label that lacks the step's own
/// number, so equal steps have the same.
#[derive(Default)]
struct Labeler<'g> {
    next_position: u32,
    /// Many steps can share a task with many arguments, so each task is hashed only once.
    signatures: SortedMap<TaskNo, StepLabel>,
    /// The signature of the step that returns each parameter.
    producers: SortedMap<&'g str, StepLabel>,
    call_counts: SortedMap<Digest, u32>,
    callee_counts: SortedMap<Digest, u32>,
}

impl<'g> Labeler<'g> {
    fn next_label(&mut self, graph: &'g Graph, kind: NodeKind) -> StepLabel {
        let mut label = self.signature(graph, kind);
        if !matches!(kind, NodeKind::Composite(_)) {
            label.position = self.next_position;
            self.next_position += 1;
        }
        if let NodeKind::Task(number) = kind
            && self.signatures.insert(number, label).is_none()
        {
            for output in &graph.task(number).returns {
                self.producers.insert(&output.name, label);
            }
        }

        *self.callee_counts.entry(label.callee).or_default() += 1;
        let count = self.call_counts.entry(label.call).or_default();
        label.call = Digest::of_encoded(&(label.call, *count));
        *count += 1;
        label
    }

    fn signature(&self, graph: &Graph, kind: NodeKind) -> StepLabel {
        if let NodeKind::Task(number) = kind {
            let known = self.signatures.get(&number).copied();
            known.unwrap_or_else(|| self.task_signature(graph.task(number)))
        } else if let NodeKind::Wait(number) = kind
            && let wait @ Wait::Run { pipeline, .. } = graph.wait(number)
        {
            let command = Digest::of_encoded(&("run", pipeline));
            let signature = StepLabel {
                command,
                callee: command,
                call: command,
                ..StepLabel::default()
            };
            self.with_arguments(signature, wait.arguments())
        } else if let Some((source, arguments)) = generated_section(graph, kind) {
            // A generated section stands for the call of the function that generates it.
            let mut signature = self.producers.get(source).copied().unwrap_or_default();
            signature.callee = Digest::of_encoded(&("section", signature.command));
            self.with_arguments(signature, arguments)
        } else {
            unreachable!("no other kind of step is collected")
        }
    }

    fn task_signature(&self, task: &Task) -> StepLabel {
        let command = match &task.function {
            Function::Process(TaskCommand::Argv(argv)) => Digest::of_encoded(argv),
            Function::Process(TaskCommand::Script { text, .. }) => Digest::of_encoded(text),
            Function::Process(TaskCommand::Python(function)) => Digest::of_encoded(&function.path),
            Function::Process(TaskCommand::Notebook(file)) => Digest::of_encoded(&file.path),
            Function::Noop => Digest::default(),
        };
        let signature = StepLabel {
            command,
            callee: Digest::of_encoded(&(command, task.argument(FUNCTION_ARGUMENT))),
            call: Digest::of_encoded(&(command, &task.environment.env)),
            ..StepLabel::default()
        };
        self.with_arguments(signature, task.arguments.as_deref().unwrap_or_default())
    }

    fn with_arguments(&self, mut signature: StepLabel, arguments: &[StepArgument]) -> StepLabel {
        let mut written = Vec::new();
        let mut results = Vec::new();
        for argument in arguments {
            // A result counts by its step, because its name depends on the position of that step.
            if let Some(producer) = argument.source().and_then(|name| self.producers.get(name)) {
                results.push((argument.name(), producer.call));
            } else if argument.name() != CONTEXT_ARGUMENT {
                written.push(argument);
            }
        }
        signature.call = Digest::of_encoded(&(signature.call, written, results));
        signature
    }
}

fn kind_of(graph: &Graph, (section, node): StepId) -> NodeKind {
    graph.section(section).kind(node)
}

/// The parameter with the source of a generated section, and its arguments.
fn generated_section(graph: &Graph, kind: NodeKind) -> Option<(&str, &[StepArgument])> {
    let NodeKind::Composite(composite) = kind else {
        return None;
    };
    match &graph.composite(composite).mode {
        CompositeMode::Dynamic {
            parameter,
            arguments,
            ..
        } => Some((parameter, arguments)),
        _ => None,
    }
}

fn needs_label(graph: &Graph, kind: NodeKind) -> bool {
    graph.may_use_cache(kind) || generated_section(graph, kind).is_some()
}
