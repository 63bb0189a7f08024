//! Configuration files, which select the services of a run. Names follow Magnus and runnable.
//!
//! A pipeline says what to run; a configuration (`dagmar run -c FILE`) says where and with what. A
//! service is one replaceable part: the executor, the run log store, the catalog of artifacts, the
//! secrets provider, the experiment tracker or the notifier.

mod apply;
mod argo_options;
mod containers;
mod kubernetes_pod_options;
mod services;
mod step_functions;
mod template;
#[cfg(test)]
mod tests;

use dagmar_types::collections::SortedMap;

pub use argo_options::ArgoSettings;
use containers::ContainerSettings;
use dagmar_types::context::{
    ExecutorConfig, NotifierConfig, RunContext, SecretsConfig, ServiceAddress, StoreConfig,
    TrackerConfig,
};
use dagmar_types::graph::{Return, SecretSource};
use dagmar_types::plugin::Plugin;
pub use kubernetes_pod_options::quantity as kubernetes_quantity;
pub use step_functions::StepFunctionsSettings;

use crate::diagnostic::{Diagnostics, Report};

/// The option that holds the directory of a run log store, in configurations and run logs.
const LOG_FOLDER: &str = "log_folder";
/// The same for a catalog.
const CATALOG_LOCATION: &str = "catalog_location";

/// The type of a run log store that is a database.
const DATABASE: &str = "database";

/// The type of a catalog that copies no files.
const DO_NOTHING: &str = "do-nothing";

/// The services that configuration files select. Unspecified services use Dagmar's built-ins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Configuration {
    pub(crate) executor: Option<Executor>,
    pub(crate) run_log_store: Option<Store>,
    pub(crate) catalog: Option<Store>,
    /// The default base directory of catalog patterns.
    pub(crate) data_folder: Option<String>,
    pub(crate) secrets: Option<SecretSource>,
    pub(crate) tracker: Option<Tracker>,
    pub(crate) notifier: Option<Notifier>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Executor {
    Local(LocalSettings),
    /// Another engine orchestrates the steps.
    ExportTarget(Box<ExportTarget>),
    /// Steps do nothing and succeed, except those with a patch.
    Mocked(SortedMap<String, Patch>),
    Plugin(Plugin),
}

/// An engine that a configuration selects, with its settings.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "it is kept in a box")]
pub enum ExportTarget {
    Argo(ArgoSettings),
    StepFunctions(StepFunctionsSettings),
}

impl ExportTarget {
    /// The display name of the engine.
    pub fn name(&self) -> &'static str {
        match self {
            ExportTarget::Argo(_) => "Argo",
            ExportTarget::StepFunctions(_) => "Step Functions",
        }
    }

    /// The default output file.
    pub fn output_file(&self) -> &str {
        match self {
            ExportTarget::Argo(argo) => &argo.output_file,
            ExportTarget::StepFunctions(settings) => &settings.output_file,
        }
    }

    /// The shared store, if the settings specify one.
    fn store(&self) -> Option<&str> {
        match self {
            ExportTarget::Argo(argo) => argo.store.as_deref(),
            ExportTarget::StepFunctions(settings) => settings.store.as_deref(),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LocalSettings {
    /// False: branches and items run one at a time.
    enable_parallel: Option<bool>,
    /// The same setting for each named override.
    overrides: SortedMap<String, Option<bool>>,
    /// The containers in which tasks run.
    containers: Option<Box<ContainerSettings>>,
}

/// A command that a step runs instead of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Patch {
    command: PatchCommand,
    /// None: the values that the step itself declares.
    returns: Option<Vec<Return>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum PatchCommand {
    Text(String),
    Argv(Vec<String>),
}

/// A store of run logs or files. It gets a copy; Dagmar keeps the original in its own storage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Store {
    /// The type as the file names it.
    kind: String,
    /// The directory, or the URL of the bucket, that receives a copy when a run ends.
    location: Option<String>,
    /// The database or plugin that receives a copy.
    pub(crate) target: Option<ServiceAddress>,
}

/// An MLflow tracking server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Tracker {
    /// Defined by the cluster's operator.
    Named(String),
    Server {
        url: String,
        /// Enables MLflow's autologging.
        autolog: bool,
    },
}

/// The recipient of a notification when a run ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Notifier {
    address: ServiceAddress,
    failures_only: bool,
}

/// Reads configuration files, each with its name and text. A service is taken from the first file
/// that selects it. `variables` replace `$name` in the files.
pub fn read_configuration(
    files: &[(String, String)],
    variables: &SortedMap<String, String>,
) -> (Configuration, Diagnostics) {
    let mut configuration = Configuration::default();
    let mut diagnostics = Diagnostics::default();
    for (name, text) in files {
        let mut report = Report::new(name, text);
        services::read(text, variables, &mut configuration, &mut report);
        diagnostics = diagnostics.merge(report.finish());
    }
    (configuration, diagnostics)
}

