//! Settings of the executor `type: argo`.
//!
//! With this executor, the pipeline is exported as an Argo workflow instead of being run. Most
//! options are only renamed for the exporter, such as `node_selector` to `nodeSelector`.

use dagmar_types::collections::SortedMap;
use dagmar_types::context::ExecutorConfig;
use dagmar_types::graph::{Parameter, Task, TaskEnvironment};
use dagmar_types::time::Span;
use serde_json::{Map as JsonMap, Value as Json};

use super::apply::selected_override;
use super::kubernetes_pod_options;
use super::services::Service;
use crate::diagnostic::{DiagnosticCode, Report};
use crate::spec::field_reader::{Field, Fields};
use crate::spec::key_tables;

/// The default output file, as in Magnus.
const OUTPUT_FILE: &str = "argo-pipeline.yaml";
/// The image that provides the `dagmar` binary to the pods.
const DAGMAR_IMAGE: &str = concat!("dagmar-worker:", env!("CARGO_PKG_VERSION"));

/// A task has no field for the override that its step selects, so the name reaches the exporter in
/// this environment variable.
const OVERRIDE_VARIABLE: &str = "ARGO_OVERRIDE";

/// Settings for Argo Workflows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArgoSettings {
    /// The image in which steps run.
    pub(crate) image: String,
    pub(crate) dagmar_image: String,
    /// The prefix of workflow names; defaults to the name of the pipeline.
    pub(crate) name: Option<String>,
    pub(crate) output_file: String,
    /// How long the last container tries to deliver the run.
    pub(crate) delivery_timeout: Option<Span>,
    /// Whether declared parameters can be given when a workflow is submitted.
    has_inputs: bool,
    /// The store that all steps share; defaults to the run log store.
    pub(crate) store: Option<String>,
    /// Fields of the workflow's metadata and of its specification, as Argo names them.
    pub(crate) metadata: JsonMap<String, Json>,
    pub(crate) spec: JsonMap<String, Json>,
    /// Fields of each container, as Kubernetes names them.
    pub(crate) container: JsonMap<String, Json>,
    pub(crate) secrets: Vec<Secret>,
    /// Persistent volume claims with their mount paths.
    pub(crate) claims: Vec<(String, String)>,
    /// Settings that individual steps select by name.
    overrides: SortedMap<String, Override>,
}

/// Settings for the pods of some steps, as Argo names them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Override {
    pub(crate) template: JsonMap<String, Json>,
    pub(crate) container: JsonMap<String, Json>,
}

/// An environment variable that is set from a Kubernetes secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Secret {
    pub(crate) variable: String,
    pub(crate) name: String,
    pub(crate) key: String,
}

/// Options that have the same name in the workflow's metadata.
const METADATA: [&str; 3] = ["namespace", "labels", "annotations"];

// Each of these tables pairs an option with the name of its field in one part of the workflow.
const SPEC: [(&str, &str); 5] = [
    ("service_account_name", "serviceAccountName"),
    ("node_selector", "nodeSelector"),
    ("tolerations", "tolerations"),
    ("parallelism", "parallelism"),
    ("max_workflow_duration_in_seconds", "activeDeadlineSeconds"),
];

const CONTAINER: [(&str, &str); 2] = [
    ("image_pull_policy", "imagePullPolicy"),
    ("resources", "resources"),
];

const OVERRIDE_TEMPLATE: [(&str, &str); 3] = [
    ("service_account_name", "serviceAccountName"),
    ("node_selector", "nodeSelector"),
    ("tolerations", "tolerations"),
];

const OVERRIDE_CONTAINER: [(&str, &str); 3] = [
    ("image", "image"),
    ("image_pull_policy", "imagePullPolicy"),
    ("resources", "resources"),
];

pub(super) fn read(service: &Service<'_>, report: &mut Report<'_>) -> Option<ArgoSettings> {
    let options = service.options(key_tables::ARGO, report);
    let get = |name: &str| options.as_ref()?.non_empty(name);
    let Some(image) = get("image") else {
        let message = "`type: argo` requires an `image` to run steps in";
        let help = "for example, `image: python:3.12`";
        report
            .error(DiagnosticCode::MissingKey, service.kind.span, message)
            .help(help);
        return None;
    };

    let mut text = |name: &str| get(name)?.string(report);
    // runnable's `generateName` ends with a dash, which Kubernetes names must not.
    let name = text("name").map(|name| name.trim_end_matches('-').to_owned());
    let store = text("store");
    let dagmar_image = text("dagmar_image").unwrap_or_else(|| DAGMAR_IMAGE.to_owned());
    let output_file = text("output_file").unwrap_or_else(|| OUTPUT_FILE.to_owned());
    let delivery_timeout = get("delivery_timeout").and_then(|field| field.duration(report));
    let inputs = get("expose_parameters_as_inputs");
    let has_inputs = inputs.and_then(|field| field.boolean(report)) != Some(false);
    let metadata = read_renamed(&get, &METADATA.map(|name| (name, name)), report);
    let mut spec = read_renamed(&get, &SPEC, report);

    // Magnus uses 0 for no limit, but Argo would then start no pods.
    spec.retain(|field, value| field != "parallelism" || *value != 0);
    let container = read_renamed(&get, &CONTAINER, report);

    let overrides = read_overrides(get("overrides"), report);
    let secrets = read_rows(get("secrets_from_k8s"), key_tables::ARGO_SECRET, report)
        .into_iter()
        .map(|[variable, name, key]| Secret {
            variable,
            name,
            key,
        })
        .collect();
    let claims = read_rows(get("persistent_volumes"), key_tables::ARGO_VOLUME, report)
        .into_iter()
        .map(|[name, path]| (name, path))
        .collect();
    let image = image.string(report)?;
    Some(ArgoSettings {
        image,
        dagmar_image,
        name,
        output_file,
        delivery_timeout,
        has_inputs,
        store,
        metadata,
        spec,
        container,
        secrets,
        claims,
        overrides,
    })
}

