//! Export to Argo Workflows.
//!
//! Argo only orders the steps: a task starts when its predecessors have ended. Each task runs
//! `dagmar execute-step`, which applies the coordinator's rules to decide whether the step runs,
//! and with which values.

mod pod_templates;
mod resources;
mod sections;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use dagmar_common::graph::{Graph, Parameter, Task};
use dagmar_common::ids::SectionNo;
use dagmar_compiler::{ArgoSettings, PipelineElement, write_yaml};
use serde_json::{Value as Json, json};

use crate::{ExportRequest, Exporter, Limitation, Unsupported, as_text};

impl Exporter for ArgoSettings {
    fn render(&self, request: ExportRequest<'_>) -> String {
        workflow(self, request)
    }

    fn submit_command(&self, file: &str, is_scheduled: bool) -> String {
        format!(
            "argo {} {file}",
            if is_scheduled {
                "cron create"
            } else {
                "submit"
            }
        )
    }

    fn check_task(&self, task: &Task) -> Option<Limitation> {
        if task.pool.as_ref().is_some_and(|name| !name.is_ascii()) {
            return Some(Limitation {
                reason: "uses a pool whose name cannot be a key of a ConfigMap",
                help: "use only ASCII characters in the name of the pool",
            });
        }
        let has_all_secrets = task
            .secrets
            .variables()
            .iter()
            .all(|name| self.secrets.iter().any(|secret| secret.variable == *name));
        if has_all_secrets {
            return None;
        }
        Some(Limitation {
            reason: "needs a secret that is not available to pods",
            help: "secrets_from_k8s: …    in the executor options, listing each secret of the step",
        })
    }

    fn manages_runs(&self) -> bool {
        true
    }

    /// Rejects finalizers with different pod settings, because all finalizers share one pod.
    fn check_graph(&self, graph: &Graph) -> Vec<Unsupported> {
        let pod = |task: &Task| {
            (
                task.environment.container.clone(),
                task.mutex.clone(),
                task.pool.clone(),
                self.override_for(task),
            )
        };

        let first = finalizer_tasks(graph).next().map(|(_, task)| pod(task));
        let others = finalizer_tasks(graph).filter(|(_, task)| Some(pod(task)) != first);
        let limitation = Limitation {
            reason: "needs different pod settings than the other finalizers",
            help: "use the same `container`, `mutex`, `pool` and `overrides` for all finalizers",
        };
        others
            .map(|(path, _)| Unsupported {
                element: PipelineElement::Step(path),
                limitation,
            })
            .collect()
    }

    fn is_input(&self, parameter: &Parameter) -> bool {
        self.has_inputs || parameter.default.is_none()
    }
}

