//! Translates the steps of a pipeline to AWS Step Functions states, which run them as ECS tasks.
//!
//! Step Functions has no DAGs, so a section runs in rounds: each is a `Parallel` state with the
//! steps whose dependencies are in earlier rounds.

use dagmar_types::graph::{GPUS, MEMORY, NodeKind, Task, amount_of};
use dagmar_types::ids::{NodeNo, SectionNo};
use serde_json::{Value as Json, json};

use super::{PathContext, Writer, chain, nest};
use crate::export::{INPUTS_VARIABLE, delivery_option, escape_name, is_step};

/// How often a lost container is restarted, as on Argo. After that its step fails.
const RESTARTS_MAX: u32 = 4;
/// Fewer for the first container, because one that refuses the inputs looks like a lost one.
const START_RESTARTS_MAX: u32 = 2;

/// What a container does. A `path` is an expression.
#[derive(Clone, Copy)]
pub enum ContainerJob<'a> {
    StartRun,
    ExecuteStep {
        path: &'a str,
        task: &'a Task,
    },
    /// Determines which frames of a composite run.
    FindFrames {
        path: &'a str,
    },
    FinalizeRun,
}

impl ContainerJob<'_> {
    /// A retry rule cannot match on the exit code, so a failed step exits with 0. The first and
    /// the last container must be able to fail the execution.
    fn is_retried(self) -> bool {
        match self {
            ContainerJob::ExecuteStep { task, .. } => !task.guarantees.at_most_once,
            ContainerJob::FindFrames { .. } => true,
            ContainerJob::StartRun | ContainerJob::FinalizeRun => false,
        }
    }
}

