//! The command line of a task: its program, its arguments, and the shell around a script.
//!
//! Launchers are put in front of the command, and run it. Each wraps what was built so far, so they
//! run in the reverse order of the code: the builder of the virtual environment, the terminal
//! redirection, the executor's launcher, the tracer.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use dagmar_environment::local::attached::stand_in;
use dagmar_environment::python::virtual_environment::VirtualEnvironment;
use dagmar_environment::task::exported_variables;
use dagmar_environment::task::location::runs_directly;
use dagmar_supervisor::packed::PackedStrings;
use dagmar_types::error::shell_quote;
use dagmar_types::graph::{Shell, Task, TaskCommand};
use dagmar_types::step_path::format_step_reference;

use super::TaskLaunch;

/// The command line of a process, with the program's name for messages.
pub(super) struct CommandLine {
    pub(crate) argv: PackedStrings,
    pub(crate) program: String,
    /// Whether the exports of a script are collected.
    pub(crate) collects_exports: bool,
    /// The virtual environment in which the command runs.
    pub(crate) virtual_env: Option<VirtualEnvironment>,
    /// Whether the tracer, an executor or the builder starts the command. These launchers set the
    /// variables that must reach the command without affecting a launcher.
    pub(crate) has_launcher: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("the command is empty or contains a NUL character")]
pub(super) struct InvalidCommand;

/// Runs a command on the terminal `$0`.
const REDIRECT_SCRIPT: &str = r#"exec "$@" <"$0" >"$0" 2>&1"#;

/// Writes a command and its environment to the directory `$0`, and waits until it is no longer
/// needed.
const DUMP_ENVIRONMENT_SCRIPT: &str = r#"
cd -P . && printf '%s\0' "$@" >"$0/words" && pwd >"$0/directory" &&
env -0 >"$0/unfinished" && mv "$0/unfinished" "$0/environment" || exit
until [ -e "$0/end" ]; do sleep 0.1; done"#;

/// Builds the full command line of a task, including launchers.
/// With a `tracer_report`, the command runs under the tracer.
pub(super) fn command_line(
    command: &TaskCommand,
    launch: TaskLaunch<'_>,
    environment: Option<VirtualEnvironment>,
    terminal: Option<&Path>,
    tracer_report: Option<&Path>,
) -> Result<CommandLine, InvalidCommand> {
    let task = launch.task;
    let mut line =
        base_command_line(command, launch, environment.as_ref()).ok_or(InvalidCommand)?;
    // The client of a container starts the tracer inside it.
    if let Some(report) = tracer_report
        && runs_directly(task)
    {
        line = line.with_launcher(&tracer_launcher(task, report))?;
    }

    // A plugin may run the step on another host, which cannot reach the terminal.
    let executor = if terminal.is_some() {
        super::built_in(task)
    } else {
        super::for_task(task)
    };

    let launcher = executor.launcher(launch);
    if !launcher.is_empty() {
        line = line.with_launcher(&launcher)?;
    }
    if let Some(terminal) = terminal {
        line = line.on_terminal(terminal)?;
    }

    // The builder is the outermost launcher, so that a shell in the step finds the packages, too,
    // and so that the build is not traced.
    if let Some(environment) = &environment
        && !environment.is_built
    {
        line = line.with_launcher(&environment.argv_prefix())?;
    }
    line.virtual_env = environment;
    Ok(line)
}

/// The tracer, or for the command of `dagmar run --cache` the stand-in that has it started.
fn tracer_launcher<'a>(task: &Task, report: &'a Path) -> Vec<&'a OsStr> {
    let mut launcher = vec![OsStr::new("/proc/self/exe")];
    if let Some(streams) = task.attached_streams {
        launcher.push(stand_in::ARGUMENT.as_ref());
        launcher.push(stand_in::mode_argument(streams).as_ref());
    } else {
        launcher.push(dagmar_tracer::ARGUMENT.as_ref());
    }
    launcher.push(report.as_os_str());
    launcher
}

impl CommandLine {
    fn new(argv: PackedStrings, program: String) -> CommandLine {
        CommandLine {
            argv,
            program,
            collects_exports: false,
            virtual_env: None,
            has_launcher: false,
        }
    }