/// Writes a `Workflow`, or a `CronWorkflow` if the pipeline has a schedule.
fn workflow(argo: &ArgoSettings, request: ExportRequest<'_>) -> String {
    let graph = request.graph;
    let mut writer = Writer {
        graph,
        argo,
        request,
        templates: Vec::new(),
        names: BTreeSet::new(),
    };
    writer.add_entrypoint();
    writer.add_exit_handler();

    let name = argo.name.clone().unwrap_or_else(|| dns_label(request.name));
    let spec = writer.into_spec(&name);
    let mut metadata = argo.metadata.clone();

    // The compiler has validated the schedule.
    let (kind, spec) = match graph.settings.schedule().ok().flatten() {
        None => {
            metadata.insert("generateName".to_owned(), format!("{name}-").into());
            ("Workflow", spec)
        }
        Some(schedule) => {
            metadata.insert("name".to_owned(), name.into());
            let mut cron = json!({ "schedules": [schedule.cron.with_sunday_as_zero()] });
            if let Some(zone) = &schedule.time_zone {
                cron["timezone"] = zone.as_str().into();
            }
            cron["workflowSpec"] = spec;
            ("CronWorkflow", cron)
        }
    };

    let version = "argoproj.io/v1alpha1";
    let document =
        json!({ "apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec });
    write_yaml(&document)
}

/// Adds the description of a step to its template.
fn annotate(template: &mut Json, description: Option<&str>) {
    let Some(description) = description else {
        return;
    };
    // Argo would substitute the text between double braces, and has no escape for them. The second
    // pass is for three or more in a row.
    let text = description.replace("{{", "{ {").replace("{{", "{ {");
    template["metadata"]["annotations"]["workflows.argoproj.io/description"] = text.into();
}

/// The tasks that can run in the exit handler, with their paths. After a stop, these include the
/// finalizers inside composites.
fn finalizer_tasks(graph: &Graph) -> impl Iterator<Item = (String, &Task)> {
    graph
        .steps()
        .filter(|(path, _)| graph.is_in_finalizer(&path.replace(".*.", ".0.")))
}

struct Writer<'a> {
    graph: &'a Graph,
    argo: &'a ArgoSettings,
    request: ExportRequest<'a>,
    templates: Vec<Json>,
    /// Template names derived from steps. The names of all other templates contain no number.
    names: BTreeSet<String>,
}

impl Writer<'_> {
    /// Adds the template `run`, and those of all steps.
    fn add_entrypoint(&mut self) {
        let steps = self.section(SectionNo(0), "steps");

        // A failed step must not end the workflow before the finalizers; the exit handler reports
        // the result.
        let continue_on = json!({ "failed": true, "error": true });
        let all = json!({ "name": "steps", "template": steps, "continueOn": continue_on });
        // A terminated workflow skips its exit handler. It fails at this step; otherwise it would
        // count as succeeded.
        let last = json!({ "name": "not-terminated", "template": "pause" });
        self.templates
            .insert(0, json!({ "name": "run", "steps": [[all], [last]] }));
        self.templates
            .push(json!({ "name": "pause", "suspend": { "duration": "1" } }));
    }

    /// Adds the template `exit`, and that of its pod.
    fn add_exit_handler(&mut self) {
        let pod = self.pod("end", None);
        self.templates.push(pod);

        // A workflow takes the message of its exit handler. The pod is wrapped in a step, because
        // the message of a template with retries would only say why there is no further retry.
        let end = json!({ "name": "end", "template": "end" });
        self.templates
            .push(json!({ "name": "exit", "steps": [[end]] }));
    }

    /// The specification of the workflow `name`, with the templates that were added.
    fn into_spec(self, name: &str) -> Json {
        let mut spec = json!({
            "entrypoint": "run",
            "onExit": "exit",
            "arguments": { "parameters": self.arguments() },
            "volumes": self.volumes(),
        });
        for (key, value) in &self.argo.spec {
            spec[key] = value.clone();
        }

        if let Some(limit) = self.graph.time_limit {
            let configured = spec["activeDeadlineSeconds"].as_u64().unwrap_or(u64::MAX);
            spec["activeDeadlineSeconds"] = limit.0.div_ceil(1_000_000).min(configured).into();
        }
        spec["templates"] = self.templates.into();
        if self.graph.settings.max_runs.is_some() {
            // A mutex queues the other runs, whereas `concurrencyPolicy` would drop them.
            let mutex = json!({ "name": format!("dagmar-runs-{name}") });
            spec["synchronization"] = json!({ "mutexes": [mutex] });
        }
        spec
    }

    /// Returns a unique template name.
    fn unique_name(&mut self, mut candidate: String) -> String {
        while !self.names.insert(candidate.clone()) {
            candidate.push_str("-x");
        }
        candidate
    }

    /// The parameters that a user can give when the workflow is submitted.
    fn inputs(&self) -> impl Iterator<Item = &Parameter> {
        // Pods derive their logical time from the scheduled time, or else from the partition's key.
        let settings = &self.graph.settings;
        let is_scheduled = settings.triggers.schedule.is_some();
        let partition = settings.partition.as_ref();
        self.graph.parameters.iter().filter(move |parameter| {
            let is_key = !is_scheduled
                && partition.is_some_and(|partitioning| partitioning.name == parameter.name);
            (is_key || !parameter.is_bound) && self.argo.is_input(parameter)
        })
    }

    fn arguments(&self) -> Vec<Json> {
        let mut arguments = Vec::new();
        for parameter in self.inputs() {
            let mut input = json!({ "name": parameter.name });
            if let Some(default) = &parameter.default {
                input["value"] = as_text(parameter.kind, default).into();
            }
            if !parameter.description.is_empty() {
                input["description"] = parameter.description.as_str().into();
            }
            arguments.push(input);
        }
        arguments
    }
}

/// A name that Kubernetes accepts: lowercase letters, digits and dashes.
fn dns_label(name: &str) -> String {
    let file_name = name.rsplit('/').next().unwrap_or_default();
    let stem = file_name
        .strip_suffix(".yaml")
        .or(file_name.strip_suffix(".yml"))
        .unwrap_or(file_name);
    let truncated: String = stem.chars().take(NAME_MAX).collect();
    let dashed = truncated.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    match dashed.trim_matches('-') {
        "" => "dagmar".to_owned(),
        label => label.to_ascii_lowercase(),
    }
}

/// Argo appends a suffix to workflow names, and uses them in pod names.
const NAME_MAX: usize = 40;
