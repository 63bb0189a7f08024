//! `dagmar help`, `dagmar version`, and `dagmar` alone.

mod guides;
mod pager;

use clap::{Args, CommandFactory, Subcommand as _};
use dagmar_compiler::reference::Explanation;
use dagmar_types::error::{Code, Error, sanitize};

use self::guides::Guides;
use super::Command;
use crate::commands::Arguments;
use crate::exit::{self, Exit};
use crate::failure::CommandResult;
use crate::session::{BaseSession, print_line, print_lines};

/// The commands of `dagmar --help`, in groups.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    ("Write", &["init", "lint", "graph", "compile"]),
    (
        "Run",
        &[
            "run", "wait", "cancel", "pause", "resume", "retry", "approve",
        ],
    ),
    (
        "Inspect",
        &["ls", "show", "logs", "why", "diff", "metrics", "top", "ui"],
    ),
    (
        "Data",
        &[
            "catalog",
            "reproduce",
            "shell",
            "export",
            "import",
            "send",
            "deliver",
            "rm",
        ],
    ),
    ("Automate", &["deploy", "pipeline", "backfill", "pool"]),
    (
        "Cluster",
        &[
            "dev",
            "coordinator",
            "worker",
            "cluster",
            "namespace",
            "token",
            "member",
            "context",
            "login",
        ],
    ),
    ("Other", &["help", "doctor", "completion", "version"]),
];

#[derive(Clone, Debug, Args)]
pub struct HelpArguments {
    /// A command, a guide, an error code such as E0102, or a pipeline key such as `timeout`.
    /// `guides` lists the guides, and `exit-codes` lists the exit codes
    topic: Vec<String>,
}

/// The layout of `dagmar --help`. clap cannot group subcommands by itself.
pub fn with_groups(dagmar: clap::Command) -> clap::Command {
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (group, names) in GROUPS {
        template += &format!("\n{group}:\n");
        for name in *names {
            let about = dagmar
                .find_subcommand(name)
                .and_then(clap::Command::get_about);
            template += &format!("  {name:<13}{}\n", about.cloned().unwrap_or_default());
        }
    }
    template +=
        "\nOptions:\n{options}\n\nStart with `dagmar init`. Guides: `dagmar help guides`.\n";
    dagmar.help_template(template)
}

pub fn execute(session: &BaseSession, arguments: &HelpArguments) -> CommandResult {
    let text = match &*arguments.topic.join(" ") {
        "" => with_groups(Arguments::command())
            .render_long_help()
            .to_string(),
        "exit-codes" => exit::help(),
        "guides" => {
            session.hint("Read one with `dagmar help NAME`.");
            Guides::load()?.index()
        }
        topic => topic_help(topic)?,
    };
    pager::show(&text)?;
    Ok(Exit::Success)
}

/// Shows the command, guide, key or error code with this name. A guide that shares its name with a
/// command is requested as `NAME.md`.
fn topic_help(topic: &str) -> Result<String, Error> {
    let command = command_help(topic);
    if command.is_none()
        && let Some(guide) = Guides::load()?.text_of(topic.trim_end_matches(".md"))
    {
        return Ok(guide);
    }

    let mut meanings = Vec::from_iter(command);
    for explanation in &dagmar_compiler::explain(topic) {
        meanings.push(explanation_help(topic, explanation));
    }
    if meanings.is_empty() {
        let message = format!("no help found for {}", sanitize(topic));
        return Err(
            Error::new(Code::NotFound, message).with_help("dagmar help guides    lists all guides")
        );
    }
    Ok(meanings.join("\n"))
}

/// The help of a command such as `run` or `worker drain`.
fn command_help(path: &str) -> Option<String> {
    let mut dagmar = Arguments::command();
    dagmar.build();
    let command = path
        .split(' ')
        .try_fold(&mut dagmar, clap::Command::find_subcommand_mut)?;
    Some(command.render_long_help().to_string())
}

/// The command that shows a guide.
fn help_command(guide: &str) -> String {
    let extension = if Command::has_subcommand(guide) {
        ".md"
    } else {
        ""
    };
    format!("dagmar help {guide}{extension}")
}

fn explanation_help(topic: &str, explanation: &Explanation) -> String {
    let Explanation {
        context,
        text,
        details,
        guide,
    } = explanation;
    let mut help = format!("{topic} ({context})\n  {text}\n");
    for (label, value) in details {
        help += &format!("  {label}: {value}\n");
    }
    if let Some(stem) = guide.and_then(|path| path.rsplit('/').next()) {
        help += &format!("  See: {}\n", help_command(stem));
    }
    help
}

/// Prints the output of `dagmar` without arguments.
pub fn print_intro() -> CommandResult {
    let version = env!("CARGO_PKG_VERSION");
    print_lines([
        &*format!("dagmar {version}: runs pipelines, and records exactly what it ran"),
        "  create an example pipeline    dagmar init",
        "  run it                        dagmar run",
        "  list runs                     dagmar ls",
        "  all commands                  dagmar --help",
    ])?;
    Ok(Exit::Success)
}

pub fn version() -> CommandResult {
    print_line(concat!("dagmar ", env!("CARGO_PKG_VERSION")))?;
    Ok(Exit::Success)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_is_in_one_group() {
        let dagmar = Arguments::command();
        let visible = dagmar
            .get_subcommands()
            .filter(|command| !command.is_hide_set());
        let grouped = GROUPS.iter().flat_map(|(_, names)| names.iter().copied());
        assert_eq!(
            grouped.collect::<Vec<_>>(),
            visible.map(clap::Command::get_name).collect::<Vec<_>>()
        );
    }
}
