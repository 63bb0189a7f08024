//! The executor `local-container` of Magnus and runnable: each task runs in a container.

use std::collections::BTreeMap;

use dagmar_common::graph::{PythonEnvironment, TaskEnvironment, is_env_name, is_image};
use dagmar_common::template::Template;

use super::LocalSettings;
use super::apply::selected_override;
use super::services::Service;
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::spec::field_reader::{Field, Fields};
use crate::spec::key_tables;

/// The name of the executor, by which steps choose an override.
pub(super) const NAME: &str = "local-container";

/// Container settings, either the defaults or an override.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ContainerSettings {
    pub image: Option<String>,
    /// Runs outside containers.
    pub run_in_local: Option<bool>,
    environment: BTreeMap<String, String>,
    overrides: BTreeMap<String, ContainerSettings>,
}

pub(super) fn read(service: &Service<'_>, report: &mut Report<'_>) -> Option<LocalSettings> {
    let options = service.options(key_tables::LOCAL_CONTAINER, report);
    let enable_parallel = options
        .as_ref()
        .and_then(|options| options.boolean("enable_parallel", report));
    let settings = options
        .as_ref()
        .map(|options| ContainerSettings::read(options, report))
        .unwrap_or_default();
    if settings.image.is_none() && settings.run_in_local != Some(true) {
        let message = format!("`type: {NAME}` requires `docker_image`");
        let help = "for example, `docker_image: python:3.12-slim`";
        report
            .error(DiagnosticCode::MissingKey, service.kind.span, message)
            .help(help);
        return None;
    }

    Some(LocalSettings {
        enable_parallel,
        containers: Some(Box::new(settings)),
        ..LocalSettings::default()
    })
}

impl ContainerSettings {
    fn read(options: &Fields<'_>, report: &mut Report<'_>) -> ContainerSettings {
        let image = read_image(options, report);
        let variables = options.entries("environment", report);
        let override_entries = options.entries("overrides", report);

        let mut environment = BTreeMap::new();
        for variable in variables {
            if !is_env_name(variable.key.value) {
                let message = format!(
                    "`environment` cannot set `{}`",
                    sanitize(variable.key.value)
                );
                let help = "variable names cannot contain `=`, and Dagmar's own variables and \
                            parameters are reserved";
                report
                    .error(DiagnosticCode::Variable, variable.key.span, message)
                    .help(help);
            } else if let Some(text) = variable.text(report) {
                environment.insert(variable.key.value.to_owned(), text.value.to_owned());
            }
        }

        let mut overrides = BTreeMap::new();
        for entry in override_entries {
            let Some(map) = entry.map(report) else {
                continue;
            };
            let fields = Fields::read(map, key_tables::LOCAL_CONTAINER, "an override", report);
            let settings = ContainerSettings::read(&fields, report);
            overrides.insert(entry.key.value.to_owned(), settings);
        }

        let run_in_local = options.boolean("run_in_local", report);
        ContainerSettings {
            image,
            run_in_local,
            environment,
            overrides,
        }
    }

    /// Sets the container of a task. An image in the pipeline takes precedence.
    pub fn apply(
        &self,
        environment: &mut TaskEnvironment,
        overrides: Option<Field<'_>>,
        report: &mut Report<'_>,
    ) {
        let selected = selected_override(overrides, NAME, &self.overrides, report)
            .map(|(_, selected)| selected);
        let run_in_local = selected
            .and_then(|selected| selected.run_in_local)
            .or(self.run_in_local);
        if run_in_local == Some(true) {
            return;
        }

        let image = selected
            .and_then(|selected| selected.image.clone())
            .or(self.image.clone());
        environment.container = environment.container.take().or(image);

        // The image replaces the packages that a cluster takes from the project. An environment
        // that the pipeline asks for stays, so that `places` refuses it.
        let of_project = report.packages_file.clone();
        if environment.python == of_project.map(PythonEnvironment::from_packages_file) {
            environment.python = None;
        }
        // The first definition wins: the step's `env`, then the override, then the defaults.
        let variables = selected
            .iter()
            .flat_map(|selected| &selected.environment)
            .chain(&self.environment);
        for (name, value) in variables {
            if !environment.env.iter().any(|(existing, _)| existing == name) {
                // The configuration's variables are already substituted. Escape the result, so that
                // a remaining `${x}` is not taken for a parameter.
                environment
                    .env
                    .push((name.clone(), Template::escape(value)));
            }
        }
        environment.env.sort();
    }
}

fn read_image(options: &Fields<'_>, report: &mut Report<'_>) -> Option<String> {
    let image = options.text("docker_image", report)?;
    if !is_image(image.value) {
        let message = format!("invalid image name `{}`", sanitize(image.value));
        report.error(DiagnosticCode::Command, image.span, message);
        return None;
    }
    Some(image.value.to_owned())
}
