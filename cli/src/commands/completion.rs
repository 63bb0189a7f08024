//! `dagmar completion` and `dagmar man`: shell completion and manual pages.
//!
//! The generated script contains no list of commands. It calls `dagmar` on each Tab press, so that
//! run IDs and step names can be completed too; see `crate::completion`.

use std::io::Write;
use std::path::PathBuf;

use clap::{Args, CommandFactory, ValueEnum};
use clap_complete::env::{CompleteEnv, Shells};
use dagmar_types::error::{Code, Error};

use crate::commands::Arguments;
use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::session::BaseSession;
use crate::terminal::stdout;

/// Makes the program complete a command line instead of running it. Shells set it to their name.
const COMPLETE_VARIABLE: &str = "DAGMAR_COMPLETE";
const NAME: &str = "dagmar";

#[derive(Clone, Debug, Args)]
pub struct CompletionArguments {
    /// Shell to generate the script for
    #[arg(value_enum)]
    shell: ShellChoice,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ShellChoice {
    Bash,
    Zsh,
    Fish,
}

impl ShellChoice {
    pub fn name(self) -> &'static str {
        match self {
            ShellChoice::Bash => "bash",
            ShellChoice::Zsh => "zsh",
            ShellChoice::Fish => "fish",
        }
    }
}

#[derive(Clone, Debug, Args)]
pub struct ManArguments {
    /// Output directory, such as ~/.local/share/man/man1
    directory: PathBuf,
}

/// If a shell is asking for completions, prints them and exits.
pub fn complete_if_requested() {
    let completer = CompleteEnv::with_factory(Arguments::command).var(COMPLETE_VARIABLE);
    let completed = completer.try_complete(
        crate::completion::words(),
        std::env::current_dir().ok().as_deref(),
    );
    if completed.unwrap_or_else(|error| error.exit()) {
        std::process::exit(0);
    }
}

/// Prints the script that registers the completer with a shell.
pub fn execute(arguments: &CompletionArguments) -> CommandResult {
    let shells = Shells::builtins();
    let name = arguments.shell.name();
    let shell = shells
        .completer(name)
        .ok_or_else(|| Error::new(Code::Internal, format!("unsupported shell {name}")))?;
    let mut out = stdout();
    // `dagmar` is the name of the script, the command to complete, and the program that does it.
    shell.write_registration(COMPLETE_VARIABLE, NAME, NAME, NAME, &mut out)?;
    out.flush()?;
    Ok(Exit::Success)
}

/// Writes the manual pages of all commands into a directory.
pub fn man(session: &BaseSession, arguments: &ManArguments) -> CommandResult {
    let directory = session.project.working_dir().join(&arguments.directory);
    let to_error = |error| Error::storage("write to", &directory, &error);
    std::fs::create_dir_all(&directory).map_err(to_error)?;
    clap_mangen::generate_to(Arguments::command(), &directory).map_err(to_error)?;
    session.hint(&format!(
        "`man -M DIR` searches DIR/man1; to view a page directly: man {}/dagmar.1",
        directory.display()
    ));
    Ok(Exit::Success)
}
