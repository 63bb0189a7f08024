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

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{Graph, Parameter, Task};
use dagmar_types::ids::SectionNo;
use serde_json::{Value as Json, json};

use self::pod_templates::PodJob;
use crate::export::{ExportRequest, Exporter, as_text, is_constant};
use crate::{ArgoSettings, write_yaml};

/// A longer default stays in the plan, because Argo copies the parameters into every pod.
const DEFAULT_BYTES_MAX: usize = 1 << 10;
/// What a workflow shows in place of such a default.
const LARGE_DEFAULT: &str = "(the default of the pipeline)";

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

    fn inputs(&self, graph: &Graph) -> SortedMap<String, Option<String>> {
        input_parameters(self, graph)
            .map(|parameter| (parameter.name.clone(), default_text(parameter)))
            .collect()
    }
}

/// The parameters that a user can give when the workflow is submitted.
fn input_parameters<'a>(
    argo: &'a ArgoSettings,
    graph: &'a Graph,
) -> impl Iterator<Item = &'a Parameter> {
    // A run derives its logical time from the scheduled time, or else from the partition's key.
    let is_scheduled = graph.settings.triggers.schedule.is_some();
    let partition = graph.settings.partition.as_ref();
    graph.parameters.iter().filter(move |parameter| {
        let is_key = !is_scheduled
            && partition.is_some_and(|partitioning| partitioning.name == parameter.name);
        (is_key || !parameter.is_bound) && !is_constant(parameter) && argo.is_input(parameter)
    })
}

fn default_text(parameter: &Parameter) -> Option<String> {
    let text = as_text(parameter.kind, parameter.default.as_ref()?);
    if text.len() > DEFAULT_BYTES_MAX {
        return Some(LARGE_DEFAULT.to_owned());
    }
    Some(text)
}

/// Writes a `Workflow`, or a `CronWorkflow` if the pipeline has a schedule.
fn workflow(argo: &ArgoSettings, request: ExportRequest<'_>) -> String {
    let graph = request.graph;
    let mut writer = Writer {
        graph,
        argo,
        request,
        templates: Vec::new(),
        names: SortedSet::new(),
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
    let text = without_double_braces(description);
    template["metadata"]["annotations"]["workflows.argoproj.io/description"] = text.into();
}

/// Argo would substitute the text between double braces, and has no escape for them.
fn without_double_braces(text: &str) -> String {
    // The second pass is for three or more in a row.
    text.replace("{{", "{ {").replace("{{", "{ {")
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
    names: SortedSet<String>,
}

impl Writer<'_> {
    /// Adds the template `run`, and those of all steps.
    fn add_entrypoint(&mut self) {
        let steps = self.section(SectionNo(0), "steps");
        let pod = self.pod("start", PodJob::Start);
        self.templates.push(pod);
        let start = json!({ "name": "start", "template": "start" });

        // A failed step must not end the workflow before the finalizers; the exit handler reports
        // the result.
        let continue_on = json!({ "failed": true, "error": true });
        let all = json!({ "name": "steps", "template": steps, "continueOn": continue_on });
        // A terminated workflow skips its exit handler. It fails at this step; otherwise it would
        // count as succeeded.
        let last = json!({ "name": "not-terminated", "template": "pause" });
        self.templates.insert(
            0,
            json!({ "name": "run", "steps": [[start], [all], [last]] }),
        );
        self.templates
            .push(json!({ "name": "pause", "suspend": { "duration": "1" } }));
    }

    /// Adds the template `exit`, and that of its pod.
    fn add_exit_handler(&mut self) {
        let pod = self.pod("end", PodJob::End);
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

    fn arguments(&self) -> Vec<Json> {
        let mut arguments = Vec::new();
        for parameter in input_parameters(self.argo, self.graph) {
            let mut input = json!({ "name": parameter.name });
            if let Some(default) = default_text(parameter) {
                input["value"] = default.into();
            }
            if !parameter.description.is_empty() {
                input["description"] = without_double_braces(&parameter.description).into();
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
