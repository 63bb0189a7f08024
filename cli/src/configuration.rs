//! Selects the configuration files of a run.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::pipeline::ConfigurationSource;
use crate::session::Session;

/// Environment variable prefixes, highest precedence first.
const PREFIXES: [&str; 3] = ["DAGMAR_", "RUNNABLE_", "MAGNUS_"];

/// Files that runnable and Magnus read by default. The second only selects services that no other
/// file has selected.
const USUAL: [&str; 2] = ["runnable-config.yaml", "magnus-config.yaml"];

/// Finds the configuration files of a run: the one from the command line or the environment,
/// otherwise one with a default name.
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
