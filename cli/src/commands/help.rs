//! `dagmar help`, `dagmar version`, and `dagmar` alone.

mod guides;
mod pager;

use clap::{Args, CommandFactory, Subcommand as _};
use dagmar_common::error::{Code, Error, sanitize};

use self::guides::{Guides, Relevance};
use super::Command;
use crate::commands::Arguments;
use crate::exit::{self, Exit};
use crate::failure::CommandResult;
use crate::session::{Session, print_line, print_lines};

/// The commands of `dagmar --help`, in groups.
const GROUPS: &[(&str, &[&str])] = &[
    ("Write", &["init", "lint", "graph", "compile", "convert"]),
    ("Run", &["run", "wait", "cancel", "pause", "resume", "retry", "approve"]),
    ("Inspect", &["ls", "show", "logs", "why", "diff", "metrics", "top", "ui"]),
    ("Data", &["catalog", "reproduce", "shell", "export", "import", "send", "rm"]),
    ("Automate", &["schedule"]),
    ("Cluster", &["dev", "coordinator", "worker", "cluster", "token", "context"]),
    ("Other", &["help", "doctor", "completion", "version"]),
];

const SEARCH_RESULTS_MAX: usize = 10;

#[derive(Clone, Debug, Args)]
pub struct HelpArguments {
    /// A command, a guide, an error code such as E0102, a pipeline key such as `timeout`, or words
    /// to search for. `guides` lists the guides, and `exit-codes` lists the exit codes
    pub topic: Vec<String>,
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
    let text = match &*arguments.topic.join(" ") {
        "" => Arguments::command().render_long_help().to_string(),
        "exit-codes" => exit::EXIT_CODES_HELP.to_owned(),
        "guides" => {
            session.hint("Read one with `dagmar help NAME`.");
            Guides::load()?.index()
        }
        topic => topic_help(topic)?,
    };
    pager::show(&text)?;
    Ok(Exit::Success)
}

/// Explains a command, a key or an error code. Otherwise shows the guide about the topic, or else
/// lists the guides that mention it. A guide that shares its name with a command is `NAME.md`.
fn topic_help(topic: &str) -> Result<String, Error> {
    let guides = Guides::load()?;
    let matches = guides.search(topic.trim_end_matches(".md"));
    let definitions = definitions(topic);
    let best = matches.first();
    if !definitions.is_empty() {
        let guide = best.filter(|best| best.relevance >= Relevance::Heading).map(|best| {
            format!("\nSee also \"{}\": dagmar help {}.md\n", best.heading, best.guide.name)
        });
        return Ok(definitions.join("\n") + &guide.unwrap_or_default());
    }
    match best {
        Some(best) if best.relevance >= Relevance::Title => Ok(best.guide.text.clone()),
        Some(_) => {
            let rows = matches.iter().take(SEARCH_RESULTS_MAX).map(|found| {
                format!("dagmar help {:26}{}\n", format!("{}.md", found.guide.name), found.heading)
            });
            Ok(rows.collect())
        }
        None => Err(Error::new(Code::NotFound, format!("no help found for {}", sanitize(topic)))
            .with_help("dagmar help guides    lists all guides")),
    }
}

/// The help of the command, the keys and the error code with this name.
fn definitions(topic: &str) -> Vec<String> {
    let mut dagmar = Arguments::command();
    dagmar.build();
    let command = topic.split(' ').try_fold(&mut dagmar, clap::Command::find_subcommand_mut);
    let mut parts = Vec::from_iter(command.map(|it| it.render_long_help().to_string()));
    for row in dagmar_compiler::explain(topic) {
        let cells = row.cells.iter().filter_map(|(heading, text)| match *heading {
            // The machine-readable name of an error code.
            "reason" => None,
            "meaning" => Some(format!("  {text}\n")),
            heading => Some(format!("  {heading}: {text}\n")),
        });
        parts.push(format!("{topic} ({})\n{}", row.heading, cells.collect::<String>()));
    }
    parts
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
        let visible = dagmar.get_subcommands().filter(|command| !command.is_hide_set());
        let grouped = GROUPS.iter().flat_map(|(_, names)| names.iter().copied());
        assert_eq!(
            grouped.collect::<Vec<_>>(),
            visible.map(clap::Command::get_name).collect::<Vec<_>>()
        );
    }
}
