//! Writes the Argo DAG templates that put the steps of a pipeline in order.
//!
//! Each section and each composite becomes one template. Nested templates get their step path as
//! the input `path`.

use dagmar_types::graph::{Composite, CompositeMode, EdgeKind, NodeKind, Section};
use dagmar_types::ids::{CompositeNo, NodeNo, SectionNo};
use serde_json::{Value as Json, json};

use super::{Writer, annotate, dns_label};
use crate::export::{escape_name, frame_suffix, is_step};

/// The result that a task requires of a predecessor, as far as Argo can observe it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequiredResult {
    Succeeded,
    Failed,
    /// Any result. `dagmar execute-step` then skips the step if the rules require it.
    Ended,
}

/// The input parameter of a DAG template.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DagInput {
    None,
    Path,
}

impl Writer<'_> {
    /// Writes the template of a section, and returns its name.
    pub fn section(&mut self, number: SectionNo, name: &str) -> String {
        let graph = self.graph;
        let section = graph.section(number);
        let is_root = number == SectionNo(0);
        let mut tasks = Vec::new();
        for node in section.nodes() {
            if !self.is_task(number, node) {
                continue;
            }
            let path = if is_root {
                escape_name(section.name(node))
            } else {
                format!(
                    "{{{{inputs.parameters.path}}}}.{}",
                    escape_name(section.name(node))
                )
            };

            let description = graph.step_description(number, node);
            let (template, input) = match section.kind(node) {
                NodeKind::Task(task) => (self.task(task, description), "step"),
                NodeKind::Composite(composite) => (
                    self.composite(composite, section.name(node), description),
                    "path",
                ),
                _ => match crate::export::wait_seconds(graph, number, node) {
                    Some(seconds) => (self.suspend(seconds, description), "step"),
                    None => continue,
                },
            };

            let mut task = json!({
                "name": task_name(section, node),
                "template": template,
                "arguments": { "parameters": [{ "name": input, "value": path }] },
            });
            let depends = self.depends(number, node);
            if !depends.is_empty() {
                task["depends"] = depends.into();
            }
            tasks.push(task);
        }
        let input = if is_root {
            DagInput::None
        } else {
            DagInput::Path
        };
        self.dag(name, tasks, input)
    }

    /// Adds a template that waits without a pod, and returns its name.
    fn suspend(&mut self, seconds: u64, description: Option<&str>) -> String {
        let name = self.unique_name(format!("wait-{}", self.templates.len()));
        let mut template = json!({
            "name": name,
            "inputs": { "parameters": [{ "name": "step" }] },
            "suspend": { "duration": seconds.to_string() },
        });
        annotate(&mut template, description);
        self.templates.push(template);
        name
    }

    /// Adds a template with tasks, and returns its name.
    fn dag(&mut self, name: &str, tasks: Vec<Json>, input: DagInput) -> String {
        let mut template = json!({ "name": name });
        if input == DagInput::Path {
            template["inputs"] = json!({ "parameters": [{ "name": "path" }] });
        }
        if tasks.is_empty() {
            // Argo requires at least one task. This template ends immediately, without a pod.
            template["suspend"] = json!({ "duration": "0" });
        } else {
            template["dag"] = json!({ "tasks": tasks });
        }
        self.templates.push(template);
        name.to_owned()
    }

    /// Writes the template of a composite, whose input is its path, and returns its name.
    fn composite(&mut self, number: CompositeNo, step: &str, description: Option<&str>) -> String {
        let composite = self.graph.composite(number).clone();
        let name = self.unique_name(format!("{}-{}", dns_label(step), number.0));
        let bodies = self.bodies(&composite, &name);
        let tasks = match &composite.mode {
            CompositeMode::Nested { .. } => {
                vec![frame_task("dag", &bodies[0], &frame_suffix("dag"))]
            }
            // Dynamic sections were rejected earlier.
            CompositeMode::Parallel { .. } | CompositeMode::Dynamic { .. } => {
                branch_tasks(&composite, &bodies)
            }
            CompositeMode::Conditional { .. } => self.conditional_tasks(&composite, &bodies),
            CompositeMode::Map { .. } | CompositeMode::Loop { .. } => {
                self.iteration_tasks(&composite, &name, &bodies)
            }
        };

        let name = self.dag(&name, tasks, DagInput::Path);
        if let Some(template) = self.templates.last_mut() {
            annotate(template, description);
            if let Some(limit) = composite.max_parallel() {
                template["parallelism"] = limit.into();
            }
        }
        name
    }

    fn conditional_tasks(&mut self, composite: &Composite, bodies: &[String]) -> Vec<Json> {
        let mut tasks = vec![self.find_frames_task()];
        for (index, mut branch) in branch_tasks(composite, bodies).into_iter().enumerate() {
            branch["depends"] = "open.Succeeded".into();
            branch["when"] = format!("'{FRAMES_OUTPUT}' == '[{index}]'").into();
            tasks.push(branch);
        }
        tasks
    }

    /// The tasks of a map or a loop, whose own template is `template`.
    fn iteration_tasks(
        &mut self,
        composite: &Composite,
        template: &str,
        bodies: &[String],
    ) -> Vec<Json> {
        let mut each = frame_task("each", &bodies[0], "[{{item}}]");
        each["depends"] = "open.Succeeded".into();
        each["withParam"] = FRAMES_OUTPUT.into();
        let mut tasks = vec![self.find_frames_task(), each];

        if composite.is_loop() {
            // The next iteration is another call of the same template.
            let path = json!([{ "name": "path", "value": "{{inputs.parameters.path}}" }]);
            tasks.push(json!({
                "name": "again",
                "template": template,
                "arguments": { "parameters": path },
                "depends": any_result("each"),
                "when": format!("'{FRAMES_OUTPUT}' != '[]'"),
            }));
        } else if let Some(reducer) = bodies.get(1) {
            let mut all = frame_task("all", reducer, &frame_suffix("all"));
            all["depends"] = any_result("each").into();
            tasks.push(all);
        }
        tasks
    }

    /// Writes the templates of the sections of a composite, and returns their names.
    fn bodies(&mut self, composite: &Composite, name: &str) -> Vec<String> {
        let mut templates = Vec::new();
        for body in composite.sections() {
            let body_name = self.unique_name(format!("{name}-{}", body.0));
            templates.push(self.section(body, &body_name));
        }
        templates
    }

    /// The task that determines which frames of a composite run.
    fn find_frames_task(&mut self) -> Json {
        if !self
            .templates
            .iter()
            .any(|template| template["name"] == "open")
        {
            let template = self.open_template();
            self.templates.push(template);
        }
        let path = json!([{ "name": "step", "value": "{{inputs.parameters.path}}" }]);
        json!({ "name": "open", "template": "open", "arguments": { "parameters": path } })
    }

    /// Whether a node is a task of the workflow. Stubs and terminals need no pod, and top-level
    /// finalizers run in the exit handler.
    fn is_task(&self, section: SectionNo, node: NodeNo) -> bool {
        let is_top_level_finalizer =
            section == SectionNo(0) && self.graph.is_finalizer(section, node);
        is_step(self.graph, section, node) && !is_top_level_finalizer
    }

    /// The dependencies of a node, as an Argo `depends` expression.
    fn depends(&self, number: SectionNo, node: NodeNo) -> String {
        let section = self.graph.section(number);
        let condition = self.graph.condition(number, node);
        let overrides_edges = condition
            .is_some_and(|when| !when.referenced_steps.is_empty() || when.finalizer.is_some());

        let mut sources = Vec::new();
        self.collect_predecessors(number, node, None, &mut sources);
        if condition.is_some_and(|condition| condition.ends_section) {
            for other in section.nodes() {
                if self.is_task(number, other) && !self.graph.ends_section(number, other) {
                    sources.push((other, RequiredResult::Ended));
                }
            }
        }

        sources.sort_by_key(|(source, _)| *source);
        sources.dedup();
        let is_chain = !section.is_head(node);
        let mut terms = Vec::new();
        for (source, required) in sources {
            let name = task_name(section, source);
            terms.push(match required {
                _ if overrides_edges => any_result(&name),
                RequiredResult::Succeeded => format!("{name}.Succeeded"),
                RequiredResult::Failed => format!("({name}.Failed || {name}.Errored)"),
                RequiredResult::Ended => any_result(&name),
            });
        }

        if is_chain && !overrides_edges {
            terms.join(" || ")
        } else {
            terms.join(" && ")
        }
    }

    /// Finds the tasks that precede a node, looking through stubs. `required` is set once a stub
    /// has been passed.
    fn collect_predecessors(
        &self,
        number: SectionNo,
        node: NodeNo,
        required: Option<RequiredResult>,
        predecessors: &mut Vec<(NodeNo, RequiredResult)>,
    ) {
        let section = self.graph.section(number);
        for source in section.nodes() {
            for (kind, target) in section.edges(source).iter() {
                if target != node {
                    continue;
                }
                if !self.is_task(number, source) {
                    self.collect_predecessors(
                        number,
                        source,
                        Some(RequiredResult::Ended),
                        predecessors,
                    );
                    continue;
                }

                let by_edge = match (section.kind(source), kind) {
                    (NodeKind::Task(_), EdgeKind::Next | EdgeKind::Needs) => {
                        RequiredResult::Succeeded
                    }
                    (NodeKind::Task(_), EdgeKind::OnFailure) => RequiredResult::Failed,
                    _ => RequiredResult::Ended,
                };
                predecessors.push((source, required.unwrap_or(by_edge)));
            }
        }
    }
}

