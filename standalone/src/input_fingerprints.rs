//! Fingerprints of the files and secrets that a local run reads, taken at its start and end.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::sync::Arc;

use dagmar_common::context::RunContext;
use dagmar_common::error::Error;
use dagmar_common::graph::Graph;
use dagmar_common::ids::Digest;
use dagmar_common::record::RunRecord;
use dagmar_common::value::Value;
use dagmar_storage::{InputContext, InputFingerprints, files};
use dagmar_worker::task::host_inputs;
use dagmar_worker::task::secret_cache::SecretCache;

use super::live_directory::LiveRun;
use super::private_files;

/// The fingerprint file in a live directory.
const FINGERPRINTS_FILE: &str = "sources";
/// The file in the state directory with the salt for hashing secrets.
const SALT: &str = "salt";
const SALT_BYTES: usize = 32;

/// Records the fingerprints before the first steps start. An earlier process or generation of the
/// run may already have recorded some.
pub fn record_at_start<'v>(
    live: &LiveRun,
    graph: &Graph,
    context: &RunContext,
    values: impl Iterator<Item = &'v (Arc<str>, Value)>,
) -> Result<(), Error> {
    let earlier = read_recorded(live.dir())?;
    let inputs = input_context(live.project(), live.dir(), graph, context, values)?;
    let mut sources =
        InputFingerprints::read(live.project(), graph.tasks.iter(), &inputs, &earlier);
    sources.merge_earlier(earlier);
    files::replace(&live.dir().join(FINGERPRINTS_FILE), &sources.encode())
}

/// Fingerprints of the files that a run's steps have read so far; files that changed during the run
/// are marked. For steps that run in a copy of the project, this covers everything they may have
/// read outside the copy.
pub fn collect_at_end(
    root: &Path,
    live: &Path,
    graph: &Graph,
    record: &RunRecord,
) -> Result<InputFingerprints, Error> {
    let values = record.initial_parameters.iter().chain(&record.final_parameters);
    let inputs = input_context(root, live, graph, &record.context, values)?;
    if record.context.code_snapshot.is_some() {
        return Ok(InputFingerprints::default().with_environment(&inputs));
    }
    let at_start = read_recorded(live)?;
    let at_end = InputFingerprints::read(root, graph.tasks.iter(), &inputs, &at_start);
    Ok(at_start.merge_end_of_run(at_end, graph.tasks.iter()))
}

fn input_context<'v>(
    root: &Path,
    live: &Path,
    graph: &Graph,
    context: &RunContext,
    values: impl Iterator<Item = &'v (Arc<str>, Value)>,
) -> Result<InputContext, Error> {
    // The live directory is two levels below the state directory.
    let state = live.ancestors().nth(2).unwrap_or(live);
    let inputs = InputContext::new(&context.pipeline_file, values).with_composite_bindings(graph);
    Ok(inputs.with_environment(environment_hashes(root, state, graph)?))
}

/// Passes the fingerprints of a run on to its next generation.
pub(crate) fn inherit(live: &LiveRun, sources: &InputFingerprints) -> Result<(), Error> {
    files::replace(&live.dir().join(FINGERPRINTS_FILE), &sources.encode())
}

fn read_recorded(live: &Path) -> Result<InputFingerprints, Error> {
    let bytes = files::read_if_exists(&live.join(FINGERPRINTS_FILE))?.unwrap_or_default();
    // If the fingerprints are unreadable, no file counts as known.
    Ok(InputFingerprints::decode(&bytes).unwrap_or_default())
}

/// Hashes of the variables, secrets and packages that the tasks of a graph get in this process.
pub(crate) fn environment_hashes(
    root: &Path,
    state: &Path,
    graph: &Graph,
) -> Result<BTreeMap<String, Option<Digest>>, Error> {
    // Secret providers are not called just for a comparison, so their secrets always count as
    // changed.
    let secret_cache = SecretCache::default();
    let environment: Vec<_> = std::env::vars_os().collect();
    Ok(host_inputs::hashes(&graph.tasks, &environment, root, &secret_cache, &salt(state)?))
}

/// The salt for hashing secrets, so that they cannot be guessed from an archive.
fn salt(state: &Path) -> Result<Vec<u8>, Error> {
    let path = state.join(SALT);
    let read = || -> io::Result<Vec<u8>> {
        let mut file = private_files::open(&path)?;
        let mut salt = Vec::new();
        file.read_to_end(&mut salt)?;
        if salt.len() < SALT_BYTES {
            let mut new = [0; SALT_BYTES];
            getrandom::fill(&mut new).map_err(io::Error::other)?;
            file.write_all(&new)?;
            // Another process may have won the race: the first bytes in the file are the salt.
            salt = fs::read(&path)?;
        }
        salt.truncate(SALT_BYTES);
        Ok(salt)
    };
    read().map_err(|error| Error::storage("read", &path, &error))
}
