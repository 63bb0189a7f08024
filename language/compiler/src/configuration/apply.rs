//! Applies a configuration to the steps of a pipeline.
//!
//! This happens while each step is read, so the graph already contains the effects: the container
//! or plugin of a task, a limit on parallelism, or a patch (a replacement command under the
//! `mocked` executor).

use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{
    CompositeMode, Function, Graph, Notebook, PythonFunction, SecretSource, Shell, Task,
    TaskCommand, TaskEnvironment,
};
use dagmar_types::plugin::Plugin;

use super::{
    Configuration, DO_NOTHING, Executor, ExportTarget, LocalSettings, Patch, PatchCommand,
};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::spec::StepKind;
use crate::spec::field_reader::{Field, Fields};
use crate::suggest::did_you_mean;

impl Configuration {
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
        let tasks = graph.task_names();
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
        let overrides = fields.get("overrides");
        match kind {
            StepKind::Task(task) => {
                self.apply_executor(name, task, overrides, report);
                self.apply_catalog(task, report);
            }
            StepKind::Composite(spec) => {
                if let Some(Executor::Local(local)) = &self.executor {
                    local.limit_parallelism(&mut spec.composite.mode, overrides, report);
                }
            }
            _ => {}
        }
    }

    fn apply_executor(
        &self,
        name: &str,
        task: &mut Task,
        overrides: Option<Field<'_>>,
        report: &mut Report<'_>,
    ) {
        task.environment.executor = self.executor_plugin().cloned();
        match &self.executor {
            Some(Executor::Mocked(patches)) => mock(task, patches.get(name)),
            Some(Executor::Local(_)) => {
                self.apply_containers(&mut task.environment, overrides, report);
            }
            Some(Executor::ExportTarget(engine)) => {
                if let ExportTarget::Argo(argo) = &**engine {
                    argo.select_override(&mut task.environment, overrides, report);
                }
            }
            Some(Executor::Plugin(_)) | None => {}
        }
    }

    /// Applies the executor `local-container`, if it is selected.
    pub(crate) fn apply_containers(
        &self,
        environment: &mut TaskEnvironment,
        overrides: Option<Field<'_>>,
        report: &mut Report<'_>,
    ) {
        if let Some(Executor::Local(local)) = &self.executor
            && let Some(containers) = &local.containers
        {
            containers.apply(environment, overrides, report);
        }
    }

    /// A `do-nothing` catalog turns off the copying of files, but only in a local run. Steps on a
    /// cluster share no directory, so they depend on the copies.
    fn apply_catalog(&self, task: &mut Task, report: &Report<'_>) {
        // Only a local run knows the capacity of its worker at compile time.
        let is_local_run = report.capacity.is_some();
        if is_local_run
            && let Some(catalog) = &self.catalog
            && catalog.kind == DO_NOTHING
        {
            task.catalog.is_optional = true;
            task.catalog.is_hash_only = true;
        }
    }
}

impl LocalSettings {
    /// Applies `enable_parallel: false` to a composite that has no `max_parallel` of its own.
    fn limit_parallelism(
        &self,
        mode: &mut CompositeMode,
        overrides: Option<Field<'_>>,
        report: &mut Report<'_>,
    ) {
        if self.is_parallel(overrides, report) {
            return;
        }
        if let CompositeMode::Map { max_parallel, .. }
        | CompositeMode::Parallel { max_parallel, .. } = mode
        {
            max_parallel.get_or_insert(1);
        }
    }

    /// Whether the branches of a step run concurrently; the step's own override takes precedence.
    fn is_parallel(&self, field: Option<Field<'_>>, report: &mut Report<'_>) -> bool {
        let selected = selected_override(field, "local", &self.overrides, report);
        selected
            .and_then(|(_, enable_parallel)| *enable_parallel)
            .or(self.enable_parallel)
            .unwrap_or(true)
    }
}

/// The name and the settings of the override that a step selects for `executor`.
///
/// `field` is the step's key, such as `overrides: {argo: gpu}`. The name `gpu` is looked up in
/// `overrides`, which the configuration defines.
pub(super) fn selected_override<'a, T>(
    field: Option<Field<'_>>,
    executor: &str,
    overrides: &'a SortedMap<String, T>,
    report: &mut Report<'_>,
) -> Option<(&'a String, &'a T)> {
    let choice = field?.value.as_map()?.field(executor)?.text(report)?;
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
    /// A command of the same type as `old`, if the text is valid for that type, or else a script.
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