/// The frames that the `open` task has determined.
const FRAMES_OUTPUT: &str = "{{tasks.open.outputs.parameters.frames}}";

/// An expression that is true when a task has ended with any result.
fn any_result(task: &str) -> String {
    let states = ["Succeeded", "Failed", "Errored", "Skipped", "Omitted"];
    format!(
        "({})",
        states.map(|state| format!("{task}.{state}")).join(" || ")
    )
}

/// The name of a node in its template. Numbers disambiguate names that normalize to the same one.
fn task_name(section: &Section, node: NodeNo) -> String {
    let name = dns_label(section.name(node));
    let numbered = |node: NodeNo| format!("step-{}-{}", node.0, dns_label(section.name(node)));
    let collides = |other| {
        dns_label(section.name(other)) == name
            || (name.starts_with("step-") && numbered(other) == name)
    };
    let is_taken = section
        .nodes()
        .any(|other| other != node && collides(other));
    let starts_with_letter = name.starts_with(|c: char| c.is_ascii_alphabetic());
    if is_taken || !starts_with_letter {
        numbered(node)
    } else {
        name
    }
}

/// A task that runs the template `body` as the frame whose path ends in `suffix`.
fn frame_task(name: &str, body: &str, suffix: &str) -> Json {
    let path = format!("{{{{inputs.parameters.path}}}}{suffix}");
    json!({
        "name": name,
        "template": body,
        "arguments": { "parameters": [{ "name": "path", "value": path }] },
    })
}

fn branch_tasks(composite: &Composite, bodies: &[String]) -> Vec<Json> {
    let mut tasks = Vec::new();
    for (index, (branch, body)) in composite.branches().iter().zip(bodies).enumerate() {
        let name = format!("branch-{index}");
        tasks.push(frame_task(&name, body, &frame_suffix(&branch.name)));
    }
    tasks
}
