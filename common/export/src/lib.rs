//! Exporters: they write a pipeline in the language of another engine.
//!
//! The other engine only orders the steps. Each step runs `dagmar execute-step` in a container,
//! which applies the rules of the coordinator and finds the rest of the run in a shared store.

mod argo;
mod step_functions;

use dagmar_common::graph::{
    Composite, Graph, NodeKind, Parameter, ParameterKind, PipelineSettings, Task, Wait,
};
use dagmar_common::ids::{Digest, NodeNo, SectionNo};
use dagmar_common::markers::has_markers;
use dagmar_common::step_path::{format_frame_key, format_step_path};
use dagmar_common::value::Value;
use dagmar_compiler::{ExportTarget, PipelineElement};

/// A pipeline to export, and where its steps find their plan.
#[derive(Clone, Copy, Debug)]
pub struct ExportRequest<'a> {
    pub graph: &'a Graph,
    /// The name of the pipeline, or of its file.
    pub name: &'a str,
    /// The URL of the shared store.
    pub store: &'a str,
    pub plan: Digest,
}

/// A step, a parameter or a setting that an engine cannot express.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsupported {
    pub element: PipelineElement,
    pub limitation: Limitation,
}

/// Why something cannot be exported, and what to use instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limitation {
    pub reason: &'static str,
    pub help: &'static str,
}

