//! `dagmar help`, `dagmar version`, and `dagmar` alone.

mod guides;

use clap::{Args, CommandFactory, Subcommand as _};
use dagmar_common::error::Error;
use dagmar_compiler::reference::Explanation;

use super::Command;
use crate::commands::Arguments;
use crate::exit::{self, Exit};
use crate::failure::CommandResult;
use crate::session::{Session, print_line, print_lines};

/// The commands of `dagmar --help`, in groups.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    ("Write", &["init", "lint", "graph", "compile", "convert"]),
    ("Run", &["run", "wait", "cancel", "pause", "resume", "retry", "approve"]),
    ("Inspect", &["ls", "show", "logs", "why", "diff", "metrics", "top", "ui"]),
    ("Data", &["catalog", "reproduce", "shell", "export", "import", "send", "rm"]),
    ("Automate", &["schedule"]),
    ("Cluster", &["dev", "coordinator", "worker", "cluster", "token", "context"]),
    ("Other", &["help", "doctor", "completion", "version"]),
];

#[derive(Clone, Debug, Args)]
pub struct HelpArguments {
    /// A command, a guide, an error code such as E0102, a pipeline key such as `timeout`, or a word
    /// to search the guides for. `guides` lists the guides, and `exit-codes` the exit codes
    pub topic: Option<String>,
}

/// The layout of `dagmar --help`. clap cannot group subcommands by itself.
pub fn template() -> String {
    let commands = Command::augment_subcommands(clap::Command::new("dagmar"));
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (group, names) in GROUPS {
        template += &format!("\n{group}:\n");
        for name in *names {
            let about = commands.find_subcommand(name).and_then(clap::Command::get_about);
            template += &format!("  {name:<13}{}\n", about.cloned().unwrap_or_default());
        }
    }
    template + "\nOptions:\n{options}\n\nStart with `dagmar init`. Guides: `dagmar help guides`.\n"
}

pub fn execute(session: &Session, arguments: &HelpArguments) -> CommandResult {
    let text = match arguments.topic.as_deref() {
        None => Arguments::command().render_long_help().to_string(),
        Some("exit-codes") => exit::help(),
        Some("guides") => {
            session.hint("dagmar help NAME    shows one of these");
            guides::index(&guides::load()?)
        }
        Some(topic) => topic_help(topic)?,
    };
    guides::show(&text)?;
    Ok(Exit::Success)
}

/// Help for everything with this name, or else the guide sections that mention it.
fn topic_help(topic: &str) -> Result<String, Error> {
    let guides = guides::load()?;
    let mut dagmar = Arguments::command();
    dagmar.build();
    let command = dagmar.find_subcommand_mut(topic).map(|it| it.render_long_help().to_string());
    let mut parts: Vec<String> = command.into_iter().collect();
    parts.extend(dagmar_compiler::explain(topic).iter().map(|it| explanation_help(topic, it)));
    match guides.get(topic.trim_end_matches(".md")) {
        Some(guide) if parts.is_empty() => Ok(guide.clone()),
        Some(_) => Ok(format!("{}\nThe guide: dagmar help {topic}.md\n", parts.join("\n"))),
        None if parts.is_empty() => guides::sections_about(&guides, topic),
        None => Ok(parts.join("\n")),
    }
}

fn explanation_help(topic: &str, explanation: &Explanation) -> String {
    let Explanation { context, text, details, guide } = explanation;
    let mut help = format!("{topic} ({context})\n  {text}\n");
    help.extend(details.iter().map(|(label, value)| format!("  {label}: {value}\n")));
    let stem = guide.and_then(|path| path.rsplit('/').next());
    help.extend(stem.map(|stem| format!("  See: dagmar help {stem}\n")));
    help
}

/// Prints the output of `dagmar` without arguments.
pub fn print_intro() -> CommandResult {
    let version = env!("CARGO_PKG_VERSION");
    print_lines([
        &*format!("dagmar {version}: runs pipelines, and records exactly what it ran"),
        "  run a pipeline here, without a server    dagmar run pipeline.yaml",
        "  see what ran here                        dagmar ls",
        "everything else: dagmar --help",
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
        let visible = dagmar.get_subcommands().filter(|command| !command.is_hide_set());
        let grouped = GROUPS.iter().flat_map(|(_, names)| names.iter().copied());
        assert_eq!(
            grouped.collect::<Vec<_>>(),
            visible.map(clap::Command::get_name).collect::<Vec<_>>()
        );
    }
}