impl Configuration {
    /// The external engine that orchestrates the steps, if any.
    pub fn export_target(&self) -> Option<&ExportTarget> {
        match &self.executor {
            Some(Executor::ExportTarget(engine)) => Some(engine),
            _ => None,
        }
    }

    /// Whether the executor puts a task into a container unless the task says otherwise.
    pub(crate) fn has_default_container(&self) -> bool {
        let Some(Executor::Local(local)) = &self.executor else {
            return false;
        };
        let containers = local.containers.as_ref();
        containers.is_some_and(|containers| containers.run_in_local != Some(true))
    }

    /// The URL of the store that pods share; defaults to the run log store if that has a URL.
    pub fn shared_store(&self) -> Option<&str> {
        if let Some(store) = self.export_target().and_then(|engine| engine.store()) {
            return Some(store);
        }
        let location = self.run_log_store.as_ref()?.location.as_deref()?;
        location.contains("://").then_some(location)
    }

    /// A run context with only the selected services.
    pub fn run_context(&self) -> RunContext {
        let store = |store: &Option<Store>| match store {
            Some(store) => store.to_config(),
            None => StoreConfig {
                kind: "file-system".to_owned(),
                ..StoreConfig::default()
            },
        };

        let (kind, location) = match self.secrets.clone().unwrap_or_default() {
            SecretSource::Environment { .. } => ("env-secrets", None),
            SecretSource::Dotenv { file } => ("dotenv", Some(file)),
            SecretSource::Files { folder } => ("files", Some(folder)),
            SecretSource::Command { text } => ("command", Some(text)),
            SecretSource::Plugin(plugin) => ("exec", Some(plugin.type_name())),
            SecretSource::Aws { location, .. } => ("aws-secrets-manager", Some(location)),
        };

        RunContext {
            executor: Some(self.executor_config()),
            run_log_store: Some(store(&self.run_log_store)),
            catalog: Some(store(&self.catalog)),
            secrets: Some(SecretsConfig {
                kind: kind.to_owned(),
                location,
            }),
            tracker: self.tracker.as_ref().map(Tracker::to_config),
            notifier: self.notifier.as_ref().map(Notifier::to_config),
            ..RunContext::default()
        }
    }

    fn executor_config(&self) -> ExecutorConfig {
        let base_config = |kind: &str, enable_parallel: Option<bool>| ExecutorConfig {
            kind: kind.to_owned(),
            enable_parallel: enable_parallel.or(Some(true)),
            ..ExecutorConfig::default()
        };

        match &self.executor {
            None => base_config("local", None),
            Some(Executor::Local(LocalSettings {
                enable_parallel,
                containers,
                ..
            })) => match containers {
                Some(containers) => ExecutorConfig {
                    docker_image: containers.image.clone(),
                    ..base_config(containers::NAME, *enable_parallel)
                },
                None => base_config("local", *enable_parallel),
            },
            Some(Executor::Plugin(plugin)) => ExecutorConfig {
                plugin_config_json: Some(plugin.config().to_string()),
                ..base_config(&plugin.type_name(), None)
            },
            Some(Executor::Mocked(patches)) => ExecutorConfig {
                patched_steps: patches.keys().cloned().collect(),
                ..base_config("mocked", None)
            },
            Some(Executor::ExportTarget(engine)) => match &**engine {
                ExportTarget::Argo(argo) => argo.to_config(),
                ExportTarget::StepFunctions(settings) => settings.to_config(),
            },
        }
    }

    /// Each service with a one-sentence description.
    pub fn explain(&self) -> Vec<(&'static str, String)> {
        let run_log = explain_store(self.run_log_store.as_ref(), ".dagmar", "RUN.json");
        let notifier = match &self.notifier {
            None => "none".to_owned(),
            Some(notifier) => notifier.explain(),
        };
        vec![
            ("executor", self.explain_executor()),
            ("run log", run_log),
            ("catalog", self.explain_catalog()),
            ("secrets", self.explain_secrets()),
            ("metrics", self.explain_metrics()),
            ("notifier", notifier),
        ]
    }