/// The translation of pipelines for one engine.
pub trait Exporter {
    /// Writes the definition of a pipeline that has passed all checks.
    fn render(&self, request: ExportRequest<'_>) -> String;

    /// The command that submits the written file.
    fn submit_command(&self, file: &str, is_scheduled: bool) -> String;

    fn check_task(&self, task: &Task) -> Option<Limitation>;

    fn check_composite(&self, _composite: &Composite, _store: &str) -> Option<Limitation> {
        None
    }

    /// Whether the engine can give a run its partition and its scheduled time, and limit a pipeline
    /// to one run at a time.
    fn manages_runs(&self) -> bool {
        false
    }

    /// Checks what concerns several steps at once.
    fn check_graph(&self, _graph: &Graph) -> Vec<Unsupported> {
        Vec::new()
    }

    /// Whether a parameter becomes an input of the engine.
    fn is_input(&self, _parameter: &Parameter) -> bool {
        true
    }

    /// Writes the definition, or lists everything in the pipeline that the engine cannot express.
    fn export(&self, request: ExportRequest<'_>) -> Result<String, Vec<Unsupported>> {
        let graph = request.graph;
        let mut unsupported = Vec::new();
        let mut reject = |element, limitation| {
            unsupported.push(Unsupported {
                element,
                limitation,
            })
        };

        let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-".contains(c);
        for (key, limitation) in unsupported_settings(&graph.settings, self.manages_runs()) {
            reject(PipelineElement::Setting(key), limitation);
        }
        for parameter in &graph.parameters {
            if parameter.is_bound && graph.settings.partition.is_none() && !self.manages_runs() {
                reject(
                    PipelineElement::Parameter(parameter.name.clone()),
                    LOGICAL_TIME,
                );
            }

            if self.is_input(parameter) && !parameter.name.chars().all(is_plain) {
                reject(
                    PipelineElement::Parameter(parameter.name.clone()),
                    PARAMETER_NAME,
                );
            }

            if parameter.kind.is_data() {
                reject(
                    PipelineElement::Parameter(parameter.name.clone()),
                    DATA_PARAMETER,
                );
            } else if parameter.default.as_ref().is_some_and(has_markers) {
                reject(
                    PipelineElement::Parameter(parameter.name.clone()),
                    UPLOADED_VALUE,
                );
            }
        }

        for (number, section) in (0..).map(SectionNo).zip(&graph.sections) {
            for node in section.nodes() {
                let limitation = match section.kind(node) {
                    NodeKind::Task(item) if graph.task(item).environment.executor.is_some() => {
                        Some(EXECUTOR)
                    }
                    NodeKind::Task(task) if graph.task(task).poll.is_some() => Some(POLL),
                    NodeKind::Task(task) => self.check_task(graph.task(task)),
                    NodeKind::Wait(wait) => check_wait(graph, number, node, graph.wait(wait)),
                    NodeKind::Composite(item) if graph.composite(item).is_dynamic() => {
                        Some(GENERATED)
                    }
                    NodeKind::Composite(item) => {
                        self.check_composite(graph.composite(item), request.store)
                    }
                    _ => None,
                };
                if let Some(limitation) = limitation {
                    reject(
                        PipelineElement::Step(graph.path(number, node, &[])),
                        limitation,
                    );
                }
            }
        }

        unsupported.extend(self.check_graph(graph));
        if unsupported.is_empty() {
            Ok(self.render(request))
        } else {
            Err(unsupported)
        }
    }
}

/// The exporter for the engine that a configuration selects.
pub fn exporter(target: &ExportTarget) -> &dyn Exporter {
    match target {
        ExportTarget::Argo(argo) => argo,
        ExportTarget::StepFunctions(settings) => settings,
    }
}

fn unsupported_settings(
    settings: &PipelineSettings,
    manages_runs: bool,
) -> impl Iterator<Item = (&'static str, Limitation)> {
    let PipelineSettings {
        partition,
        triggers,
        max_runs,
        deadline,
        notify,
    } = settings;
    let catches_up = triggers
        .schedule
        .as_ref()
        .is_some_and(|schedule| schedule.catch_up.is_some());
    let keys = [
        (
            "partition",
            partition.is_some() && !manages_runs,
            LOGICAL_TIME,
        ),
        ("on.schedule", catches_up, CATCH_UP),
        ("on.success", !triggers.success.is_empty(), COORDINATOR),
        ("on.objects", triggers.objects.is_some(), COORDINATOR),
        (
            "max_runs",
            max_runs.is_some_and(|count| count > 1 || !manages_runs),
            COORDINATOR,
        ),
        ("deadline", deadline.is_some(), COORDINATOR),
        ("notify", !notify.is_empty(), COORDINATOR),
    ];
    keys.into_iter()
        .filter_map(|(key, is_used, limitation)| is_used.then_some((key, limitation)))
}

const COORDINATOR: Limitation = Limitation {
    reason: "needs a Dagmar coordinator",
    help: "remove the key, or run the pipeline on a cluster with `dagmar deploy`",
};
const CATCH_UP: Limitation = Limitation {
    reason: "has `catch_up`, which needs a Dagmar coordinator",
    ..COORDINATOR
};
const LOGICAL_TIME: Limitation = Limitation {
    reason: "needs the logical time of a run, which the engine does not provide",
    help: "parameters: {day: {type: date}}    to pass the date with each run",
};

/// The engines wait for a duration by themselves, so they cannot apply a condition to it.
fn check_wait(graph: &Graph, section: SectionNo, node: NodeNo, wait: &Wait) -> Option<Limitation> {
    let condition = graph.condition(section, node);
    let mut enclosing_steps = std::iter::successors(Some((section, node)), |(section, _)| {
        graph.section(*section).parent()
    });
    let is_in_finalizer = enclosing_steps.any(|(section, node)| is_finalizer(graph, section, node));
    match wait {
        _ if condition.is_some_and(|condition| condition.when.is_none()) => None,
        Wait::Approval { .. } => Some(APPROVAL),
        Wait::Time(_) => Some(WAIT_FOR_TIME),
        Wait::Run { .. } => Some(CHILD_RUN),
        Wait::Duration(_) => (condition.is_some() || is_in_finalizer).then_some(CONDITIONAL_WAIT),
    }
}

/// Whether the engine has work to do at a node. It has none at stubs and terminals.
fn is_step(graph: &Graph, section: SectionNo, node: NodeNo) -> bool {
    let kind = graph.section(section).kind(node);
    matches!(kind, NodeKind::Task(_) | NodeKind::Composite(_))
        || wait_seconds(graph, section, node).is_some()
}

fn is_finalizer(graph: &Graph, section: SectionNo, node: NodeNo) -> bool {
    graph
        .condition(section, node)
        .is_some_and(|condition| condition.finalizer.is_some())
}

/// The whole seconds for which the engine waits at a node; None for all other nodes.
fn wait_seconds(graph: &Graph, section: SectionNo, node: NodeNo) -> Option<u64> {
    let NodeKind::Wait(wait) = graph.section(section).kind(node) else {
        return None;
    };
    let Wait::Duration(span) = graph.wait(wait) else {
        return None;
    };
    graph
        .condition(section, node)
        .is_none()
        .then(|| span.0.div_ceil(1_000_000))
}

const POLL: Limitation = Limitation {
    reason: "polls a command, which the engine cannot do without a running container",
    help: "use a task that loops until the command succeeds",
};

const WAIT_FOR_TIME: Limitation = Limitation {
    reason: "waits for a time, which the engine cannot work out",
    help: "for: 10m    to wait for a duration, or start the workflow at that time",
};

const CONDITIONAL_WAIT: Limitation = Limitation {
    reason: "is a wait under a `when`, which the engine cannot evaluate",
    help: "remove `when`, or use a task with `command: sleep SECONDS`",
};

const CHILD_RUN: Limitation = Limitation {
    reason: "starts a deployed pipeline, which needs a coordinator",
    help: "type: dag    to include the other pipeline's file",
};

const PARAMETER_NAME: Limitation = Limitation {
    reason: "is a parameter name that the engine does not accept",
    help: "use only ASCII letters, digits, `_` and `-` in parameter names",
};
const DATA_PARAMETER: Limitation = Limitation {
    reason: "is a `file` or `dir` parameter, which the engine cannot upload or pin",
    help: "type: text    to pass a URL, which a step downloads",
};
const UPLOADED_VALUE: Limitation = Limitation {
    reason: "holds a file, a directory or a large Python object, which the engine cannot upload",
    help: "create the value in a task, and define tasks at the top level of a module",
};
const APPROVAL: Limitation = Limitation {
    reason: "is an approval step",
    help: "split the pipeline in two, and start the second part after reviewing the first",
};
const EXECUTOR: Limitation = Limitation {
    reason: "was compiled for an executor plugin",
    help: "export the pipeline file instead of its compiled graph",
};
const GENERATED: Limitation = Limitation {
    reason: "runs steps that are generated at run time",
    help: "dagmar run    to run the pipeline locally or on a cluster",
};

/// Characters in names that an engine would interpret.
const ESCAPES: [(char, &str); 5] = [
    ('$', "%24"),
    ('{', "%7B"),
    ('}', "%7D"),
    ('\'', "%27"),
    ('\\', "%5C"),
];

/// Escapes a part of a step path for an engine. Names never contain `%`.
fn escape(part: String) -> String {
    ESCAPES
        .iter()
        .fold(part, |part, (from, to)| part.replace(*from, to))
}

/// The name of a step, as an engine puts it into a step path.
fn escape_name(name: &str) -> String {
    escape(format_step_path(name))
}

/// What an engine appends to the path of a composite for the frame with this key.
fn frame_suffix(key: &str) -> String {
    escape(format_frame_key(key))
}

/// Decodes a step path that an engine has assembled from escaped parts.
pub fn unescape_path(path: &str) -> String {
    ESCAPES.iter().fold(path.to_owned(), |path, (to, from)| {
        path.replace(from, &to.to_string())
    })
}

/// The shortest text that parses back to this value.
fn as_text(kind: ParameterKind, value: &Value) -> String {
    let unquoted = value.unquoted();
    let is_plain_text = kind == ParameterKind::Text && !unquoted.starts_with('"');
    let round_trips = is_plain_text || Value::infer(&unquoted) == *value;
    if unquoted.contains("{{") {
        // Argo would substitute the text between double braces.
        return value.raw_json().replace("{{", "{\\u007b");
    }
    if round_trips {
        unquoted
    } else {
        value.raw_json().to_owned()
    }
}
