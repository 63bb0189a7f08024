//! The file of `--config`: the flags of a daemon as TOML.
//!
//! Each key becomes the flag of the same name, so the file needs no schema of its own, and every
//! value passes the parser of its flag.
//!
//! For example, `keep_runs = "30d"` becomes `--keep-runs=30d`, and a list repeats its flag.

use std::error::Error as _;
use std::ffi::OsString;
use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, Error, Parser};
use dagmar_types::graph::parse_bytes;
use toml::{Table, Value};

/// The id of a daemon's `--config`. Other commands have a flag of that name for other files.
pub const ARGUMENT: &str = "daemon_config";
const FLAG: &str = "--config";

/// Parses a command line. Flags and environment variables take precedence over the configuration
/// file.
pub fn parse<P: Parser>(args: impl IntoIterator<Item = OsString>) -> Result<P, Error> {
    let mut args: Vec<OsString> = args.into_iter().collect();
    let Some((daemon, path)) = find_config::<P>(&args) else {
        return P::try_parse_from(args);
    };
    let settings = daemon.read_settings(&path)?;

    // Flags go directly after the daemon's name, before a subcommand such as `join`. The name
    // is the last word of the shortest prefix of the arguments that selects the daemon.
    let after_name = (1..args.len()).find(|end| DaemonCommand::find::<P>(&args[..*end]).is_some());
    let position = after_name.unwrap_or(args.len());
    let added = settings
        .iter()
        .flat_map(|setting| &setting.args)
        .map(OsString::from);
    args.splice(position..position, added);
    P::try_parse_from(args).map_err(|error| attribute_to_file(error, &path, &settings))
}

/// Reads the value of a flag that is a number of bytes.
pub fn parse_size(text: &str) -> Result<u64, &'static str> {
    let bytes = if text == "0" {
        Some(0)
    } else {
        parse_bytes(text)
    };
    bytes.ok_or("expected a size such as 500MB or 10GB, or 0")
}

fn find_config<P: Parser>(args: &[OsString]) -> Option<(DaemonCommand, PathBuf)> {
    // Avoids parsing the arguments of all other commands twice.
    let has_flag = args
        .iter()
        .any(|arg| arg.as_encoded_bytes().starts_with(FLAG.as_bytes()));
    if !has_flag {
        return None;
    }
    let daemon = DaemonCommand::find::<P>(args)?;
    let path = daemon.matches.get_one::<PathBuf>(ARGUMENT)?.clone();
    Some((daemon, path))
}

/// The command or subcommand that starts a daemon, with the arguments that it was given.
struct DaemonCommand {
    command: Command,
    matches: ArgMatches,
}

/// One key of the file, as command-line arguments.
struct Setting {
    key: String,
    flag: String,
    args: Vec<String>,
}

impl DaemonCommand {
    /// Finds the selected command or subcommand that accepts a configuration file.
    fn find<P: Parser>(args: &[OsString]) -> Option<DaemonCommand> {
        // Ignore errors: required flags may be in the file, which has not been read yet.
        let root_matches = P::command()
            .ignore_errors(true)
            .try_get_matches_from(args)
            .ok()?;
        let root = P::command();
        let mut command = &root;
        let mut matches = &root_matches;
        while !command
            .get_arguments()
            .any(|argument| argument.get_id() == ARGUMENT)
        {
            let (name, inner) = matches.subcommand()?;
            command = command.find_subcommand(name)?;
            matches = inner;
        }

        Some(DaemonCommand {
            command: command.clone(),
            matches: matches.clone(),
        })
    }

    fn read_settings(&self, path: &Path) -> Result<Vec<Setting>, Error> {
        let text = fs::read_to_string(path).map_err(|error| invalid(path, error))?;
        let table = text.parse::<Table>().map_err(|error| {
            // Report only the line number, because the line may hold a password.
            let before = error
                .span()
                .and_then(|span| text.get(..span.start))
                .unwrap_or_default();
            let line = before.matches('\n').count() + 1;
            invalid(path, format_args!("line {line}: {}", error.message()))
        })?;
        let mut settings = Vec::new();
        for (key, value) in table {
            let long = key.replace('_', "-");
            let mut flags = self
                .command
                .get_arguments()
                .filter(|arg| arg.get_id() != ARGUMENT);
            let Some(argument) = flags.find(|arg| arg.get_long() == Some(&long)) else {
                let name = self.command.get_name();
                let reason =
                    format!("unknown key `{key}`; valid keys are the flags in `{name} --help`");
                return Err(invalid(path, reason));
            };

            let flag = format!("--{long}");
            let args = to_args(argument, &flag, &value).ok_or_else(|| {
                invalid(
                    path,
                    format_args!("`{key}` must be {}", expected_type(argument)),
                )
            })?;
            // Skip a key that the command line or the environment has set already.
            let source = self.matches.value_source(argument.get_id().as_str());
            if source.is_none_or(|source| source == ValueSource::DefaultValue) {
                settings.push(Setting { key, flag, args });
            }
        }
        Ok(settings)
    }
}

/// None if the value has the wrong type for its flag.
fn to_args(argument: &Arg, flag: &str, value: &Value) -> Option<Vec<String>> {
    let arg = |prefix: &str, value: &Value| Some(format!("{flag}={prefix}{}", scalar(value)?));
    match (argument.get_action(), value) {
        (ArgAction::Append, Value::Array(items)) => {
            items.iter().map(|item| arg("", item)).collect()
        }
        (ArgAction::Append, Value::Table(items)) => items
            .iter()
            .map(|(name, item)| arg(&format!("{name}="), item))
            .collect(),
        (ArgAction::Append | ArgAction::Set, item) => Some(vec![arg("", item)?]),
        // All other flags are switches, which take no value.
        (_, Value::Boolean(true)) => Some(vec![flag.to_owned()]),
        (_, Value::Boolean(false)) => Some(Vec::new()),
        _ => None,
    }
}

fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Integer(number) => Some(number.to_string()),
        Value::Float(number) => Some(number.to_string()),
        Value::Boolean(value) => Some(value.to_string()),
        Value::Datetime(_) | Value::Array(_) | Value::Table(_) => None,
    }
}

fn expected_type(argument: &Arg) -> &'static str {
    match argument.get_action() {
        ArgAction::Append => "a list or a table of strings or numbers",
        ArgAction::Set => "a string or a number",
        _ => "true or false",
    }
}

/// Names the file and the key in an error about a flag that came from the file.
fn attribute_to_file(error: Error, path: &Path, settings: &[Setting]) -> Error {
    let usage = error
        .get(ContextKind::InvalidArg)
        .map(ToString::to_string)
        .unwrap_or_default();
    // clap names the argument as in its usage text, such as `--listen <ADDRESS>`.
    let flag = usage.split([' ', '=', '[']).next().unwrap_or_default();
    let culprit = settings
        .iter()
        .find(|setting| setting.flag == flag && !setting.args.is_empty());
    let Some(setting) = culprit else {
        return error;
    };

    let reason = match (error.source(), error.get(ContextKind::ValidValue)) {
        (Some(source), _) => source.to_string(),
        (None, Some(valid)) => format!("expected one of {valid}"),
        (None, None) => error.kind().to_string(),
    };
    invalid(path, format_args!("invalid `{}`: {reason}", setting.key))
}

fn invalid(path: &Path, reason: impl Display) -> Error {
    Error::raw(
        ErrorKind::InvalidValue,
        format!("{}: {reason}\n", path.display()),
    )
}
