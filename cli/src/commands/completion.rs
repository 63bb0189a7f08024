//! `dagmar completion` and `dagmar man`: what shells and readers of manuals need.

use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::path::Path;

use clap::CommandFactory;
use clap_complete::engine::{PathCompleter, ValueCompleter as _};
use clap_complete::env::{CompleteEnv, Shells};
use clap_complete::{ArgValueCompleter, CompletionCandidate};

use dagmar_common::error::{Code, Error};
use dagmar_common::record::timeline::TimelineQuestion;

use crate::arguments::{Arguments, ColorChoice, CompletionArguments, ManArguments};
use crate::exit::Exit;
use crate::failure::Done;
use crate::reference::bracketed;

use super::find::{find, known};
use super::{Session, stdout};

/// Tells the program to complete a line instead of running it. Shells set it to their name.
const VARIABLE: &str = "DAGMAR_COMPLETE";
const NAME: &str = "dagmar";
/// Names that are offered at once, the newest first.
const OFFERED_MAX: usize = 200;
/// Steps of one part of a run among which names are looked for.
const STEPS_MAX: usize = 100_000;

/// Answers a shell that asks for completions, and ends the process then.
pub fn answer_shell() {
    let completer = CompleteEnv::with_factory(Arguments::command).var(VARIABLE);
    let answered = completer.try_complete(words(), std::env::current_dir().ok().as_deref());
    if answered.unwrap_or_else(|error| error.exit()) {
        std::process::exit(0);
    }
}

/// The words of the line. Bash cuts `--on HOST:PORT` at the colon, and names the current word by
/// its number; so the four words become `--on HOST --on HOST:PORT`.
fn words() -> Vec<OsString> {
    let mut words: Vec<OsString> = std::env::args_os().collect();
    for place in 0..words.len() {
        if let [flag, host, colon, port, ..] = &mut words[place..]
            && *flag == *"--on"
            && *colon == *":"
        {
            *port = [&**host, &**colon, &**port].into_iter().collect();
            colon.clone_from(flag);
        }
    }
    words
}

/// The last value of a flag on the line.
fn given(flag: &str) -> Option<String> {
    let words: Vec<String> = words().into_iter().flat_map(OsString::into_string).collect();
    words.windows(2).rev().find_map(|pair| match pair[0] == flag {
        true => Some(pair[1].clone()),
        false => Some(pair[1].strip_prefix(flag)?.strip_prefix('=')?.to_owned()),
    })
}

/// Prints the lines with which a shell learns to ask this program.
pub fn perform(arguments: &CompletionArguments) -> Done {
    let shells = Shells::builtins();
    let name = arguments.shell.name();
    let shell = shells.completer(name).ok_or_else(|| {
        Error::new(Code::Internal, format!("this program knows nothing about {name}"))
    })?;
    let mut out = stdout();
    shell.write_registration(VARIABLE, NAME, NAME, NAME, &mut out)?;
    out.flush()?;
    Ok(Exit::Success)
}

/// Writes the manual pages of all commands into a directory.
pub fn man(session: &Session, arguments: &ManArguments) -> Done {
    let directory = session.project.root().join(&arguments.directory);
    let fault = |error| Error::storage("write into", &directory, &error);
    std::fs::create_dir_all(&directory).map_err(fault)?;
    clap_mangen::generate_to(Arguments::command(), &directory).map_err(fault)?;
    session
        .hint(&format!("man -M looks in DIR/man1; one page: man {}/dagmar.1", directory.display()));
    Ok(Exit::Success)
}

/// Completes runs, and behind a slash the steps of one.
pub fn runs() -> ArgValueCompleter {
    ArgValueCompleter::new(candidates)
}

pub fn runs_and_files() -> ArgValueCompleter {
    ArgValueCompleter::new(|current: &OsStr| {
        let mut all = candidates(current);
        all.extend(PathCompleter::file().complete(current));
        all
    })
}

fn candidates(current: &OsStr) -> Vec<CompletionCandidate> {
    let text = current.to_string_lossy().replace('\\', "");
    // Other shells quote what they insert.
    let is_bash = std::env::var_os("_CLAP_COMPLETE_COMP_TYPE").is_some();
    let quoted = |letter: char| {
        let is_plain = letter.is_alphanumeric() || "-_./@%[]".contains(letter);
        (is_bash && !is_plain).then_some('\\').into_iter().chain([letter])
    };
    // A shell shows nothing but candidates, so there is no place for a problem.
    let names = names(&text).unwrap_or_default();
    let names = names.iter().filter(|name| name.starts_with(&text)).take(OFFERED_MAX);
    names
        .map(|it| CompletionCandidate::new(it.chars().flat_map(quoted).collect::<String>()))
        .collect()
}

/// All runs, or all names in the part of a run that the text has reached.
fn names(text: &str) -> Result<Vec<String>, Error> {
    let mut session = Session::new(ColorChoice::Never)?;
    let on = given("--on").or_else(|| std::env::var("DAGMAR_ADDR").ok());
    if let Some(on) = on.filter(|on| !on.is_empty()) {
        session = session.on_cluster(&on, given("--token-file").as_deref().map(Path::new))?;
    } else {
        session.project.check_state()?;
    }
    let Some((run, path)) = text.split_once('/') else {
        let known = known(&session)?;
        let names = known.runs.iter().rev().map(|run| run.run_id.as_str());
        return Ok(names.chain(["@latest", "@failed"]).map(str::to_owned).collect());
    };
    let (part, _) = path.rsplit_once(['.', '[']).unwrap_or_default();
    let found = find(&session, &format!("{run}/{part}"))?;
    let path = found.path.unwrap_or_default();
    let question = TimelineQuestion { path, most: STEPS_MAX, ..TimelineQuestion::default() };
    let rows = found.runs.timeline(&found.run, &question)?.rows;
    Ok(rows.iter().map(|row| format!("{run}/{}", bracketed(&row.path))).collect())
}
