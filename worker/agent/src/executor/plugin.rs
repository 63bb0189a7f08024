//! Runs a step through an executor plugin, an external program that wraps the step's command.
//!
//! The step's process starts as this binary, executed again. It asks the plugin for a command line,
//! and then executes that. The plugin thus runs as part of the step: with its user, environment and
//! time limit.

use std::convert::Infallible;
use std::env;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::ExitCode;

use dagmar_environment::host::run_as;
use dagmar_environment::task::location::task_directory;
use dagmar_environment::task::start_failure::LAUNCH_FAILED_EXIT_CODE;
use dagmar_environment::task::variables;
use dagmar_integrations::plugin::{PluginCall, PluginOperation, strings};
use dagmar_supervisor::variables::{Variables, drop_deferred};
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{GPUS, MEMORY};
use dagmar_types::plugin::Plugin;
use serde_json::{Value as Json, json};

use super::{Executor, TaskLaunch};

/// The first argument that makes this program the launcher.
pub const ARGUMENT: &str = "__executor";

impl Executor for Plugin {
    fn launcher(&self, TaskLaunch { task, project, .. }: TaskLaunch<'_>) -> Vec<String> {
        let amount = |name| task.placement.whole_amount(name);
        let params = json!({
            "directory": task_directory(task, project).to_string_lossy(),
            "variables": variables::declared_by(task),
            "image": task.environment.container,
            "cpus": f64::from(task.resources.cpu_millis) / 1_000.0,
            "memory_mib": amount(MEMORY).div_ceil(1 << 20),
            "gpus": amount(GPUS),
            "time_limit_seconds": task.time_limit.map(|limit| limit.0.div_ceil(1_000_000)),
        });
        let worker_path = env::var("PATH").unwrap_or_default();
        vec![
            "/proc/self/exe".to_owned(),
            ARGUMENT.to_owned(),
            self.to_string(),
            worker_path,
            params.to_string(),
        ]
    }
}

/// Runs the launcher, which returns only if the step cannot start.
pub fn main(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let arguments: Vec<_> = arguments
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    let Err(error) = launch(&arguments);
    eprintln!("dagmar: cannot start this step: {error}");
    ExitCode::from(LAUNCH_FAILED_EXIT_CODE)
}

fn launch(arguments: &[String]) -> Result<Infallible, Box<dyn std::error::Error>> {
    let [plugin, worker_path, params, command @ ..] = arguments else {
        return Err("too few arguments".into());
    };
    let plugin: Plugin = plugin.parse()?;
    let mut params: Json = serde_json::from_str(params)?;
    // `launcher` could list only the variables that the task declares. This process has the step's
    // environment, so it replaces that list with the complete one.
    let declared: SortedSet<String> = serde_json::from_value(params["variables"].take())?;
    params["variables"] = variables::of_step(&declared)
        .map(|(name, _)| name)
        .collect();
    params["command"] = with_variables(command, &Variables::for_command()).into();
    params["run_id"] = env::var("DAGMAR_RUN")?.into();
    params["step"] = env::var("DAGMAR_STEP")?.into();
    let call = PluginCall::new(&plugin, PluginOperation::PrepareCommand, params);

    // The plugin stays in the step's process group, so that a cancellation reaches it too. It is
    // looked up in the worker's PATH, so that the step's PATH can neither hide nor replace it.
    let result = call.send(|program| {
        let mut command = run_as::command(program);
        command.env("PATH", worker_path);
        drop_deferred(&mut command);
        command
    })?;
    let argv = strings(&result["command"]).unwrap_or_default();
    let [program, rest @ ..] = &argv[..] else {
        return Err(call
            .invalid_result("a list of strings in `result.command`")
            .into());
    };

    let mut wrapper = run_as::command(program);
    drop_deferred(&mut wrapper);
    let error = wrapper.args(rest).exec();
    Err(format!(
        "cannot run `{program}`, the command from `{}`: {error}",
        plugin.binary_name()
    )
    .into())
}

/// Makes the command set its own variables, so that they affect nothing that the plugin wraps
/// around it, and arrive on any host.
fn with_variables(command: &[String], changes: &Variables) -> Vec<String> {
    if changes.is_empty() {
        return command.to_vec();
    }

    let mut argv = vec!["/usr/bin/env".to_owned()];
    let mut assignments = Vec::new();
    for (name, value) in changes.iter() {
        let name = name.display();
        match value {
            Some(value) => assignments.push(format!("{name}={}", value.display())),
            None => argv.extend(["-u".to_owned(), name.to_string()]),
        }
    }
    argv.append(&mut assignments);

    // `env` would mistake a program with `=` in its name for an assignment, so a shell starts it.
    if command.first().is_some_and(|program| program.contains('=')) {
        argv.extend(["/bin/sh", "-c", r#"exec "$@""#, "sh"].map(str::to_owned));
    }
    argv.extend_from_slice(command);
    argv
}
