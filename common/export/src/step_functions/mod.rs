//! Export to AWS Step Functions.
//!
//! As with Argo, states only order the steps: each runs `dagmar execute-step` in a container, which
//! applies the coordinator's rules. The States Language has no DAGs, so the steps of a section run
//! in rounds: all steps of a round end before the next round starts.

mod composites;
mod states;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use dagmar_common::graph::{Composite, CompositeMode, Graph, Task};
use dagmar_common::ids::SectionNo;
use dagmar_compiler::StepFunctionsSettings;
use serde_json::{Map as JsonMap, Value as Json, json};

use self::states::ContainerJob;
use crate::{ExportRequest, Exporter, Limitation, as_text};

/// How long after the pipeline's time limit AWS aborts the execution. The containers enforce the
/// limit itself, because no state runs after a machine times out, not even the one that finalizes
/// the run.
const TIMEOUT_MARGIN_SECONDS: u64 = 24 * 3_600;

impl Exporter for StepFunctionsSettings {
    fn render(&self, request: ExportRequest<'_>) -> String {
        machine(self, request)
    }

    fn submit_command(&self, file: &str, _is_scheduled: bool) -> String {
        format!("aws stepfunctions create-state-machine --definition file://{file} …")
    }

    fn check_task(&self, task: &Task) -> Option<Limitation> {
        if task.mutex.is_some() {
            return Some(Limitation {
                reason: "uses a `mutex`",
                help: "order the steps with `needs` instead of `mutex`",
            });
        }
        if task.pool.is_some() {
            return Some(Limitation {
                reason: "uses a `pool`",
                help: "limit a map with `max_parallel` instead of `pool`",
            });
        }
        if task.environment.container.is_some() {
            return Some(Limitation {
                reason: "sets its own container",
                help: "task_definition: …    with an image that contains all required tools",
            });
        }
        None
    }

    fn check_composite(&self, composite: &Composite, store: &str) -> Option<Limitation> {
        let is_fixed = matches!(
            composite.mode,
            CompositeMode::Nested { .. } | CompositeMode::Parallel { .. }
        );
        if is_fixed || store.starts_with("s3://") {
            return None;
        }
        Some(Limitation {
            reason: "needs an S3 store, from which the state machine reads the items or branches \
                     to run",
            help: "store: s3://BUCKET/PREFIX    in the executor options",
        })
    }
}

/// Writes the definition of a state machine, in the Amazon States Language.
fn machine(settings: &StepFunctionsSettings, request: ExportRequest<'_>) -> String {
    let graph = request.graph;
    let mut writer = Writer {
        graph,
        settings,
        request,
        names: BTreeSet::new(),
    };
    let defaults = writer.unique_name("defaults");
    let parameters = writer.unique_name("parameters");
    let steps = writer.section(SectionNo(0), &PathContext::Run);
    let all = writer.unique_name("steps");
    let end = writer.unique_name("end");
    let finalize = writer.container(ContainerJob::FinalizeRun);
    let mut default_values = JsonMap::new();
    for parameter in &graph.parameters {
        // An execution that lacks a parameter without a default fails before its first container.
        if let Some(default) = &parameter.default {
            default_values.insert(
                parameter.name.clone(),
                as_text(parameter.kind, default).into(),
            );
        }
    }

    let merged = "States.JsonMerge($.defaults, $.given, false)";
    let states = json!({
        &defaults: {
            "Type": "Pass",
            "Parameters": { "defaults": default_values, "given.$": "$" },
            "Next": parameters,
        },
        &parameters: { "Type": "Pass", "Parameters": { "parameters.$": merged }, "Next": all },
        &all: {
            "Type": "Parallel",
            "Branches": [steps],
            "ResultPath": null,
            "Catch": [{ "ErrorEquals": ["States.ALL"], "ResultPath": null, "Next": end }],
            "Next": end,
        },
        &end: finalize,
    });
    let mut document = json!({ "Comment": request.name, "StartAt": defaults, "States": states });
    if let Some(limit) = graph.time_limit {
        document["TimeoutSeconds"] = (limit.0.div_ceil(1_000_000) + TIMEOUT_MARGIN_SECONDS).into();
    }
    format!("{document:#}\n")
}

/// Where a section runs, which determines how its states compute step paths.
enum PathContext {
    /// The top level of the run.
    Run,
    /// A frame, whose path is in the input of each state.
    Frame,
}

struct Writer<'a> {
    graph: &'a Graph,
    settings: &'a StepFunctionsSettings,
    request: ExportRequest<'a>,
    /// State names, which must be unique in the whole machine.
    names: BTreeSet<String>,
}

/// The longest name of a state.
const NAME_MAX: usize = 80;

impl Writer<'_> {
    /// Returns a unique state name.
    fn unique_name(&mut self, candidate: &str) -> String {
        let candidate: String = candidate.chars().take(NAME_MAX - 10).collect();
        let numbered = (2..).map(|number| format!("{candidate} {number}"));
        let mut names = std::iter::once(candidate.clone()).chain(numbered);
        let unique = names
            .find(|name| !self.names.contains(name))
            .unwrap_or_default();
        self.names.insert(unique.clone());
        unique
    }
}

/// A machine of states that follow each other.
fn chain(states: Vec<(String, Json)>) -> Json {
    let names: Vec<String> = states.iter().map(|(name, _)| name.clone()).collect();
    let mut linked = JsonMap::new();
    for (index, (name, mut state)) in states.into_iter().enumerate() {
        match names.get(index + 1) {
            Some(next) => state["Next"] = next.as_str().into(),
            None => state["End"] = true.into(),
        }
        linked.insert(name, state);
    }
    json!({ "StartAt": names.first(), "States": linked })
}

/// A state that runs a machine and passes its own input through, whatever the result.
fn nest(machine: Json) -> Json {
    json!({ "Type": "Parallel", "Branches": [machine], "ResultPath": null })
}
