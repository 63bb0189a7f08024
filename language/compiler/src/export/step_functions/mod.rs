//! Export to AWS Step Functions.
//!
//! As with Argo, states only order the steps: each runs `dagmar execute-step` in a container, which
//! applies the coordinator's rules. The States Language has no DAGs, so the steps of a section run
//! in rounds: all steps of a round end before the next round starts.

mod composites;
mod states;
#[cfg(test)]
mod tests;

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::Graph;
use dagmar_types::ids::SectionNo;
use serde_json::{Map as JsonMap, Value as Json, json};

use self::states::ContainerJob;
use crate::StepFunctionsSettings;
use crate::export::{ExportRequest, Exporter, is_constant};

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

    fn inputs(&self, graph: &Graph) -> SortedMap<String, Option<String>> {
        let parameters = graph.parameters.iter();
        parameters
            .filter(|parameter| !is_constant(parameter))
            .map(|parameter| (parameter.name.clone(), None))
            .collect()
    }
}

/// Writes the definition of a state machine, in the Amazon States Language.
fn machine(settings: &StepFunctionsSettings, request: ExportRequest<'_>) -> String {
    let graph = request.graph;
    let mut writer = Writer {
        graph,
        settings,
        request,
        names: SortedSet::new(),
    };
    let steps = writer.section(SectionNo(0), &PathContext::Run);
    let inputs = writer.unique_name("inputs");
    let start = writer.unique_name("start");
    let all = writer.unique_name("steps");
    let end = writer.unique_name("end");
    let finalize = writer.container(ContainerJob::FinalizeRun);
    let mut start_run = writer.container(ContainerJob::StartRun);
    start_run["Next"] = all.as_str().into();
    if let Some(state) = start_run.as_object_mut() {
        state.remove("End");
    }

    let states = json!({
        &inputs: writer.store_inputs(&start),
        &start: start_run,
        &all: {
            "Type": "Parallel",
            "Branches": [steps],
            "ResultPath": null,
            "Catch": [{ "ErrorEquals": ["States.ALL"], "ResultPath": null, "Next": end }],
            "Next": end,
        },
        &end: finalize,
    });
    let mut document = json!({ "Comment": request.name, "StartAt": inputs, "States": states });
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
    names: SortedSet<String>,
}

/// The longest name of a state.
const NAME_MAX: usize = 80;

impl Writer<'_> {
    /// The first state, which writes the input of the execution to the store. No later state
    /// carries a value: ECS limits the overrides of a task to 8,192 characters, and a map would
    /// copy the values for each item.
    fn store_inputs(&self, next: &str) -> Json {
        let Some(mut object) = self.s3_object(&self.inputs_directory(), "$$.Execution.Name") else {
            return json!({ "Type": "Pass", "Result": { "path": "" }, "Next": next });
        };
        object["Body.$"] = "States.JsonToString($)".into();
        json!({
            "Type": "Task",
            "Resource": "arn:aws:states:::aws-sdk:s3:putObject",
            "Parameters": object,
            "ResultSelector": { "path": "" },
            "Retry": states::retry_rules(),
            "Next": next,
        })
    }

    /// Includes the plan, because the executions of two state machines can have the same name.
    fn inputs_directory(&self) -> String {
        format!("inputs/{}", self.request.plan)
    }

    /// The bucket and the key of an object in the store; None if the store is not in S3. `name` is
    /// an expression.
    fn s3_object(&self, directory: &str, name: &str) -> Option<Json> {
        let location = self
            .request
            .store
            .strip_prefix("s3://")?
            .split('?')
            .next()?;
        let mut parts = location.split('/').filter(|part| !part.is_empty());
        let bucket = parts.next()?;
        let pattern = Vec::from_iter(parts.chain([directory, "{}"])).join("/");
        let key = format!("States.Format({}, {name})", states::quote(&pattern));
        Some(json!({ "Bucket": bucket, "Key.$": key }))
    }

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
