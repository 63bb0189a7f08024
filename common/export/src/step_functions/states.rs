//! The states of a section, and the containers in which its steps run.

use dagmar_common::graph::{MEMORY, NodeKind, Section, Task, amount_of};
use dagmar_common::ids::{NodeNo, SectionNo};
use dagmar_common::parameter::variable;
use serde_json::{Value as Json, json};

use super::{PathContext, Writer, chain, inside};
use crate::escaped;

/// How often a lost container is restarted, as on Argo. After that its step fails.
const RESTARTS_MAX: u32 = 4;

impl Writer<'_> {
    /// The machine of a section: one state for each round of its steps.
    pub fn section(&mut self, number: SectionNo, context: &PathContext) -> Json {
        let mut rounds = Vec::new();
        for round in self.rounds(number) {
            let branches = round.iter().map(|node| self.step(number, *node, context));
            let branches: Vec<Json> = branches.collect();
            let names: Vec<&str> =
                round.iter().map(|node| self.graph.section(number).name(*node)).collect();
            let name = self.name(&format!("round of {}", names.join(", ")));
            let all = json!({ "Type": "Parallel", "Branches": branches, "ResultPath": null });
            rounds.push((name, all));
        }
        if rounds.is_empty() {
            rounds.push((self.name("nothing"), json!({ "Type": "Pass" })));
        }
        chain(rounds)
    }

    /// The steps of a section in rounds: each depends only on steps of earlier rounds.
    fn rounds(&self, number: SectionNo) -> Vec<Vec<NodeNo>> {
        let section = self.graph.section(number);
        let mut place = vec![0_usize; section.len() as usize];
        let closes =
            |node| self.graph.condition(number, node).is_some_and(|it| it.closing.is_some());
        // Each pass moves steps after their dependencies. One pass per node is enough for a DAG.
        for _ in section.nodes() {
            let before = place.clone();
            for node in section.nodes() {
                for target in section.edges(node).targets {
                    let behind = place[node.0 as usize] + usize::from(is_step(section, node));
                    place[target.0 as usize] = place[target.0 as usize].max(behind);
                }
            }
            if place == before {
                break;
            }
        }
        let last = place.iter().max().map_or(0, |last| last + 1);
        let mut rounds = vec![Vec::new(); 2 * last];
        for node in section.nodes().filter(|node| is_step(section, *node)) {
            match (closes(node), number == SectionNo(0)) {
                // Top-level closing steps run when the run is finalized.
                (true, true) => {}
                (true, false) => rounds[last + place[node.0 as usize]].push(node),
                (false, _) => rounds[place[node.0 as usize]].push(node),
            }
        }
        rounds.retain(|round| !round.is_empty());
        rounds
    }

    /// The machine of one step. It always succeeds, because failures are handled elsewhere.
    fn step(&mut self, number: SectionNo, node: NodeNo, context: &PathContext) -> Json {
        let section = self.graph.section(number);
        let (step, kind) = (section.name(node).to_owned(), section.kind(node));
        let (name, ended) = (self.name(&step), self.name(&format!("{step} has ended")));
        let mut state = match kind {
            NodeKind::Composite(composite) => inside(self.composite(composite, &step, context)),
            NodeKind::Task(task) => {
                let task = self.graph.task(task).clone();
                self.container(Some((path(&step, context), Some(&task))))
            }
            // An approval is exported only if it is disabled.
            NodeKind::Approval(_) | NodeKind::Stub | NodeKind::Success | NodeKind::Fail => {
                json!({ "Type": "Pass" })
            }
        };
        state["Next"] = ended.as_str().into();
        if let Some(state) = state.as_object_mut() {
            state.remove("End");
        }
        state["Catch"] =
            json!([{ "ErrorEquals": ["States.ALL"], "ResultPath": null, "Next": ended }]);
        json!({ "StartAt": name, "States": { &name: state, &ended: { "Type": "Succeed" } } })
    }

    /// A state that executes the step at a path in a container or, without a step, finalizes the
    /// run. Without a task it determines which frames of a composite run.
    pub fn container(&self, step: Option<(String, Option<&Task>)>) -> Json {
        let (store, plan) = (self.request.store, self.request.plan.to_string());
        let words = ["execute-step", "--store", store, "--plan", &plan, "--run"].map(quoted);
        let mut words = words.to_vec();
        words.push("$$.Execution.Name".to_owned());
        if self.graph.time_limit.is_some() {
            words.extend([quoted("--began"), "$$.Execution.StartTime".to_owned()]);
        }
        // A retry rule cannot match on the exit code, so a failed step exits with 0. Finalizing a
        // failed run must not exit with 0, so a retry would run its closing steps again.
        let is_repeated =
            step.as_ref().is_some_and(|(_, task)| task.is_none_or(|it| !it.care.once));
        if is_repeated {
            words.push(quoted("--repeated"));
        }
        if let Some((path, task)) = &step {
            if task.is_none() {
                words.extend([quoted("--frames-name"), "$.answer".to_owned()]);
            }
            words.extend([quoted("--"), path.clone()]);
        }
        let given = self.graph.parameters.iter().map(|input| {
            let name = &input.name;
            let field = if name.contains('-') { format!("['{name}']") } else { format!(".{name}") };
            let value = format!("States.Format('{{}}', $.parameters{field})");
            json!({ "Name": variable(&input.name), "Value.$": value })
        });
        let given: Vec<Json> = given.collect();
        let mut container = json!({
            "Name": self.settings.container,
            "Command.$": format!("States.Array({})", words.join(", ")),
            "Environment": given,
        });
        if let Some(task) = step.and_then(|(_, task)| task) {
            if task.resources.cpu_millis != 1_000 {
                container["Cpu"] = (u64::from(task.resources.cpu_millis) * 1024 / 1000).into();
            }
            let memory = amount_of(&task.placement.amounts, MEMORY);
            if memory > 0 {
                container["Memory"] = memory.div_ceil(1 << 20).into();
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
        if is_repeated {
            state["Retry"] =
                json!([{ "ErrorEquals": ["States.ALL"], "MaxAttempts": RESTARTS_MAX }]);
        }
        state
    }
}

/// The path of a step, as an expression.
pub fn path(step: &str, context: &PathContext) -> String {
    let step = escaped(step);
    match context {
        PathContext::Run => quoted(&step),
        PathContext::Frame => format!("States.Format({}, $.path)", quoted(&format!("{{}}.{step}"))),
    }
}

/// Quotes a string for use in an expression.
pub fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "\\'"))
}

fn is_step(section: &Section, node: NodeNo) -> bool {
    matches!(section.kind(node), NodeKind::Task(_) | NodeKind::Composite(_))
}
