//! Generates `docs/commands.md` from the clap definitions.

use std::fmt::Write;
use std::path::Path;

use clap::{Arg, Command, CommandFactory, Id};

use super::Arguments;

const HEADER: &str = "\
# All commands and flags

This page is written from the source of the program, and `dagmar COMMAND --help` says the same.
[The command line](cli.md) explains how the commands work together.
";
/// Makes the tests of generated pages rewrite those pages.
const WRITE_VARIABLE: &str = "DAGMAR_WRITE_PAGES";

fn page() -> String {
    let mut command = Arguments::command().disable_help_flag(true).disable_version_flag(true);
    command.build();
    let mut page = HEADER.to_owned();
    let global_flags = command.get_arguments().filter(|it| it.is_global_set());
    page += "\n## Flags of every command\n";
    page += &table(global_flags);
    let documented = globals(&command);
    for command in command.get_subcommands_mut() {
        section(&mut page, command, ("dagmar", &documented), "##");
    }
    page
}

/// Writes the section of a command, followed by those of its subcommands. Inherited flags are
/// documented once.
fn section(
    page: &mut String,
    command: &mut Command,
    (parent, documented): (&str, &[Id]),
    heading: &str,
) {
    if command.is_hide_set() {
        return;
    }
    let name = format!("{parent} {}", command.get_name());
    let about = command.get_long_about().or(command.get_about());
    let about = about.map(ToString::to_string).unwrap_or_default();
    let usage = command.render_usage().to_string();
    let usage = usage.trim_start_matches("Usage: ").lines().map(str::trim).collect::<Vec<_>>();
    let _ = write!(page, "\n{heading} {name}\n\n{about}.\n\n```\n{}\n```\n", usage.join("\n"));
    *page += &table(
        command
            .get_arguments()
            .filter(|it| !it.is_global_set() || !documented.contains(it.get_id())),
    );
    let documented = globals(command);
    for inner in command.get_subcommands_mut() {
        section(page, inner, (&name, &documented), "###");
    }
}

fn globals(command: &Command) -> Vec<Id> {
    command.get_arguments().filter(|it| it.is_global_set()).map(|it| it.get_id().clone()).collect()
}

fn table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let rows = arguments.filter(|it| !it.is_hide_set() && !it.is_hide_long_help_set());
    let rows: String = rows.map(row).collect();
    if rows.is_empty() { rows } else { format!("\n| | |\n|---|---|\n{rows}") }
}

fn row(argument: &Arg) -> String {
    let names = argument.get_value_names().unwrap_or_default();
    let takes_value = argument.get_action().takes_values();
    let value = names.iter().map(|name| format!(" {name}")).collect::<String>();
    let value = if takes_value { value } else { String::new() };
    let name = match (argument.get_short(), argument.get_long()) {
        (Some(short), Some(long)) => format!("`-{short}`, `--{long}{value}`"),
        (Some(short), None) => format!("`-{short}{value}`"),
        (None, Some(long)) => format!("`--{long}{value}`"),
        (None, None) => format!("`{}`", value.trim()),
    };
    let help = argument.get_long_help().or(argument.get_help()).map(ToString::to_string);
    let choices = argument.get_possible_values();
    let choices = choices.iter().filter(|it| takes_value && !it.is_hide_set());
    let choices: Vec<String> = choices.map(|it| format!("`{}`", it.get_name())).collect();
    let choices = (!choices.is_empty()).then(|| format!("One of {}", choices.join(", ")));
    let default: Vec<_> =
        argument.get_default_values().iter().map(|it| it.to_string_lossy()).collect();
    let shows_default = takes_value && !argument.is_hide_default_value_set() && !default.is_empty();
    let default = shows_default.then(|| format!("`{}` by default", default.join(" ")));
    let help: Vec<String> = help.into_iter().chain(choices).chain(default).collect();
    let help = help.join(". ");
    format!("| {name} | {} |\n", help.replace('\n', " ").replace('|', "\\|"))
}

#[test]
fn the_command_reference_is_up_to_date() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/commands.md");
    let page = page();
    if std::env::var_os(WRITE_VARIABLE).is_some() {
        std::fs::write(&file, &page).expect("the repository can be written");
    }
    let current = std::fs::read_to_string(&file).unwrap_or_default();
    assert!(current == page, "docs/commands.md is old; run this test with {WRITE_VARIABLE}=1");
}