impl Writer<'_> {
    /// The machine of a section: one state for each round of its steps.
    pub fn section(&mut self, number: SectionNo, context: &PathContext) -> Json {
        let mut rounds = Vec::new();
        for round in self.rounds(number) {
            let branches: Vec<Json> = round
                .iter()
                .map(|node| self.step(number, *node, context))
                .collect();
            let names: Vec<&str> = round
                .iter()
                .map(|node| self.graph.section(number).name(*node))
                .collect();
            let name = self.unique_name(&format!("round of {}", names.join(", ")));
            let all = json!({ "Type": "Parallel", "Branches": branches, "ResultPath": null });
            rounds.push((name, all));
        }

        if rounds.is_empty() {
            rounds.push((self.unique_name("nothing"), json!({ "Type": "Pass" })));
        }
        chain(rounds)
    }

    /// The steps of a section in rounds: each depends only on steps of earlier rounds.
    fn rounds(&self, number: SectionNo) -> Vec<Vec<NodeNo>> {
        let section = self.graph.section(number);
        let mut levels = vec![0_usize; section.len() as usize];

        for node in section.nodes_by_rank() {
            let min_level =
                levels[node.0 as usize] + usize::from(is_step(self.graph, number, node));
            for target in section.edges(node).targets {
                levels[target.0 as usize] = levels[target.0 as usize].max(min_level);
            }
        }

        let last = levels.iter().max().map_or(0, |last| last + 1);
        let mut rounds = vec![Vec::new(); 2 * last];
        for node in section.nodes() {
            if !is_step(self.graph, number, node) {
                continue;
            }

            // Top-level finalizers get no round, because they run when the run is finalized.
            let level = levels[node.0 as usize];
            if !self.graph.is_finalizer(number, node) {
                rounds[level].push(node);
            } else if number != SectionNo(0) {
                rounds[last + level].push(node);
            }
        }
        rounds.retain(|round| !round.is_empty());
        rounds
    }

    /// The machine of one step. It always succeeds, because failures are handled elsewhere.
    fn step(&mut self, number: SectionNo, node: NodeNo, context: &PathContext) -> Json {
        let section = self.graph.section(number);
        let step = section.name(node).to_owned();
        let kind = section.kind(node);
        let name = self.unique_name(&step);
        let ended = self.unique_name(&format!("{step} has ended"));
        let mut state = match kind {
            NodeKind::Composite(composite) => nest(self.composite(composite, &step, context)),
            NodeKind::Task(task) => {
                let task = self.graph.task(task).clone();
                self.container(ContainerJob::ExecuteStep {
                    path: &path_expression(&step, context),
                    task: &task,
                })
            }
            NodeKind::Wait(_) => {
                json!({ "Type": "Wait", "Seconds": crate::export::wait_seconds(self.graph, number, node) })
            }
            NodeKind::Stub | NodeKind::Success | NodeKind::Fail => {
                json!({ "Type": "Pass" })
            }
        };

        if let Some(description) = self.graph.step_description(number, node) {
            state["Comment"] = description.into();
        }
        state["Next"] = ended.as_str().into();
        if let Some(state) = state.as_object_mut() {
            state.remove("End");
        }

        // A wait cannot fail, and must not have a catcher.
        if !matches!(kind, NodeKind::Wait(_)) {
            state["Catch"] =
                json!([{ "ErrorEquals": ["States.ALL"], "ResultPath": null, "Next": ended }]);
        }
        json!({ "StartAt": name, "States": { &name: state, &ended: { "Type": "Succeed" } } })
    }

    /// A state that runs a container.
    pub fn container(&self, job: ContainerJob<'_>) -> Json {
        let mut container = json!({
            "Name": self.settings.container,
            "Command.$": self.container_command(job),
            "Environment": self.variables(),
        });
        if let ContainerJob::ExecuteStep { task, .. } = job {
            if task.resources.cpu_millis != 1_000 {
                container["Cpu"] = (u64::from(task.resources.cpu_millis) * 1024 / 1000).into();
            }
            let memory = amount_of(&task.placement.amounts, MEMORY);
            if memory > 0 {
                container["Memory"] = memory.div_ceil(1 << 20).into();
            }
            // ECS has no fractions of a device, so a share gets a whole one.
            let gpus = task.placement.whole_amount(GPUS);
            if gpus > 0 {
                container["ResourceRequirements"] =
                    json!([{ "Type": "GPU", "Value": gpus.to_string() }]);
            }
        }

        let mut parameters = json!({
            "Cluster": self.settings.cluster,
            "TaskDefinition": self.settings.task_definition,
            "LaunchType": self.settings.launch_type,
            "Overrides": { "ContainerOverrides": [container] },
        });
        if !self.settings.network.is_empty() {
            let network = json!({ "AwsvpcConfiguration": self.settings.network });
            parameters["NetworkConfiguration"] = network;
        }

        let mut state = json!({
            "Type": "Task",
            "Resource": "arn:aws:states:::ecs:runTask.sync",
            "Parameters": parameters,
            "ResultPath": null,
            "End": true,
        });
        if job.is_retried() {
            state["Retry"] = retry_rules();
        } else if let ContainerJob::StartRun = job {
            state["Retry"] =
                json!([{ "ErrorEquals": ["States.ALL"], "MaxAttempts": START_RESTARTS_MAX }]);
        }
        state
    }

    /// The arguments of `dagmar`, as an expression.
    fn container_command(&self, job: ContainerJob<'_>) -> String {
        let store = self.request.store;
        let plan = self.request.plan.to_string();
        let mut args = ["execute-step", "--store", store, "--plan", &plan, "--run"]
            .map(quote)
            .to_vec();
        args.push("$$.Execution.Name".to_owned());
        if self.has_stored_inputs() {
            args.extend([quote("--inputs"), quote(&self.inputs_directory())]);
        }
        if self.graph.time_limit.is_some() {
            args.extend([quote("--start-time"), "$$.Execution.StartTime".to_owned()]);
        }
        if job.is_retried() {
            args.push(quote("--repeated"));
        }

        match job {
            ContainerJob::ExecuteStep { path, .. } => args.extend([quote("--"), path.to_owned()]),
            ContainerJob::FindFrames { path } => {
                args.extend([quote("--frames-name"), "$.answer".to_owned()]);
                args.extend([quote("--"), path.to_owned()]);
            }
            ContainerJob::StartRun => {
                args.extend([quote("--start"), "$$.Execution.StartTime".to_owned()]);
            }
            ContainerJob::FinalizeRun => {
                if let Some(timeout) = self.settings.delivery_timeout {
                    args.push(quote(&delivery_option(timeout)));
                }
            }
        }
        format!("States.Array({})", args.join(", "))
    }

    /// A state machine can write to no other store than S3.
    fn has_stored_inputs(&self) -> bool {
        self.request.store.starts_with("s3://")
    }

    fn variables(&self) -> Vec<Json> {
        if self.has_stored_inputs() {
            return Vec::new();
        }
        let inputs = "States.JsonToString($$.Execution.Input)";
        vec![json!({ "Name": INPUTS_VARIABLE, "Value.$": inputs })]
    }
}

pub fn retry_rules() -> Json {
    json!([{ "ErrorEquals": ["States.ALL"], "MaxAttempts": RESTARTS_MAX }])
}

/// The path of a step, as an expression.
pub fn path_expression(step: &str, context: &PathContext) -> String {
    let step = escape_name(step);
    match context {
        PathContext::Run => quote(&step),
        PathContext::Frame => format!("States.Format({}, $.path)", quote(&format!("{{}}.{step}"))),
    }
}

/// Quotes a string for use in an expression.
pub fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "\\'"))
}
