//! Pipelines for other engines, which order the steps and run each in a container.

use dagmar_common::graph::{Graph, NodeKind, Section, Task};
use dagmar_common::schedule::Schedule;

use crate::argo::{self, Shipped};
use crate::configuration::{Argo, StepFunctions};
use crate::diagnostic::{Place, Report};
use crate::source::Source;
use crate::step_functions;
use crate::yaml::{self, View, Yaml};

/// A step that an engine cannot have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsaid {
    pub step: String,
    pub why: &'static str,
    pub help: &'static str,
}

/// An engine that a configuration selects, with its settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Elsewhere {
    Argo(Argo),
    StepFunctions(StepFunctions),
}

impl Elsewhere {
    /// Writes the pipeline in the language of the engine, or tells each step that it cannot have.
    pub fn write(
        &self,
        graph: &Graph,
        schedule: Option<&Schedule>,
        shipped: Shipped<'_>,
    ) -> Result<String, Vec<Unsaid>> {
        let unsaid = self.unsaid(graph);
        if !unsaid.is_empty() {
            return Err(unsaid);
        }
        Ok(match self {
            Elsewhere::Argo(argo) => argo::workflow(graph, schedule, argo, shipped),
            Elsewhere::StepFunctions(settings) => step_functions::machine(graph, settings, shipped),
        })
    }

    fn unsaid(&self, graph: &Graph) -> Vec<Unsaid> {
        let of_task = |task: &Task| match self {
            Elsewhere::Argo(argo) => argo::unsaid(argo, task),
            Elsewhere::StepFunctions(_) => step_functions::unsaid(task),
        };
        let approvals = graph.conditions.iter().filter(|condition| condition.approval.is_some());
        let approvals = approvals.map(|condition| Unsaid {
            step: graph.section(condition.section).name(condition.node).to_owned(),
            why: "waits for an approval",
            help: "two pipelines, and start the second one after a look at the first",
        });
        let of_section = |section: &Section| {
            let of_node = |node| {
                let (why, help) = match section.kind(node) {
                    NodeKind::Task(task) => of_task(graph.task(task))?,
                    NodeKind::Composite(it) if graph.composite(it).is_written() => (
                        "runs steps that another step writes",
                        "dagmar run    runs such pipelines, here or on a cluster",
                    ),
                    _ => return None,
                };
                Some(Unsaid { step: section.name(node).to_owned(), why, help })
            };
            section.nodes().filter_map(of_node).collect::<Vec<_>>()
        };
        let closing = match self {
            Elsewhere::Argo(argo) => argo::unsaid_closing(argo, graph),
            Elsewhere::StepFunctions(_) => Vec::new(),
        };
        approvals.chain(graph.sections.iter().flat_map(of_section)).chain(closing).collect()
    }

    /// The name of the engine for people.
    pub fn name(&self) -> &'static str {
        match self {
            Elsewhere::Argo(_) => "Argo",
            Elsewhere::StepFunctions(_) => "Step Functions",
        }
    }

    /// The file that is written unless another is named.
    pub fn output_file(&self) -> &str {
        match self {
            Elsewhere::Argo(argo) => &argo.output_file,
            Elsewhere::StepFunctions(settings) => &settings.output_file,
        }
    }

    /// The store that the settings name for all steps.
    pub(crate) fn store(&self) -> Option<&str> {
        match self {
            Elsewhere::Argo(argo) => argo.store.as_deref(),
            Elsewhere::StepFunctions(settings) => settings.store.as_deref(),
        }
    }

    /// The command that takes the written file.
    pub fn next(&self, file: &str, schedule: Option<&Schedule>) -> String {
        match (self, schedule) {
            (Elsewhere::Argo(_), None) => format!("argo submit {file}"),
            (Elsewhere::Argo(_), Some(_)) => format!("argo cron create {file}"),
            (Elsewhere::StepFunctions(_), _) => {
                format!("aws stepfunctions create-state-machine --definition file://{file} …")
            }
        }
    }
}

/// The place of the first step with this name in a pipeline file.
pub fn place_of_step(file: &str, text: &str, step: &str) -> Option<Place> {
    let source = Source::new(file, text);
    let mut report = Report::new(&source);
    let tree = yaml::load(text, &mut report)?;
    find(tree.root(), step).map(|span| report.place_of(span))
}

fn find(yaml: Yaml<'_>, step: &str) -> Option<crate::source::Span> {
    let View::Map(map) = yaml.view() else { return None };
    map.iter().find_map(|(key, value)| {
        let is_it = key.value == step && matches!(value.view(), View::Map(_));
        if is_it { Some(key.span) } else { find(value, step) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_is_found_at_any_depth() {
        let text = "x: 1\nsteps:\n  a: {type: map, branch: {steps: {b c: {type: section}}}}\n";
        let place = place_of_step("p.yaml", text, "b c").expect("it is there");
        assert_eq!((place.line, place.column), (3, 35));
        assert!(place_of_step("p.yaml", text, "d").is_none());
    }
}
