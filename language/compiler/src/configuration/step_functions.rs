//! Settings of the executor `type: step-functions`.

use dagmar_types::context::ExecutorConfig;
use dagmar_types::time::Span;
use serde_json::{Map as JsonMap, Value as Json};

use super::services::Service;
use crate::diagnostic::{DiagnosticCode, Report};
use crate::spec::field_reader::Field;
use crate::spec::key_tables;
use crate::yaml::View;

/// Settings for AWS Step Functions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepFunctionsSettings {
    pub(crate) cluster: String,
    /// The ECS task definition in which steps run.
    pub(crate) task_definition: String,
    /// The name of the container in it.
    pub(crate) container: String,
    pub(crate) launch_type: String,
    pub(crate) output_file: String,
    /// How long the last container tries to deliver the run.
    pub(crate) delivery_timeout: Option<Span>,
    pub(crate) store: Option<String>,
    /// The network configuration, with AWS's field names.
    pub(crate) network: JsonMap<String, Json>,
}

pub(super) fn read(
    service: &Service<'_>,
    report: &mut Report<'_>,
) -> Option<StepFunctionsSettings> {
    let options = service.options(key_tables::STEP_FUNCTIONS, report);
    let get = |name: &str| options.as_ref()?.non_empty(name);
    let mut required_text = |name: &str| {
        let Some(field) = get(name) else {
            let message = format!("`type: step-functions` requires `{name}`");
            report.error(DiagnosticCode::MissingKey, service.kind.span, message);
            return None;
        };
        field.string(report)
    };
    let cluster = required_text("cluster");
    let task_definition = required_text("task_definition");

    let mut text_or = |name: &str, default: &str| match get(name) {
        Some(field) => field.string(report),
        None => Some(default.to_owned()),
    };
    let container = text_or("container", "dagmar")?;
    let launch_type = text_or("launch_type", "FARGATE")?;
    let output_file = text_or("output_file", "state-machine.json")?;
    let store = get("store").and_then(|field| field.string(report));
    let delivery_timeout = get("delivery_timeout").and_then(|field| field.duration(report));
    let mut network = JsonMap::new();
    if let Some(subnets) = get("subnets").and_then(|field| field.texts(report)) {
        network.insert("Subnets".to_owned(), subnets.into());
    }
    if let Some(groups) = get("security_groups").and_then(|field| field.texts(report)) {
        network.insert("SecurityGroups".to_owned(), groups.into());
    }
    if let Some(toggle) = get("assign_public_ip").and_then(|field| read_toggle(field, report)) {
        network.insert("AssignPublicIp".to_owned(), toggle);
    }

    // Give up only now, so that the errors in the other options are reported too.
    let cluster = cluster?;
    let task_definition = task_definition?;
    Some(StepFunctionsSettings {
        cluster,
        task_definition,
        container,
        launch_type,
        output_file,
        delivery_timeout,
        store,
        network,
    })
}

/// Reads `true` or `false`, or AWS's equivalents.
fn read_toggle(field: Field<'_>, report: &mut Report<'_>) -> Option<Json> {
    if let View::Scalar(scalar) = field.value.view()
        && ["ENABLED", "DISABLED"].contains(&scalar.text)
    {
        return Some(scalar.text.into());
    }
    let is_enabled = field.boolean(report)?;
    Some(Json::from(if is_enabled { "ENABLED" } else { "DISABLED" }))
}

impl StepFunctionsSettings {
    /// The executor as run logs show it.
    pub(super) fn to_config(&self) -> ExecutorConfig {
        ExecutorConfig {
            kind: "step-functions".to_owned(),
            task_definition: Some(self.task_definition.clone()),
            ..ExecutorConfig::default()
        }
    }
}
