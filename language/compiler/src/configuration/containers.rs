//! Reads and applies the configuration of the `local-container` executor, which runs each task in a
//! container. Its keys follow those of two other workflow engines, Magnus and runnable.
//!
//! The configuration has default settings, and can define named overrides. A step selects one with,
//! for example, `overrides: {local-container: gpu}`. Whatever the override leaves unset comes from
//! the defaults.

use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{PythonEnvironment, TaskEnvironment, is_env_name, is_image};
use dagmar_types::template::Template;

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
    pub(crate) image: Option<String>,
    /// If true, this executor does not put the task in a container.
    pub(crate) run_in_local: Option<bool>,
    /// The environment variables to set in the container.
    environment: SortedMap<String, String>,
    overrides: SortedMap<String, ContainerSettings>,
}

/// Reads the executor's entry in a configuration file. Returns None if it lacks a required image.
pub(super) fn read(service: &Service<'_>, report: &mut Report<'_>) -> Option<LocalSettings> {
    let mut enable_parallel = None;
    let mut settings = ContainerSettings::default();
    if let Some(options) = service.options(key_tables::LOCAL_CONTAINER, report) {
        enable_parallel = options.boolean("enable_parallel", report);
        settings = ContainerSettings::read(&options, report);
    }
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

        let mut environment = SortedMap::new();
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

        let mut overrides = SortedMap::new();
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

    /// Gives a task its image and environment variables. `step_overrides` is the step's `overrides`
    /// key. What the pipeline sets takes precedence over the override, and that over the defaults.
    pub fn apply(
        &self,
        task: &mut TaskEnvironment,
        step_overrides: Option<Field<'_>>,
        report: &mut Report<'_>,
    ) {
        let no_override = ContainerSettings::default();
        let selected = match selected_override(step_overrides, NAME, &self.overrides, report) {
            Some((_name, settings)) => settings,
            None => &no_override,
        };
        if selected.run_in_local.or(self.run_in_local) == Some(true) {
            return;
        }

        if task.container.is_none() {
            task.container = selected.image.as_ref().or(self.image.as_ref()).cloned();
        }

        // On a cluster, a task gets the project's Python packages by default. We drop that default,
        // because the image supplies the packages. If the pipeline asks for another Python
        // environment, we keep it, so that the later check in `crate::places` reports the conflict.
        let packages_file = report.packages_file.clone();
        let default_python = packages_file.map(PythonEnvironment::from_packages_file);
        if task.python == default_python {
            task.python = None;
        }

        selected.add_missing_variables(task);
        self.add_missing_variables(task);
        task.env.sort();
    }

    /// Adds the environment variables of these settings, except those that the task already has.
    fn add_missing_variables(&self, task: &mut TaskEnvironment) {
        for (name, value) in &self.environment {
            if !task.env.iter().any(|(existing, _)| existing == name) {
                // The values in `task.env` are templates, in which `${x}` refers to a parameter.
                // Ours were substituted when the configuration was read, and must stay as they are.
                task.env.push((name.clone(), Template::escape(value)));
            }
        }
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
