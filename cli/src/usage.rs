//! Usage errors, reported with a code like any other error.
//!
//! `main` calls [`report`] if clap rejects the command line. It honours `-o json`.

use std::ffi::OsString;
use std::io::Write as _;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use dagmar_types::error::{Code, Error};

use crate::options::ColorChoice;
use crate::render::Screen;
use crate::terminal;

/// Reports a parse error; help and version texts go to stdout.
pub fn report(mut error: clap::Error) -> ExitCode {
    suggest_parameter(&mut error, std::env::args_os());
    // A closed stdout or stderr is ignored: the exit code still reports the error.
    let _ = if error.use_stderr() {
        terminal::stderr().write_all(render_error(&error, std::env::args_os()).as_bytes())
    } else {
        error.print()
    };
    ExitCode::from(error.exit_code() as u8)
}

fn render_error(error: &clap::Error, arguments: impl Iterator<Item = OsString>) -> String {
    let rendered = error.render();
    if requests_json(arguments) {
        return format!("{:#}\n", error_from_clap(&rendered.to_string()).to_json());
    }
    let has_color = Screen::stderr(ColorChoice::Auto).has_color;
    let rendered = terminal::colored(has_color, |color| {
        if color {
            rendered.ansi().to_string()
        } else {
            rendered.to_string()
        }
    });
    rendered.replacen("error:", &format!("error[{}]:", Code::Usage), 1)
}

/// An unknown flag of `dagmar run` is probably meant for the pipeline.
fn suggest_parameter(error: &mut clap::Error, mut arguments: impl Iterator<Item = OsString>) {
    let flag = error
        .get(ContextKind::InvalidArg)
        .map(ToString::to_string)
        .unwrap_or_default();
    if let Some(name) = flag.strip_prefix("--")
        && error.kind() == ErrorKind::UnknownArgument
        && arguments.nth(1).is_some_and(|command| command == "run")
    {
        let name = name.replace('-', "_");
        let tip = format!("to set a parameter of the pipeline, use `-p {name}=VALUE`");
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![tip.into()]),
        );
    }
}

/// Whether JSON output was asked for, even though the command line does not parse.
fn requests_json(arguments: impl Iterator<Item = OsString>) -> bool {
    let words: Vec<String> = arguments
        .map(|word| word.to_string_lossy().into_owned())
        .take_while(|w| w != "--")
        .collect();
    let is_joined = |word: &String| matches!(word.as_str(), "-ojson" | "-o=json" | "--output=json");
    let is_split =
        |pair: &[String]| matches!(pair[0].as_str(), "-o" | "--output") && pair[1] == "json";
    words.iter().any(is_joined) || words.windows(2).any(is_split)
}

/// Converts clap's message: tips become help, all other lines become details.
fn error_from_clap(rendered: &str) -> Error {
    let mut lines = rendered
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty());
    let first = lines.next().unwrap_or_default();
    let mut error = Error::new(Code::Usage, first.trim_start_matches("error: "));
    for line in lines {
        error = match line.strip_prefix("tip: ") {
            Some(tip) => error.with_help(tip),
            None => error.with_detail(line),
        };
    }
    error
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::commands::Arguments;

    fn rendered_error(line: &str) -> String {
        let words = || std::iter::once("dagmar").chain(line.split_whitespace());
        let error = Arguments::try_parse_from(words()).expect_err(line);
        render_error(&error, words().map(OsString::from))
    }

    #[test]
    fn usage_errors_have_a_code() {
        assert!(
            rendered_error("ls --bogus").starts_with("error[E0002]: unexpected argument '--bogus'")
        );
        assert!(rendered_error("shwo").contains("E0002"));
    }

    #[test]
    fn usage_errors_are_json_if_requested() {
        for line in [
            "ls -o json --bogus",
            "ls --bogus --output=json",
            "show -ojson",
        ] {
            let json: serde_json::Value = serde_json::from_str(&rendered_error(line)).expect(line);
            assert_eq!(json["code"], "E0002", "{line}");
            assert_eq!(json["reason"], "USAGE", "{line}");
        }
    }
}
