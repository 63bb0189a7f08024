//! Pipelines for other engines, which order the steps and run each in a container.

use dagmar_common::graph::{Graph, NodeKind, Section, Task};
use dagmar_common::ids::SectionNo;
use dagmar_common::schedule::Schedule;

use crate::argo::{self, Shipped};
use crate::configuration::{Argo, StepFunctions};
use crate::diagnostic::{Place, Report};
use crate::source::{Source, Span};
use crate::step_functions;
use crate::yaml::{self, View, Yaml};

/// A step or a parameter that an engine cannot have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsupported {
    pub subject: Subject,
    pub why: &'static str,
    pub help: &'static str,
}

/// A part of a pipeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// A step by its dot path, in which `*` stands for every item.
    Step(String),
    Parameter(String),
}

impl Subject {
    /// The name that stands in the pipeline file.
    pub fn name(&self) -> &str {
        match self {
            Subject::Step(path) => path.rsplit('.').next().unwrap_or_default(),
            Subject::Parameter(name) => name,
        }
    }

    /// The place of the name in a pipeline file. For a step of another file, that of the composite
    /// around it.
    pub fn place(&self, file: &str, text: &str) -> Option<Place> {
        let source = Source::new(file, text);
        let mut report = Report::new(&source);
        let tree = yaml::load(text, &mut report)?;
        let span = match self {
            Subject::Step(path) => find(tree.root(), tree.root(), path),
            Subject::Parameter(name) => entry_in(tree.root(), "parameters", name).map(|it| it.0),
        };
        span.map(|span| report.place_of(span))
    }
}

/// An engine that a configuration selects, with its settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExportTarget {
    Argo(Argo),
    StepFunctions(StepFunctions),
}

impl ExportTarget {
    /// Writes the pipeline in the language of the engine, or tells each step that it cannot have.
    pub fn write(
        &self,
        graph: &Graph,
        schedule: Option<&Schedule>,
        shipped: Shipped<'_>,
    ) -> Result<String, Vec<Unsupported>> {
        let unsaid = self.unsaid(graph, shipped.store);
        if !unsaid.is_empty() {
            return Err(unsaid);
        }
        Ok(match self {
            ExportTarget::Argo(argo) => argo::workflow(graph, schedule, argo, shipped),
            ExportTarget::StepFunctions(settings) => {
                step_functions::machine(graph, settings, shipped)
            }
        })
    }

    fn unsaid(&self, graph: &Graph, store: &str) -> Vec<Unsupported> {
        let of_task = |task: &Task| match self {
            ExportTarget::Argo(argo) => argo::unsaid(argo, task),
            ExportTarget::StepFunctions(_) => step_functions::unsaid(task),
        };
        let approvals = graph.conditions.iter().filter(|condition| condition.approval.is_some());
        let approvals = approvals.map(|condition| Unsupported {
            subject: Subject::Step(graph.path(condition.section, condition.node, &[])),
            why: "waits for an approval",
            help: "two pipelines, and start the second one after a look at the first",
        });
        let of_section = |(number, section): (SectionNo, &Section)| {
            let of_node = |node| {
                let (why, help) = match section.kind(node) {
                    NodeKind::Task(task) => of_task(graph.task(task))?,
                    NodeKind::Composite(it) if graph.composite(it).is_written() => (
                        "runs steps that another step writes",
                        "dagmar run    runs such pipelines, here or on a cluster",
                    ),
                    NodeKind::Composite(it) if matches!(self, ExportTarget::StepFunctions(_)) => {
                        step_functions::unsaid_composite(graph.composite(it), store)?
                    }
                    _ => return None,
                };
                Some(Unsupported {
                    subject: Subject::Step(graph.path(number, node, &[])),
                    why,
                    help,
                })
            };
            section.nodes().filter_map(of_node).collect::<Vec<_>>()
        };
        let closing = match self {
            ExportTarget::Argo(argo) => argo::unsaid_closing(argo, graph),
            ExportTarget::StepFunctions(_) => Vec::new(),
        };
        let steps = (0..).map(SectionNo).zip(&graph.sections).flat_map(of_section);
        let are_inputs = !matches!(self, ExportTarget::Argo(argo) if !argo.has_inputs);
        unsaid_parameters(graph, are_inputs).chain(approvals).chain(steps).chain(closing).collect()
    }