    /// The variables that the worker has found for a task: its `secrets`, and those of its virtual
    /// environment.
    pub fn variables(
        &self,
        task: &Task,
        inherited: &[(OsString, OsString)],
        secrets: &[(String, Vec<u8>)],
    ) -> Vec<(String, Vec<u8>)> {
        let active = self
            .virtual_env
            .iter()
            .flat_map(|environment| environment.variables(task, inherited));
        active.chain(secrets.iter().cloned()).collect()
    }

    fn with_launcher(mut self, launcher: &[impl AsRef<OsStr>]) -> Result<Self, InvalidCommand> {
        self.has_launcher = true;
        self.prefixed_with(launcher)
    }

    fn prefixed_with(self, prefix: &[impl AsRef<OsStr>]) -> Result<Self, InvalidCommand> {
        let own = self
            .argv
            .view()
            .iter()
            .map(|word| OsStr::from_bytes(word.to_bytes()));
        let words = prefix.iter().map(AsRef::as_ref).chain(own);
        let argv = PackedStrings::from_words(words).ok_or(InvalidCommand)?;
        Ok(CommandLine { argv, ..self })
    }

    /// Connects the process to a terminal. The process is outside the terminal's session, so job
    /// control does not stop it when it reads.
    ///
    /// If `terminal` is a directory, the command is written there instead of being run.
    fn on_terminal(self, terminal: &Path) -> Result<Self, InvalidCommand> {
        let script = if terminal.is_dir() {
            DUMP_ENVIRONMENT_SCRIPT
        } else {
            REDIRECT_SCRIPT
        };
        let [shell, flag, script] = ["/bin/sh", "-c", script].map(OsStr::new);
        self.prefixed_with(&[shell, flag, script, terminal.as_os_str()])
    }
}

/// Builds the command line without launchers; None if it is empty or holds a NUL.
fn base_command_line(
    command: &TaskCommand,
    launch: TaskLaunch<'_>,
    environment: Option<&VirtualEnvironment>,
) -> Option<CommandLine> {
    let TaskLaunch {
        task,
        project: directory,
        python,
        ..
    } = launch;
    match command {
        TaskCommand::Argv(argv) => pack(argv),
        TaskCommand::Python(function) => {
            let (argv, program) = python.function_argv(function, task, directory, environment)?;
            Some(CommandLine::new(argv, program))
        }
        TaskCommand::Notebook(notebook) => {
            let (argv, program) = python.notebook_argv(notebook, task, directory, environment)?;
            Some(CommandLine::new(argv, program))
        }
        TaskCommand::Script { text, shell } => script_command_line(text, shell, launch),
    }
}

fn script_command_line(script: &str, shell: &Shell, launch: TaskLaunch<'_>) -> Option<CommandLine> {
    let (text, collects_exports) = match shell {
        Shell::Sh | Shell::Bash | Shell::ShNoErrexit => {
            let (text, collects) = exported_variables::with_preamble(script, &launch.task.returns);
            // This command does nothing. It is there for `ps`.
            let step = format_step_reference(&launch.name.run_id, &launch.name.path);
            (format!(": dagmar {};{text}", shell_quote(&step)), collects)
        }
        // A custom interpreter may not understand the preamble, which is shell code.
        Shell::Custom(_) => (script.into(), false),
    };

    // The word after the script becomes its `$0`.
    let text = &*text;
    let mut line = match shell {
        Shell::Sh => pack(&["/bin/sh", "-e", "-c", text, "sh"])?,
        Shell::ShNoErrexit => pack(&["/bin/sh", "-c", text, "sh"])?,
        Shell::Bash => {
            // The preamble needs aliases to collect the exports.
            let options = ["bash", "-O", "expand_aliases", "-eo", "pipefail", "-c"];
            let argv: Vec<&str> = options.into_iter().chain([text, "bash"]).collect();
            pack(&argv)?
        }
        Shell::Custom(program) if program.is_empty() => return None,
        Shell::Custom(program) => {
            let argv: Vec<&str> = program.iter().map(String::as_str).chain([text]).collect();
            pack(&argv)?
        }
    };
    line.collects_exports = collects_exports;
    Some(line)
}

/// None if `argv` is empty or holds a NUL.
fn pack(argv: &[impl AsRef<str>]) -> Option<CommandLine> {
    let program: &str = argv.first()?.as_ref();
    let packed = PackedStrings::from_words(argv.iter().map(AsRef::<str>::as_ref))?;
    Some(CommandLine::new(packed, program.to_owned()))
}
