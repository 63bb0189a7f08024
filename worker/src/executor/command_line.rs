//! The command line of a task: its program, its arguments, and the shell around a script.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use dagmar_common::graph::{Shell, Task, TaskCommand};
use dagmar_supervisor::packed::Packed;

use super::TaskLaunch;
use crate::task::exports;
use crate::task::python::Python;
use crate::virtual_environment::VirtualEnvironment;

/// The command line of a process, with the program's name for messages.
pub(super) struct CommandLine {
    pub words: Packed,
    pub program: String,
    /// Whether the exports of a script are collected.
    pub collects_exports: bool,
    /// The virtual environment in which the command runs.
    pub environment: Option<VirtualEnvironment>,
}

/// Runs a command on the terminal `$0`.
const REDIRECT: &str = r#"exec "$@" <"$0" >"$0" 2>&1"#;

/// Writes a command and its environment to the directory `$0`, and waits until it is no longer
/// needed.
const HAND_OVER: &str = r#"
cd -P . && printf '%s\0' "$@" >"$0/words" && pwd >"$0/directory" &&
env -0 >"$0/unfinished" && mv "$0/unfinished" "$0/environment" || exit
until [ -e "$0/end" ]; do sleep 0.1; done"#;

/// Builds the full command line of a task of the project in `directory`, including launchers.
pub(super) fn command_line(
    command: &TaskCommand,
    task: &Task,
    (python, environment): (&Python, Option<VirtualEnvironment>),
    directory: &Path,
    terminal: Option<&Path>,
) -> Result<CommandLine, String> {
    let mut words = words_of(command, task, (python, environment.as_ref()), directory);
    // A plugin may run the step on another host, which cannot reach the terminal.
    let executor = if terminal.is_some() { super::built_in(task) } else { super::of(task) };
    let launcher =
        executor.launcher(TaskLaunch { task, project: directory, library: python.library() });
    if !launcher.is_empty() {
        words = words.and_then(|words| words.prefixed_with(&launcher));
    }
    if let Some(terminal) = terminal {
        words = words.and_then(|words| words.on_terminal(terminal));
    }
    // The builder comes first, so that a shell in the step finds the packages, too.
    if let Some(environment) = environment.as_ref().filter(|it| !it.is_built) {
        words = words.and_then(|words| words.prefixed_with(&environment.words()));
    }
    let words = words.ok_or("its command is empty or holds a NUL character")?;
    Ok(CommandLine { environment, ..words })
}

impl CommandLine {
    /// The variables that the worker has found for a task: its `secrets`, and those of its virtual
    /// environment.
    pub fn variables(
        &self,
        task: &Task,
        inherited: &[(OsString, OsString)],
        secrets: &[(String, Vec<u8>)],
    ) -> Vec<(String, Vec<u8>)> {
        let active = self.environment.iter().flat_map(|it| it.variables(task, inherited));
        active.chain(secrets.iter().cloned()).collect()
    }

    /// Prepends a launcher that runs before the command or wraps it.
    fn prefixed_with(self, first: &[String]) -> Option<CommandLine> {
        let mut words = Packed::new();
        let is_valid = first.iter().all(|word| words.push(word.as_bytes()))
            && self.words.view().iter().all(|word| words.push(word.to_bytes()));
        is_valid.then_some(CommandLine { words, ..self })
    }

    /// Connects the process to a terminal. Outside of its session the terminal stops no reader in
    /// the background, so nothing else has to change.
    fn on_terminal(self, terminal: &Path) -> Option<CommandLine> {
        let mut words = Packed::new();
        let script = if terminal.is_dir() { HAND_OVER } else { REDIRECT };
        let is_valid = ["/bin/sh", "-c", script].iter().all(|word| words.push(word.as_bytes()))
            && words.push(terminal.as_os_str().as_bytes())
            && self.words.view().iter().all(|word| words.push(word.to_bytes()));
        is_valid.then_some(CommandLine { words, ..self })
    }
}

/// Builds the command line for a task of the project in `directory`; None if it is empty or holds a
/// NUL.
fn words_of(
    command: &TaskCommand,
    task: &Task,
    (python, environment): (&Python, Option<&VirtualEnvironment>),
    directory: &Path,
) -> Option<CommandLine> {
    match command {
        TaskCommand::Words(words) => {
            let program = words.first()?;
            pack(words, program, false)
        }
        TaskCommand::Python(function) => {
            let (words, program) = python.words(function, task, directory, environment)?;
            Some(CommandLine { words, program, collects_exports: false, environment: None })
        }
        TaskCommand::Notebook(notebook) => {
            let (words, program) = python.notebook_words(notebook, task, directory, environment)?;
            Some(CommandLine { words, program, collects_exports: false, environment: None })
        }
        TaskCommand::Script { text, shell } => {
            let (text, collects_exports) = match shell {
                Shell::Sh | Shell::Bash | Shell::ShLastLine => {
                    exports::prepared(text, &task.returns)
                }
                // Not every language has exports.
                Shell::Program(_) => (text.into(), false),
            };
            let text = &*text;
            match shell {
                Shell::Sh => {
                    pack(&["/bin/sh", "-e", "-c", text, "sh"], "/bin/sh", collects_exports)
                }
                Shell::ShLastLine => {
                    pack(&["/bin/sh", "-c", text, "sh"], "/bin/sh", collects_exports)
                }
                Shell::Bash => {
                    // Reading exports needs aliases.
                    let options = ["bash", "-O", "expand_aliases", "-eo", "pipefail", "-c"];
                    let words: Vec<&str> = options.into_iter().chain([text, "bash"]).collect();
                    pack(&words, "bash", collects_exports)
                }
                Shell::Program(program) => {
                    let words = program.iter().map(String::as_str).chain([text]);
                    pack(&words.collect::<Vec<&str>>(), program.first()?, false)
                }
            }
        }
    }
}

fn pack(words: &[impl AsRef<str>], program: &str, collects_exports: bool) -> Option<CommandLine> {
    let mut packed = Packed::new();
    let whole = words.iter().all(|word| packed.push(word.as_ref().as_bytes()));
    let (words, program) = (packed, program.to_owned());
    whole.then_some(CommandLine { words, program, collects_exports, environment: None })
}