    fn explain_executor(&self) -> String {
        match &self.executor {
            None => "steps run as processes, in parallel up to the number of CPUs".to_owned(),
            Some(Executor::Local(LocalSettings {
                containers: Some(containers),
                ..
            })) => {
                let image = containers
                    .image
                    .as_deref()
                    .unwrap_or("the image set in each step");
                format!(
                    "{}: steps run in containers using {image}",
                    containers::NAME
                )
            }
            Some(Executor::Local(local)) => match local.enable_parallel {
                Some(false) => "local: branches and items run one at a time".to_owned(),
                _ => "local: branches and items run in parallel".to_owned(),
            },
            Some(Executor::ExportTarget(engine)) => {
                let file = engine.output_file();
                format!(
                    "{}: `dagmar run` exports the pipeline to {file}",
                    engine.name()
                )
            }
            Some(Executor::Plugin(plugin)) => {
                format!("steps are started by the plugin {}", plugin.binary_name())
            }
            Some(Executor::Mocked(patches)) if patches.is_empty() => {
                "mocked: all steps succeed without running".to_owned()
            }
            Some(Executor::Mocked(patches)) => {
                let names: Vec<_> = patches.keys().map(|name| format!("`{name}`")).collect();
                format!("mocked: only patched steps run ({})", names.join(", "))
            }
        }
    }

    fn explain_catalog(&self) -> String {
        match &self.catalog {
            Some(store) if store.kind == DO_NOTHING => {
                "do-nothing: files are not copied, only their hashes are recorded".to_owned()
            }
            catalog => explain_store(catalog.as_ref(), ".dagmar/catalog", "RUN/PATH"),
        }
    }

    fn explain_secrets(&self) -> String {
        match &self.secrets {
            None => "as set in the pipeline, otherwise in environment variables".to_owned(),
            Some(SecretSource::Environment { prefix, suffix }) => {
                format!("in environment variables `{prefix}NAME{suffix}`")
            }
            Some(SecretSource::Dotenv { file }) => format!("in the file {file}"),
            Some(SecretSource::Files { folder }) if folder.is_empty() => {
                "in the systemd credentials directory or /run/secrets".to_owned()
            }
            Some(SecretSource::Files { folder }) => format!("in files under {folder}"),
            Some(SecretSource::Command { text }) => format!("from the output of `{text}`"),
            Some(SecretSource::Plugin(plugin)) => {
                format!("from the plugin {}", plugin.binary_name())
            }
            Some(SecretSource::Aws { .. }) => "in AWS Secrets Manager".to_owned(),
        }
    }

    fn explain_metrics(&self) -> String {
        match &self.tracker {
            Some(Tracker::Named(name)) => format!("in the run log and the tracker `{name}`"),
            Some(Tracker::Server { url, .. }) => format!("in the run log and at {url}"),
            None => "in the run log".to_owned(),
        }
    }
}

fn explain_store(store: Option<&Store>, primary: &str, layout: &str) -> String {
    match store.and_then(|store| store.explain_copy(layout)) {
        Some(copy) => format!("{primary}, and {copy}"),
        None => primary.to_owned(),
    }
}

impl Store {
    /// None if the store gets no copy. `layout` shows how files are named there, as in `RUN.json`.
    fn explain_copy(&self, layout: &str) -> Option<String> {
        Some(match &self.target {
            Some(ServiceAddress::Name(name)) => format!("a copy in the cluster's store `{name}`"),
            Some(ServiceAddress::Url(url)) => format!("tables in {url}"),
            Some(ServiceAddress::UrlVariable(name)) => {
                format!("tables in the database whose URL is in `{name}`")
            }
            Some(ServiceAddress::Plugin(plugin)) => format!("a copy sent to {plugin}"),
            None => {
                let dir = self.location.as_ref()?;
                format!("a copy in {dir}/{layout}")
            }
        })
    }

    pub(crate) fn to_config(&self) -> StoreConfig {
        StoreConfig {
            kind: self.kind.clone(),
            location: self.location.clone(),
            target: self.target.clone().map(Into::into),
        }
    }
}

impl Tracker {
    fn to_config(&self) -> TrackerConfig {
        let (address, autolog) = match self.clone() {
            Tracker::Named(name) => (ServiceAddress::Name(name), false),
            Tracker::Server { url, autolog } => (ServiceAddress::Url(url), autolog),
        };
        TrackerConfig {
            target: Some(address.into()),
            autolog,
            ..TrackerConfig::default()
        }
    }
}

impl Notifier {
    fn to_config(&self) -> NotifierConfig {
        NotifierConfig {
            target: Some(self.address.clone().into()),
            failures_only: self.failures_only,
        }
    }

    fn explain(&self) -> String {
        let recipient = match &self.address {
            ServiceAddress::Name(name) => format!("the cluster's notifier `{name}`"),
            ServiceAddress::Url(url) => url.clone(),
            ServiceAddress::UrlVariable(name) => format!("the URL in `{name}`"),
            ServiceAddress::Plugin(plugin) => plugin.clone(),
        };
        let event = if self.failures_only { "fails" } else { "ends" };
        format!("sent to {recipient} when a run {event}")
    }
}