    /// The name of the engine for people.
    pub fn name(&self) -> &'static str {
        match self {
            ExportTarget::Argo(_) => "Argo",
            ExportTarget::StepFunctions(_) => "Step Functions",
        }
    }

    /// The file that is written unless another is named.
    pub fn output_file(&self) -> &str {
        match self {
            ExportTarget::Argo(argo) => &argo.output_file,
            ExportTarget::StepFunctions(settings) => &settings.output_file,
        }
    }

    /// The store that the settings name for all steps.
    pub(crate) fn store(&self) -> Option<&str> {
        match self {
            ExportTarget::Argo(argo) => argo.store.as_deref(),
            ExportTarget::StepFunctions(settings) => settings.store.as_deref(),
        }
    }

    /// The command that takes the written file.
    pub fn next(&self, file: &str, schedule: Option<&Schedule>) -> String {
        match (self, schedule) {
            (ExportTarget::Argo(_), None) => format!("argo submit {file}"),
            (ExportTarget::Argo(_), Some(_)) => format!("argo cron create {file}"),
            (ExportTarget::StepFunctions(_), _) => {
                format!("aws stepfunctions create-state-machine --definition file://{file} …")
            }
        }
    }
}

/// The parameters whose names no engine has for its inputs. Values for them would be lost.
fn unsaid_parameters(graph: &Graph, are_inputs: bool) -> impl Iterator<Item = Unsupported> {
    let is_plain = |one: char| one.is_ascii_alphanumeric() || "_-".contains(one);
    let inputs = graph.parameters.iter().filter(move |it| are_inputs || it.default.is_none());
    let odd = inputs.filter(move |it| !it.name.chars().all(is_plain));
    odd.map(|parameter| Unsupported {
        subject: Subject::Parameter(parameter.name.clone()),
        why: "is a parameter whose name no input can have",
        help: "a name of the letters A to Z and a to z, digits, `_` and `-`",
    })
}

/// Signs in names that an engine would change or take for its own.
const SIGNS: [(char, &str); 5] =
    [('$', "%24"), ('{', "%7B"), ('}', "%7D"), ('\'', "%27"), ('\\', "%5C")];

/// The name of a step or a branch on its way through an engine. No name has a `%` of its own.
pub(crate) fn escaped(name: &str) -> String {
    SIGNS.iter().fold(name.to_owned(), |name, (sign, code)| name.replace(*sign, code))
}

/// The dot path that an engine has put together from escaped names.
pub fn unescaped_path(path: &str) -> String {
    SIGNS.iter().fold(path.to_owned(), |path, (sign, code)| path.replace(code, &sign.to_string()))
}

/// Follows a dot path from a section, as far as the file has it.
fn find<'t>(root: Yaml<'t>, section: Yaml<'t>, path: &str) -> Option<Span> {
    let mut parts = path.splitn(3, '.');
    let (span, step) = entry_in(section, "steps", parts.next()?)?;
    let Some((frame, rest)) = parts.next().zip(parts.next()) else { return Some(span) };
    let branch = entry(step, "branches").and_then(|(_, branches)| entry(branches, frame));
    let used = || match entry(step, "use")?.1.view() {
        View::Scalar(name) => entry_in(root, "sections", name.text),
        _ => None,
    };
    let own = || entry(step, if frame == "*" { "branch" } else { frame });
    let body = branch.or_else(used).or_else(own);
    find(root, body.map_or(step, |(_, body)| body), rest).or(Some(span))
}

/// An entry of a group such as `steps`. Files of Magnus have their groups under `dag`.
fn entry_in<'t>(yaml: Yaml<'t>, group: &str, name: &str) -> Option<(Span, Yaml<'t>)> {
    let own = entry(yaml, group).and_then(|(_, group)| entry(group, name));
    own.or_else(|| entry_in(entry(yaml, "dag")?.1, group, name))
}

/// The place of a key in a mapping, and its value.
fn entry<'t>(yaml: Yaml<'t>, name: &str) -> Option<(Span, Yaml<'t>)> {
    let View::Map(map) = yaml.view() else { return None };
    map.iter().find(|(key, _)| key.value == name).map(|(key, value)| (key.span, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_is_found_at_any_depth() {
        let text = "x: 1\nsteps:\n  a: {type: map, branch: {steps: {b c: {type: section}}}}\n";
        let place_of = |path: &str| Subject::Step(path.to_owned()).place("p.yaml", text);
        let place = place_of("a.*.b c").expect("it is there");
        assert_eq!((place.line, place.column), (3, 35));
        assert!(place_of("d").is_none());
    }

    #[test]
    fn steps_of_the_same_name_have_their_own_places() {
        let text = "dag:
  steps:
    p:
      branches:
        x: {steps: {a: {command: x}}}
        y: {steps: {a: {command: x}}}
    a: {command: x}
    elsewhere: {type: dag, dag_definition: other.yaml}
    named: {type: section, use: one}
  sections:
    one: {steps: {a: {command: x}}}
";
        let line = |path: &str| Some(Subject::Step(path.to_owned()).place("p.yaml", text)?.line);
        let paths = ["p.x.a", "p.y.a", "a", "elsewhere.dag.a", "named.dag.a"];
        assert_eq!(paths.map(line), [5, 6, 7, 8, 11].map(Some));
    }
}
