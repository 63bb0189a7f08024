//! Completes run ids, step paths and the names of deployed pipelines for the shell.
//!
//! These functions run when the user presses Tab. The command line is incomplete then, so flags
//! such as `--on` are picked from its raw words instead of being parsed by clap.

use std::ffi::{OsStr, OsString};

use clap_complete::engine::{PathCompleter, ValueCompleter as _};
use clap_complete::{ArgValueCompleter, CompletionCandidate};
use dagmar_run_log::timeline::TimelineQuery;
use dagmar_types::error::Error;
use dagmar_types::step_path::format_step_path;

use crate::options::ColorChoice;
use crate::session::{BaseSession, Session};
use crate::terminal;

const CANDIDATES_MAX: usize = 200;
/// The steps of one composite that are searched for candidates.
const STEPS_MAX: usize = 100_000;

/// Completes run ids, and step paths after a slash.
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

pub fn pipelines() -> ArgValueCompleter {
    ArgValueCompleter::new(|current: &OsStr| {
        let all = session().and_then(|session| session.pipelines("completion")?.list_pipelines());
        all.unwrap_or_default()
            .into_iter()
            .map(|pipeline| pipeline.name)
            .filter(|name| is_candidate(name, &current.to_string_lossy()))
            .take(CANDIDATES_MAX)
            .map(CompletionCandidate::new)
            .collect::<Vec<_>>()
    })
}

fn candidates(current: &OsStr) -> Vec<CompletionCandidate> {
    // Undo the escapes that an earlier completion has inserted.
    let text = current.to_string_lossy().replace('\\', "");
    // Bash inserts a candidate as it is. Other shells quote it themselves.
    let is_bash = std::env::var_os("_CLAP_COMPLETE_COMP_TYPE").is_some();
    // A shell shows only candidates, so errors are dropped.
    names(&text)
        .unwrap_or_default()
        .into_iter()
        .filter(|name| is_candidate(name, &text))
        .take(CANDIDATES_MAX)
        .map(|name| {
            if is_bash {
                escape_for_bash(&name)
            } else {
                name
            }
        })
        .map(CompletionCandidate::new)
        .collect()
}

fn escape_for_bash(name: &str) -> String {
    let mut escaped = String::new();
    for character in name.chars() {
        if !character.is_alphanumeric() && !"-_./@%[]".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

/// Excludes names with control characters, which the shell would print unescaped.
fn is_candidate(name: &str, typed: &str) -> bool {
    name.starts_with(typed) && !name.contains(terminal::is_control)
}

/// The session for the cluster that the line names, or else for the directory.
fn session() -> Result<Session, Error> {
    let on = flag_value("--on")
        .or_else(|| std::env::var("DAGMAR_ADDR").ok())
        .filter(|on| !on.is_empty());
    let namespace = flag_value("--namespace")
        .map(|name| name.parse())
        .transpose()?;
    let mut session = BaseSession::new(ColorChoice::Never, namespace)?;
    session.token_file = flag_value("--token-file").map(Into::into);
    session.select(on.as_deref())
}

/// All run ids, or all step names at the level that the text has reached.
fn names(text: &str) -> Result<Vec<String>, Error> {
    let session = session()?;
    let Some((run, path)) = text.split_once('/') else {
        let (runs, _) = dagmar_api::list_runs(&*session.service, Default::default(), usize::MAX)?;
        let names = runs.iter().map(|run| run.run_id.as_str());
        return Ok(names
            .chain(["@latest", "@failed"])
            .map(str::to_owned)
            .collect());
    };

    // Drop the unfinished last part: for `each[3].fi`, list the steps in `each[3]`.
    let (parent, _) = path.rsplit_once(['.', '[']).unwrap_or_default();
    let target = session.resolve(&format!("{run}/{parent}"))?;
    let path = target.path.unwrap_or_default();
    let query = TimelineQuery {
        path,
        limit: STEPS_MAX,
        ..TimelineQuery::default()
    };
    let rows = session.service.timeline(&target.run, &query)?.rows;
    Ok(rows
        .iter()
        .map(|row| format!("{run}/{}", format_step_path(&row.path)))
        .collect())
}

/// The words of the command line, with the address of `--on` in one piece.
///
/// Bash splits `--on HOST:PORT` into the four words `--on HOST : PORT`. They cannot simply be joined,
/// because Bash identifies the word to complete by its index. So they are replaced with four other
/// words, `--on HOST --on HOST:PORT`, in which the second `--on` overrides the first.
pub fn words() -> Vec<OsString> {
    let mut words: Vec<OsString> = std::env::args_os().collect();
    for index in 0..words.len() {
        if let [flag, host, colon, port, ..] = &mut words[index..]
            && *flag == *"--on"
            && *colon == *":"
        {
            *port = [&**host, &**colon, &**port].into_iter().collect();
            colon.clone_from(flag);
        }
    }
    words
}

/// The last value of a flag on the command line, given as `--flag VALUE` or `--flag=VALUE`.
fn flag_value(flag: &str) -> Option<String> {
    let words: Vec<String> = words()
        .into_iter()
        .flat_map(OsString::into_string)
        .collect();
    words.windows(2).rev().find_map(|pair| {
        if pair[0] == flag {
            return Some(pair[1].clone());
        }
        Some(pair[1].strip_prefix(flag)?.strip_prefix('=')?.to_owned())
    })
}
