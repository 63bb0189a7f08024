//! Applies a configuration to the steps of a pipeline.
//!
//! This happens while each step is read, so the graph already contains the effects: the container
//! or plugin of a task, a limit on parallelism, or a patch (a replacement command under the
//! `mocked` executor).

use std::collections::{BTreeMap, BTreeSet};

use dagmar_common::graph::{
    Function, Graph, NodeKind, Notebook, PythonFunction, SecretSource, Shell, Task, TaskCommand,
};
use dagmar_common::plugin::Plugin;

use super::{
    Configuration, DO_NOTHING, Executor, ExportTarget, LocalSettings, Patch, PatchCommand,
};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::spec::field_reader::{Field, Fields};
use crate::spec::{ModeSpec, StepKind};
use crate::suggest::did_you_mean;
use crate::yaml::View;

impl Configuration {
    /// The part of a configuration that applies to dynamic sections.
    pub(crate) fn for_dynamic_section(
        secrets: SecretSource,
        data_folder: Option<String>,
        executor: Option<Plugin>,
    ) -> Self {
        let secrets = Some(secrets);
        let executor = executor.map(Executor::Plugin);
        Configuration {
            executor,
            secrets,
            data_folder,
            ..Configuration::default()
        }
    }

    pub(crate) fn executor_plugin(&self) -> Option<&Plugin> {
        match &self.executor {
            Some(Executor::Plugin(plugin)) => Some(plugin),
            _ => None,
        }
    }

    /// The secret source, which takes precedence over the pipeline's.
    pub(crate) fn secrets(&self) -> Option<SecretSource> {
        self.secrets.clone()
    }

    /// Warns about patches that match no task of the pipeline.
    pub(crate) fn check_patches(&self, graph: &Graph, report: &mut Report<'_>) {
        let Some(Executor::Mocked(patches)) = &self.executor else {
            return;
        };
        let mut tasks = BTreeSet::new();
        for section in &graph.sections {
            for node in section.nodes() {
                if matches!(section.kind(node), NodeKind::Task(_)) {
                    tasks.insert(section.name(node));
                }
            }
        }
        for name in patches.keys().filter(|name| !tasks.contains(name.as_str())) {
            let message = format!(
                "the configuration patches unknown task `{}`",
                sanitize(name)
            );
            let help = did_you_mean(name, tasks.iter().copied());
            report
                .warning(DiagnosticCode::UnusedPatch, None, message)
                .help_if(help);
        }
    }

    /// Applies the executor and catalog settings to a step.
    pub(crate) fn apply(
        &self,
        name: &str,
        kind: &mut StepKind<'_>,
        fields: &Fields<'_>,
        report: &mut Report<'_>,
    ) {
        match kind {
            StepKind::Task(task) => {
                task.environment.executor = self.executor_plugin().cloned();
                if let Some(Executor::Mocked(patches)) = &self.executor {
                    mock(task, patches.get(name));
                }
                if let Some(Executor::Local(LocalSettings {
                    containers: Some(containers),
                    ..
                })) = &self.executor
                {
                    containers.apply(&mut task.environment, fields.get("overrides"), report);
                }

                if let Some(Executor::ExportTarget(engine)) = &self.executor
                    && let ExportTarget::Argo(argo) = &**engine
                {
                    argo.select_override(&mut task.environment, fields.get("overrides"), report);
                }

                // Steps on a cluster share no directory, so their files must be copied.
                let is_local = report.capacity.is_some();
                if is_local
                    && self
                        .catalog
                        .as_ref()
                        .is_some_and(|store| store.kind == DO_NOTHING)
                {
                    task.catalog.is_optional = true;
                    task.catalog.is_hash_only = true;
                }
            }
            StepKind::Composite(composite) => {
                let Some(Executor::Local(local)) = &self.executor else {
                    return;
                };
                let overrides = fields.get("overrides");
                if local.is_parallel(overrides, report) != Some(false) {
                    return;
                }

                let (ModeSpec::Map { max_parallel, .. } | ModeSpec::Parallel { max_parallel }) =
                    &mut composite.mode
                else {
                    return;
                };
                // A step's own `max_parallel` wins over `enable_parallel: false`.
                max_parallel.get_or_insert(1);
            }
            _ => {}
        }
    }
}

impl LocalSettings {
    /// Whether the branches of a step run concurrently; the step's own override takes precedence.
    fn is_parallel(&self, field: Option<Field<'_>>, report: &mut Report<'_>) -> Option<bool> {
        let selected = selected_override(field, "local", &self.overrides, report);
        selected
            .and_then(|(_, selected)| *selected)
            .or(self.enable_parallel)
    }
}

/// The executor override that a step selects in its `overrides`.
pub(super) fn selected_override<'a, T>(
    field: Option<Field<'_>>,
    executor: &str,
    overrides: &'a BTreeMap<String, T>,
    report: &mut Report<'_>,
) -> Option<(&'a String, &'a T)> {
    let (key, value) = match field?.value.view() {
        View::Map(map) => map.get(executor)?,
        _ => return None,
    };
    let choice = Field { key, value }.text(report)?;
    let found = overrides.get_key_value(choice.value);
    if found.is_none() {
        let message = format!(
            "override `{}` not found in the configuration",
            sanitize(choice.value)
        );
        let known: Vec<&str> = overrides.keys().map(String::as_str).collect();
        let help = if known.is_empty() {
            "define it under `overrides` in the executor's `config`".to_owned()
        } else {
            format!("available overrides: {}", known.join(", "))
        };

        report
            .error(DiagnosticCode::Service, choice.span, message)
            .help(help);
    }
    found
}

/// Replaces the command of a task by its patch, or by a no-op.
fn mock(task: &mut Task, patch: Option<&Patch>) {
    let Some(patch) = patch else {
        *task = Task {
            function: Function::Noop,
            ..Task::default()
        };
        return;
    };

    if let Function::Process(command) = &mut task.function {
        *command = patch.command.replacing(command);
    }
    if let Some(returns) = &patch.returns {
        task.returns = returns.clone();
    }

    // Upstream steps may have been mocked, and so stored no files.
    task.catalog.is_optional = true;
}

impl PatchCommand {
    /// A command of the same type as `old`, if the text is valid for that type.
    fn replacing(&self, old: &TaskCommand) -> TaskCommand {
        let text = match self {
            PatchCommand::Argv(argv) => return TaskCommand::Argv(argv.clone()),
            PatchCommand::Text(text) => text.clone(),
        };
        match old {
            TaskCommand::Python(function)
                if PythonFunction::is_path(&text) || PythonFunction::is_lambda(&text) =>
            {
                TaskCommand::Python(PythonFunction {
                    path: text,
                    ..function.clone()
                })
            }
            TaskCommand::Notebook(notebook) if text.ends_with(".ipynb") => {
                TaskCommand::Notebook(Notebook {
                    path: text,
                    ..notebook.clone()
                })
            }
            TaskCommand::Script { shell, .. } => TaskCommand::Script {
                text,
                shell: shell.clone(),
            },
            _ => TaskCommand::Script {
                text,
                shell: Shell::Sh,
            },
        }
    }
}
