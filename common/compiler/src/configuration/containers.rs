//! The executor `local-container` of Magnus and runnable: each task runs in a container.

use std::collections::BTreeMap;

use dagmar_common::graph::{Environment, is_env_name, is_image};

use super::Local;
use super::apply::selected_override;
use super::services::{Service, is_parallel};
use crate::diagnostic::{Code, PendingDiagnostic, Report, shown};
use crate::spec::fields::{Field, Fields};
use crate::spec::keys;

/// The name of the executor, by which steps choose an override.
pub(super) const NAME: &str = "local-container";

/// Container settings, either the defaults or an override.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Containers {
    pub image: Option<String>,
    /// Runs outside containers.
    run_in_local: Option<bool>,
    environment: BTreeMap<String, String>,
    overrides: BTreeMap<String, Containers>,
}

pub(super) fn read(service: &Service<'_>, report: &mut Report<'_>) -> Option<Local> {
    let options = service.options(keys::LOCAL_CONTAINER, report);
    let enable_parallel = options.as_ref().and_then(|options| is_parallel(options, report));
    let own = options.as_ref().map(|options| Containers::read(options, report));
    let own = own.unwrap_or_default();
    if own.image.is_none() && own.run_in_local != Some(true) {
        let message = format!("`type: {NAME}` has no `docker_image`");
        let diagnostic = PendingDiagnostic::error(Code::MissingKey, service.kind.span, message);
        report.add(diagnostic.help("such as `docker_image: python:3.12-slim`"));
        return None;
    }
    Some(Local { enable_parallel, containers: Some(Box::new(own)), ..Local::default() })
}

impl Containers {
    fn read(options: &Fields<'_>, report: &mut Report<'_>) -> Containers {
        let image = options.get("docker_image").and_then(|field| field.text(report));
        let image = image.filter(|image| {
            let is_name = is_image(image.value);
            if !is_name {
                let message = format!("`{}` cannot be the name of an image", shown(image.value));
                report.add(PendingDiagnostic::error(Code::Command, image.span, message));
            }
            is_name
        });
        let mut each = |name: &str| {
            let field = options.get(name).filter(|field| !field.is_empty());
            let map = field.and_then(|field| field.map(report));
            map.into_iter().flat_map(|map| map.iter()).collect::<Vec<_>>()
        };
        let (variables, overrides) = (each("environment"), each("overrides"));
        let environment = variables.into_iter().filter(|(name, _)| is_env_name(name.value));
        let environment = environment.filter_map(|(key, value)| {
            let text = Field { key, value }.text(report)?;
            Some((key.value.to_owned(), text.value.to_owned()))
        });
        let environment = environment.collect();
        let overrides = overrides.into_iter().filter_map(|(key, value)| {
            let map = Field { key, value }.map(report)?;
            let options = Fields::read(map, keys::LOCAL_CONTAINER, "an override", report);
            Some((key.value.to_owned(), Containers::read(&options, report)))
        });
        let overrides = overrides.collect();
        let run_in_local = options.get("run_in_local").and_then(|field| field.boolean(report));
        Containers {
            image: image.map(|image| image.value.to_owned()),
            run_in_local,
            environment,
            overrides,
        }
    }

    /// Sets the container of a task. An image in the pipeline takes precedence.
    pub fn apply(
        &self,
        surroundings: &mut Environment,
        overrides: Option<Field<'_>>,
        report: &mut Report<'_>,
    ) {
        let own = selected_override(overrides, NAME, &self.overrides, report).map(|(_, own)| own);
        let run_in_local = own.and_then(|own| own.run_in_local).or(self.run_in_local);
        if run_in_local == Some(true) {
            return;
        }
        let image = own.and_then(|own| own.image.clone()).or(self.image.clone());
        surroundings.container = surroundings.container.take().or(image);
        // A container uses the Python of its image.
        surroundings.python = None;
        let variables = own.iter().flat_map(|own| &own.environment).chain(&self.environment);
        for (name, value) in variables {
            if !surroundings.env.iter().any(|(known, _)| known == name) {
                surroundings.env.push((name.clone(), value.clone()));
            }
        }
        surroundings.env.sort();
    }
}