fn read_overrides(
    field: Option<Field<'_>>,
    report: &mut Report<'_>,
) -> SortedMap<String, Override> {
    let mut overrides = SortedMap::new();
    for entry in field
        .and_then(|field| field.entries(report))
        .unwrap_or_default()
    {
        if let Some(settings) = read_override(entry, report) {
            overrides.insert(entry.key.value.to_owned(), settings);
        }
    }
    overrides
}

fn read_override(entry: Field<'_>, report: &mut Report<'_>) -> Option<Override> {
    if entry.is_empty() {
        return Some(Override::default());
    }

    let map = entry.map(report)?;
    let fields = Fields::read(map, key_tables::ARGO_OVERRIDE, "an override", report);
    let get = |name: &str| fields.non_empty(name);
    Some(Override {
        template: read_renamed(&get, &OVERRIDE_TEMPLATE, report),
        container: read_renamed(&get, &OVERRIDE_CONTAINER, report),
    })
}

/// Reads the options in `names` into an object whose keys are the field names of Argo.
fn read_renamed<'t>(
    get: &dyn Fn(&str) -> Option<Field<'t>>,
    names: &[(&str, &str)],
    report: &mut Report<'_>,
) -> JsonMap<String, Json> {
    let mut members = JsonMap::new();
    for (option, member) in names {
        if let Some(field) = get(option)
            && let Some(value) = kubernetes_pod_options::read(field, report)
        {
            members.insert((*member).to_owned(), value);
        }
    }
    members
}

/// Reads a list of mappings that have a string for each of these keys. `N` must be the number of
/// keys, and each row has its strings in the order in which the table lists the keys.
fn read_rows<const N: usize>(
    field: Option<Field<'_>>,
    keys: key_tables::Keys,
    report: &mut Report<'_>,
) -> Vec<[String; N]> {
    let entries = field
        .map_or_else(Vec::new, |field| field.elements(report))
        .into_iter();
    entries
        .filter_map(|entry| read_row(entry, keys, report))
        .collect()
}

fn read_row<const N: usize>(
    entry: Field<'_>,
    keys: key_tables::Keys,
    report: &mut Report<'_>,
) -> Option<[String; N]> {
    let fields = Fields::read(entry.map(report)?, keys, "an entry", report);
    let mut texts = Vec::new();
    for name in keys.names() {
        let Some(found) = fields.get(name) else {
            let message = format!("an entry of `{}` is missing `{name}`", entry.key.value);
            report.error(DiagnosticCode::MissingKey, entry.span(), message);
            return None;
        };
        texts.push(found.string(report)?);
    }
    texts.try_into().ok()
}

impl ArgoSettings {
    /// Records in a task which override its step selects.
    pub(super) fn select_override(
        &self,
        environment: &mut TaskEnvironment,
        field: Option<Field<'_>>,
        report: &mut Report<'_>,
    ) {
        if let Some((name, _)) = selected_override(field, "argo", &self.overrides, report) {
            environment
                .env
                .push((OVERRIDE_VARIABLE.to_owned(), name.clone()));
            environment.env.sort();
        }
    }

    /// The override that a task selects.
    pub fn override_for(&self, task: &Task) -> Option<&Override> {
        let (_, name) = task
            .environment
            .env
            .iter()
            .find(|(variable, _)| variable == OVERRIDE_VARIABLE)?;
        self.overrides.get(name)
    }

    /// Whether a parameter can be given when a workflow is submitted.
    pub fn is_input(&self, parameter: &Parameter) -> bool {
        self.has_inputs || parameter.default.is_none()
    }

    /// The executor as run logs show it.
    pub(super) fn to_config(&self) -> ExecutorConfig {
        ExecutorConfig {
            kind: "argo".to_owned(),
            pod_image: self.image.clone().into(),
            ..ExecutorConfig::default()
        }
    }
}
