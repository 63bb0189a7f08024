//! `dagmar config`, and the choice of the configuration files of a run.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};

use crate::arguments::ConfigAction;
use crate::exit::Exit;
use crate::failure::{Done, Failure};
use crate::pipeline;
use crate::pipeline::ConfigurationSource;

use super::{Session, stdout};

/// Prefixes of variables, from strongest to weakest.
const PREFIXES: [&str; 3] = ["DAGMAR_", "RUNNABLE_", "MAGNUS_"];

/// Files that runnable and Magnus read without being told. The second only selects services that
/// no other file has selected.
const USUAL: [&str; 2] = ["runnable-config.yaml", "magnus-config.yaml"];

pub fn perform(session: &Session, action: &ConfigAction) -> Done {
    let ConfigAction::Check { file } = action;
    let source = choose(session, file.as_deref());
    let services = pipeline::services(&source, session.err.has_color).map_err(Failure::Rejected)?;
    let files: Vec<String> = source.files.iter().map(|file| file.display().to_string()).collect();
    let files = match files.is_empty() {
        true => "none here: these services are Dagmar's own".to_owned(),
        false => files.join(", then "),
    };
    let mut out = stdout();
    for (name, text) in [("files", files)].into_iter().chain(services) {
        writeln!(out, "{name:<10}{text}")?;
    }
    out.flush()?;
    Ok(Exit::Success)
}

/// Finds the configuration files of a run: the one that the command line or a variable names, else
/// one with a usual name.
pub fn choose(session: &Session, asked: Option<&Path>) -> ConfigurationSource {
    let named = asked.map(Path::to_owned);
    let named = named.or_else(|| variable("CONFIGURATION_FILE").map(PathBuf::from));
    let is_here = |name: &&str| session.project.root().join(name).is_file();
    let [own, shared] = USUAL.map(|name| Some(name).filter(is_here).map(PathBuf::from));
    let mut files: Vec<PathBuf> = named.or(own).into_iter().chain(shared).collect();
    files.dedup();
    ConfigurationSource { files, variables: variables() }
}

/// Reads an environment variable of Dagmar, runnable or Magnus.
pub fn variable(name: &str) -> Option<String> {
    let mut found =
        PREFIXES.iter().filter_map(|prefix| std::env::var(format!("{prefix}{name}")).ok());
    found.find(|text| !text.is_empty())
}

/// The values of `$name` in configuration files: variables such as `DAGMAR_VAR_name`.
fn variables() -> BTreeMap<String, String> {
    let weakest_first = PREFIXES.iter().rev();
    let all = weakest_first.flat_map(|prefix| {
        let prefix = format!("{prefix}VAR_");
        std::env::vars_os().filter_map(move |(name, value)| {
            let name = name.to_str()?.strip_prefix(&prefix)?.to_owned();
            Some((name, value.into_string().ok()?))
        })
    });
    all.collect()
}
