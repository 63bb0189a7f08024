//! Checks the commands that the documentation mentions inside its sentences and tables. The tests of
//! the pages run only those in code blocks.

use std::fs;

use clap::error::ErrorKind;
use clap::{Command, CommandFactory};

use super::repository;
use crate::commands::Arguments;

/// Lets a placeholder, such as `N`, stand for any value.
fn with_any_values(command: Command) -> Command {
    command.mut_subcommands(with_any_values).mut_args(|option| {
        if option.get_action().takes_values() {
            option.value_parser(clap::value_parser!(String))
        } else {
            option
        }
    })
}

/// Whether a line gives an argument to its command. If not, it merely names a command or an option.
fn has_argument(mut command: &Command, words: &[&str]) -> bool {
    for word in &words[1..] {
        match command.find_subcommand(word) {
            Some(subcommand) => command = subcommand,
            None => return !word.starts_with('-'),
        }
    }
    false
}

fn error_in(dagmar: &mut Command, line: &str) -> Option<clap::Error> {
    let words = line
        .split(' ')
        .take_while(|word| !["|", ">"].contains(word));
    let words = Vec::from_iter(words);
    let error = dagmar.try_get_matches_from_mut(&words).err()?;
    let is_wrong = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => false,
        ErrorKind::UnknownArgument | ErrorKind::ArgumentConflict => true,
        ErrorKind::InvalidSubcommand => words[1] != "COMMAND",
        _ => has_argument(dagmar, &words),
    };
    is_wrong.then_some(error)
}

#[test]
fn the_commands_in_the_text_of_the_pages_are_valid() {
    let mut dagmar = with_any_values(Arguments::command());
    let mut errors = Vec::new();
    for chapter in [
        "get-started",
        "guides",
        "concepts",
        "operations",
        "reference",
    ] {
        for page in fs::read_dir(repository().join("docs").join(chapter)).unwrap() {
            let page = page.unwrap().path();
            let text = fs::read_to_string(&page).unwrap();
            let prose = text.split("```").step_by(2);
            for span in prose.flat_map(|prose| prose.split('`').skip(1).step_by(2)) {
                let line = Vec::from_iter(span.split_whitespace()).join(" ");
                if line.starts_with("dagmar ")
                    && let Some(error) = error_in(&mut dagmar, &line)
                {
                    errors.push(format!("{}: `{line}`: {error}", page.display()));
                }
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn a_wrong_command_is_found() {
    let mut dagmar = with_any_values(Arguments::command());
    for (line, is_wrong) in [
        ("dagmar pipeline adopt", false),
        ("dagmar pipeline adopt NAME --version N", false),
        ("dagmar pipeline adopt sales FROM..TO", true),
        ("dagmar pipeline vouch", true),
        ("dagmar retry --mark-succeeded", true),
    ] {
        assert_eq!(error_in(&mut dagmar, line).is_some(), is_wrong, "{line}");
    }
}
