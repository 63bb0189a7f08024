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
pub(super) struct Words {
    pub words: Packed,
    pub program: String,
    /// Whether the exports of a script are collected.
    pub tells_exports: bool,
    /// The virtual environment in which the command runs.
    pub environment: Option<VirtualEnvironment>,
}

/// Runs a command on the terminal `$0`.
const REDIRECT: &str = r#"exec "$@" <"$0" >"$0" 2>&1"#;

/// Writes a command and its environment to the folder `$0`, and waits until it is no longer needed.
const HAND_OVER: &str = r#"
cd -P . && printf '%s\0' "$@" >"$0/words" && pwd >"$0/directory" &&
env -0 >"$0/unfinished" && mv "$0/unfinished" "$0/environment" || exit
until [ -e "$0/end" ]; do sleep 0.1; done"#;

/// Builds the command line of a task of the project in `directory`, with whatever has to run before
/// it. Else says what is wrong with the task.
pub(super) fn command_line(
    command: &TaskCommand,
    task: &Task,
    (python, environment): (&Python, Option<VirtualEnvironment>),
    directory: &Path,
    terminal: Option<&Path>,
) -> Result<Words, String> {
    let mut words = words_of(command, task, (python, environment.as_ref()), directory);
    // A plugin may run the step on another host, which cannot reach the terminal.
    let executor = if terminal.is_some() { super::built_in(task) } else { super::of(task) };
    let launcher =
        executor.launcher(TaskLaunch { task, project: directory, library: python.library() });
    if !launcher.is_empty() {
        words = words.and_then(|words| words.behind(&launcher));
    }
    if let Some(terminal) = terminal {
        words = words.and_then(|words| words.on_terminal(terminal));
    }
    // The builder comes first, so that a shell in the step finds the packages, too.
    if let Some(environment) = environment.as_ref().filter(|it| !it.is_built) {
        words = words.and_then(|words| words.behind(&environment.words()));
    }
    let words = words.ok_or("its command is empty or holds a NUL character")?;
    Ok(Words { environment, ..words })
}

impl Words {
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

    /// Adds the words of a program that runs before the command, or around it.
    fn behind(self, first: &[String]) -> Option<Words> {
        let mut words = Packed::new();
        let is_whole = first.iter().all(|word| words.push(word.as_bytes()))
            && self.words.view().iter().all(|word| words.push(word.to_bytes()));
        is_whole.then_some(Words { words, ..self })
    }

    /// Connects the process to a terminal. Outside of its session the terminal stops no reader in
    /// the background, so nothing else has to change.
    fn on_terminal(self, terminal: &Path) -> Option<Words> {
        let mut words = Packed::new();
        let script = if terminal.is_dir() { HAND_OVER } else { REDIRECT };
        let is_whole = ["/bin/sh", "-c", script].iter().all(|word| words.push(word.as_bytes()))
            && words.push(terminal.as_os_str().as_bytes())
            && self.words.view().iter().all(|word| words.push(word.to_bytes()));
        is_whole.then_some(Words { words, ..self })
    }
}

/// Builds the command line for a task of the project in `directory`; None if it is empty or holds a
/// NUL.
fn words_of(
    command: &TaskCommand,
    task: &Task,
    (python, environment): (&Python, Option<&VirtualEnvironment>),
    directory: &Path,
) -> Option<Words> {
    match command {
        TaskCommand::Words(words) => {
            let program = words.first()?;
            pack(words, program, false)
        }
        TaskCommand::Python(function) => {
            let (words, program) = python.words(function, task, directory, environment)?;
            Some(Words { words, program, tells_exports: false, environment: None })
        }
        TaskCommand::Notebook(notebook) => {
            let (words, program) = python.notebook_words(notebook, task, directory, environment)?;
            Some(Words { words, program, tells_exports: false, environment: None })
        }
        TaskCommand::Script { text, shell } => {
            let (text, tells_exports) = match shell {
                Shell::Sh | Shell::Bash | Shell::ShLastLine => {
                    exports::prepared(text, &task.returns)
                }
                // Not every language has exports.
                Shell::Program(_) => (text.into(), false),
            };
            let text = &*text;
            match shell {
                Shell::Sh => pack(&["/bin/sh", "-e", "-c", text, "sh"], "/bin/sh", tells_exports),
                Shell::ShLastLine => pack(&["/bin/sh", "-c", text, "sh"], "/bin/sh", tells_exports),
                Shell::Bash => {
                    // Reading exports needs aliases.
                    let options = ["bash", "-O", "expand_aliases", "-eo", "pipefail", "-c"];
                    let words: Vec<&str> = options.into_iter().chain([text, "bash"]).collect();
                    pack(&words, "bash", tells_exports)
                }
                Shell::Program(program) => {
                    let words = program.iter().map(String::as_str).chain([text]);
                    pack(&words.collect::<Vec<&str>>(), program.first()?, false)
                }
            }
        }
    }
}

fn pack(words: &[impl AsRef<str>], program: &str, tells_exports: bool) -> Option<Words> {
    let mut packed = Packed::new();
    let whole = words.iter().all(|word| packed.push(word.as_ref().as_bytes()));
    let (words, program) = (packed, program.to_owned());
    whole.then_some(Words { words, program, tells_exports, environment: None })
}
