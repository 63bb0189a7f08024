//! Finds the files into which an earlier run has written a secret.
//!
//! A step may leave a token in a file such as `debug.log`, which the next run's snapshot would
//! store. So the snapshot searches untracked files for the values of the pipeline's secrets, and
//! leaves out those that have one.

use std::io::Read as _;
use std::path::Path;
use std::{env, fs};

use dagmar_integrations::secrets::dotenv;
use dagmar_storage::regular_file;
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{Graph, SecretSource};

/// Shorter values are not searched for, just as they are not masked in logs.
const VALUE_BYTES_MIN: usize = 4;

/// The secrets of a pipeline that can be read without calling a provider.
pub struct SecretValues(SortedSet<String>);

impl SecretValues {
    pub fn of(root: &Path, graph: &Graph) -> Self {
        let mut secrets = Vec::new();
        for secret in graph.tasks.iter().flat_map(|task| task.secrets.all()) {
            if !secrets.contains(&secret) {
                secrets.push(secret);
            }
        }

        let values = secrets
            .into_iter()
            .filter_map(|(source, name)| look_up(root, source, name))
            .map(|value| value.trim().to_owned());
        SecretValues(
            values
                .filter(|value| value.len() >= VALUE_BYTES_MIN)
                .collect(),
        )
    }

    /// Whether a value occurs in the first `bytes_max` bytes of a file.
    pub fn occur_in(&self, path: &Path, bytes_max: u64) -> bool {
        if self.0.is_empty() {
            return false;
        }
        let mut bytes = Vec::new();
        // The snapshot reports a file that is unreadable.
        let _ =
            regular_file::open(path).and_then(|file| file.take(bytes_max).read_to_end(&mut bytes));
        let text = String::from_utf8_lossy(&bytes);
        self.0.iter().any(|value| text.contains(value.as_str()))
    }
}

fn look_up(root: &Path, source: &SecretSource, name: &str) -> Option<String> {
    match source {
        SecretSource::Environment { prefix, suffix } => {
            env::var(format!("{prefix}{name}{suffix}")).ok()
        }
        SecretSource::Dotenv { file } => {
            let text = read_regular_file(&root.join(file))?;
            dotenv::parse(&text, &|name| env::var(name).ok())
                .remove(name)?
                .ok()
        }
        SecretSource::Files { folder } if !folder.is_empty() => {
            read_regular_file(&root.join(folder).join(name))
        }
        _ => None,
    }
}

fn read_regular_file(path: &Path) -> Option<String> {
    // Reading a pipe would take the secret away from the step.
    if !path.is_file() {
        return None;
    }
    fs::read_to_string(path).ok()
}
