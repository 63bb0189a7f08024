//! Warns about Python globals and environment variables that differ between a step and the program
//! of its run.
//!
//! Steps record salted hashes, which a cached result still has. The hashes of the program
//! never leave this machine. Both come from `sdk/python/src/dagmar/runtime/global_values.py`.

use std::convert::Infallible;
use std::fs;

use dagmar_run_log::{NodeRecord, RunLogEntry, RunRecord, unfold};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Error, sanitize};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::metadata::GlobalHashes;
use dagmar_types::step_path::format_step_path;
use serde_json::{Map, Value as Json};

use crate::session::Session;

/// The files in `--globals-dir`.
const GLOBALS_FILE: &str = "globals.json";
const WARNINGS_FILE: &str = "warnings.txt";

/// The hashes of the program's values, by name.
type Hashes = Map<String, Json>;

/// A failure is ignored, so that it does not hide how the run ended.
pub fn warn(session: &Session, run: &RunId) {
    let Some(own) = hashes_of_program(session).filter(|own| !own.is_empty()) else {
        return;
    };
    let mut warnings = Vec::new();
    for (name, step) in differences(session, run, &own).unwrap_or_default() {
        warnings.push(warning(&sanitize(&name), &sanitize(&step)));
    }

    if let Some(directory) = &session.globals_dir
        && fs::write(directory.join(WARNINGS_FILE), warnings.join("\n")).is_ok()
    {
        return;
    }
    session.warn_all(warnings);
}

/// `name` is that of a global, or `$NAME` for an environment variable.
fn warning(name: &str, step: &str) -> String {
    match name.strip_prefix('$') {
        Some(variable) => format!(
            "the variable {variable} is set here, but not in the step `{step}`; write \
             `@dg.pipeline(pass_env=[\"{variable}\"])`, or `secrets=[\"{variable}\"]` for a credential"
        ),
        None => format!(
            "the global `{name}` has another value in the step `{step}` than in the program that \
             started the run, because a step imports its modules anew; pass the value as an \
             argument, or list the environment variable that it comes from in `pass_env`"
        ),
    }
}

/// The program has either started this process, or was loaded by it.
fn hashes_of_program(session: &Session) -> Option<Hashes> {
    let Some(directory) = &session.globals_dir else {
        return session.python.globals()?.as_object().cloned();
    };
    let json = fs::read(directory.join(GLOBALS_FILE)).ok()?;
    serde_json::from_slice(&json).ok()
}

/// Each global that differs, with the first step in which it does.
fn differences(
    session: &Session,
    run: &RunId,
    own: &Hashes,
) -> Result<SortedMap<String, String>, Error> {
    let mut found = SortedMap::new();
    let run_log = session.service.run_log(run)?;
    for entry in run_log.entries {
        let Ok(()) = unfold::<Infallible>(entry?, &mut |entry| {
            if let RunLogEntry::Node(step) = entry
                && let Some(record) = &step.metadata.globals
                && !is_kept(&step, &run_log.record)
            {
                for name in differing_names(record, own) {
                    found
                        .entry(name.to_owned())
                        .or_insert_with(|| format_step_path(&step.path));
                }
            }
            Ok(())
        });
    }
    Ok(found)
}

/// Whether a retry has kept the result of a step, which an earlier version of the program may have
/// started.
fn is_kept(step: &NodeRecord, run: &RunRecord) -> bool {
    let last = step.attempts.last();
    run.generation > 0 && last.is_none_or(|attempt| attempt.started_at < run.submitted_at)
}

/// The names in the record of a step for which the program has other values.
fn differing_names<'r>(record: &'r GlobalHashes, own: &Hashes) -> Vec<&'r str> {
    let GlobalHashes { salt, hashes } = record;
    let mut names = Vec::new();
    for (name, hash) in hashes {
        if let Some(unsalted) = own.get(name).and_then(Json::as_str) {
            let salted = Digest::of(format!("{salt}{unsalted}").as_bytes());
            if !salted.to_string().starts_with(hash) {
                names.push(name.as_str());
            }
        }
    }
    names
}
