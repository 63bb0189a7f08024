//! Checks whether the services that a configuration file selects work in a given place.
//!
//! A service is a top-level entry of that file, such as the executor or the catalog. The place
//! is this machine, a cluster, or another workflow engine to which the pipeline is exported. A
//! check returns the [`Limitation`] that rules the service out, or None if it has no objection.

use std::mem::discriminant;
use std::path::{Component, Path};

use dagmar_types::context::ServiceAddress;
use dagmar_types::graph::{Function, SecretSource};

use super::{Limitation, Place, Review, limitations};
use crate::configuration::{Executor, Store, Tracker};
use crate::{Configuration, ExportTarget, PipelineElement};

impl Review<'_> {
    pub(super) fn check_services(&mut self) {
        let Configuration {
            executor,
            run_log_store,
            catalog,
            secrets,
            tracker,
            // Notifications do not affect results, and a failure to send one is reported.
            notifier: _,
            // It is compiled into the patterns of the tasks.
            data_folder: _,
        } = self.workload.configuration;

        if let Some(executor) = executor
            && let Some(limitation) = self.check_executor(executor)
        {
            self.refuse(PipelineElement::Service("executor"), limitation);
        }
        if let Some(store) = run_log_store
            && let Some(limitation) = self.check_store(store)
        {
            self.refuse(PipelineElement::Service("run_log_store"), limitation);
        }
        if let Some(store) = catalog
            && let Some(limitation) = self.check_store(store)
        {
            self.refuse(PipelineElement::Service("catalog"), limitation);
        }
        if let Some(source) = secrets
            && let Some(limitation) = self.check_secret_source(source)
        {
            self.refuse(PipelineElement::Service("secrets"), limitation);
        }
        if let Some(tracker) = tracker
            && let Some(limitation) = self.check_tracker(tracker)
        {
            self.refuse(PipelineElement::Service("experiment_tracker"), limitation);
        }
    }

    fn check_executor(&self, executor: &Executor) -> Option<Limitation> {
        if self.workload.is_precompiled && !self.was_compiled_for(executor) {
            return Some(limitations::PRECOMPILED);
        }
        match self.place {
            Place::Cluster if matches!(executor, Executor::ExportTarget(_)) => {
                Some(limitations::OTHER_ENGINE)
            }
            Place::Export { .. } if self.workload.configuration.shared_store().is_none() => {
                Some(limitations::NO_SHARED_STORE)
            }
            Place::Any | Place::Local { .. } | Place::Cluster | Place::Export { .. } => None,
        }
    }

    /// Whether the tasks show the changes that an executor makes during compilation.
    fn was_compiled_for(&self, executor: &Executor) -> bool {
        let graph = self.workload.graph;
        let mut environments = graph.tasks.iter().map(|task| &task.environment);
        match executor {
            Executor::Local(_) => {
                !self.workload.configuration.has_default_container()
                    || environments.any(|environment| environment.container.is_some())
            }
            Executor::Mocked(patches) => graph.steps().all(|(path, task)| {
                task.function == Function::Noop
                    || patches.contains_key(PipelineElement::Step(path).name())
            }),
            Executor::Plugin(plugin) => {
                environments.any(|environment| environment.executor.as_ref() == Some(plugin))
            }
            // Its options go into the workflow, not into the graph.
            Executor::ExportTarget(_) => true,
        }
    }

    /// A precompiled graph already names the sources of its secrets, so the configuration must not
    /// select a different one.
    fn check_secret_source(&self, source: &SecretSource) -> Option<Limitation> {
        let mut all = self.workload.graph.tasks.iter().map(|task| &task.secrets);
        let is_same = |other: &SecretSource| match source {
            // Their paths are rewritten for the directory of the run.
            SecretSource::Dotenv { .. } | SecretSource::Files { .. } => {
                discriminant(source) == discriminant(other)
            }
            _ => source == other,
        };
        let is_dropped = self.workload.is_precompiled
            && all.any(|secrets| !secrets.names.is_empty() && !is_same(&secrets.source));
        is_dropped.then_some(limitations::PRECOMPILED)
    }

    fn check_store(&self, store: &Store) -> Option<Limitation> {
        let config = store.to_config();
        let location = match &store.target {
            Some(ServiceAddress::Name(_)) => return self.check_named_service(),
            Some(ServiceAddress::Url(url)) => url.as_str(),
            // These are resolved where the run ends, and a failure is reported there.
            Some(ServiceAddress::UrlVariable(_) | ServiceAddress::Plugin(_)) => return None,
            None => config.copy_location()?,
        };
        let Place::Export { engine, .. } = self.place else {
            return None;
        };
        is_inside_container(location, engine).then_some(limitations::VANISHING_PATH)
    }

    fn check_tracker(&self, tracker: &Tracker) -> Option<Limitation> {
        match tracker {
            Tracker::Named(_) => self.check_named_service(),
            Tracker::Server { url: _, autolog: _ } => None,
        }
    }

    /// A service that is selected by name needs a cluster, whose operator defines the names.
    fn check_named_service(&self) -> Option<Limitation> {
        match self.place {
            Place::Any | Place::Cluster => None,
            Place::Local { .. } | Place::Export { .. } => Some(limitations::NAMED_SERVICE),
        }
    }
}

/// Whether a directory or a URL leads into the file system of one container.
fn is_inside_container(location: &str, engine: &ExportTarget) -> bool {
    let in_url = ["file://", "sqlite://", "sqlite:"]
        .into_iter()
        .find_map(|scheme| location.strip_prefix(scheme));
    if in_url.is_none() && location.contains("://") {
        return false;
    }

    let path = Path::new(in_url.unwrap_or(location));
    if path.is_relative() || path.components().any(|part| part == Component::ParentDir) {
        return true;
    }
    match engine {
        ExportTarget::Argo(argo) => !argo.claims.iter().any(|(_, mount)| path.starts_with(mount)),
        // Its volumes are in the task definition, which is not known here.
        ExportTarget::StepFunctions(_) => false,
    }
}
