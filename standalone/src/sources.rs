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
use dagmar_storage::files;
use dagmar_storage::{InputContext, InputFingerprints};
use dagmar_worker::task::host_inputs;
use dagmar_worker::task::secret_cache::SecretCache;

use super::live::Live;
use super::private;

/// The fingerprint file in a live directory.
const NOTE: &str = "sources";
/// The file in the state directory with the salt for hashing secrets.
const SALT: &str = "salt";
const SALT_BYTES: usize = 32;

/// Records the fingerprints before the first steps start. An earlier process or generation of the
/// run may already have recorded some.
pub fn begin<'v>(
    live: &Live,
    graph: &Graph,
    context: &RunContext,
    values: impl Iterator<Item = &'v (Arc<str>, Value)>,
) -> Result<(), Error> {
    let earlier = noted(live.dir())?;
    let given = input_context([live.project(), live.dir()], graph, context, values)?;
    let mut sources = InputFingerprints::read(live.project(), graph.tasks.iter(), &given, &earlier);
    sources.after(earlier);
    files::replace(&live.dir().join(NOTE), &sources.encode())
}

/// Fingerprints of the files that a run's steps have read so far; files that changed during the run
/// are marked. For steps that run in a copy of the project, this covers everything they may have
/// read outside the copy.
pub fn end(
    [root, live]: [&Path; 2],
    graph: &Graph,
    record: &RunRecord,
) -> Result<InputFingerprints, Error> {
    let values = record.parameters_at_start.iter().chain(&record.parameters_at_end);
    let given = input_context([root, live], graph, &record.context, values)?;
    if record.context.code_snapshot.is_some() {
        return Ok(InputFingerprints::default().with_facts(&given));
    }
    let began = noted(live)?;
    let ended = InputFingerprints::read(root, graph.tasks.iter(), &given, &began);
    Ok(began.until(ended, graph.tasks.iter()))
}

fn input_context<'v>(
    [root, live]: [&Path; 2],
    graph: &Graph,
    context: &RunContext,
    values: impl Iterator<Item = &'v (Arc<str>, Value)>,
) -> Result<InputContext, Error> {
    // The live directory is two levels below the state directory.
    let state = live.ancestors().nth(2).unwrap_or(live);
    let given = InputContext::new(&context.pipeline_file, values).through(graph);
    Ok(given.beside(environment([root, state], graph)?))
}

/// Passes the fingerprints of a run on to its next generation.
pub(crate) fn inherit(live: &Live, sources: &InputFingerprints) -> Result<(), Error> {
    files::replace(&live.dir().join(NOTE), &sources.encode())
}

fn noted(live: &Path) -> Result<InputFingerprints, Error> {
    let bytes = files::read_if_exists(&live.join(NOTE))?.unwrap_or_default();
    // If the fingerprints are unreadable, no file counts as known.
    Ok(InputFingerprints::decode(&bytes).unwrap_or_default())
}

/// Hashes of the variables, secrets and packages that the tasks of a graph get in this process.
pub(crate) fn environment(
    [root, state]: [&Path; 2],
    graph: &Graph,
) -> Result<BTreeMap<String, Option<Digest>>, Error> {
    // Secret providers are not called just for a comparison, so their secrets always count as
    // changed.
    let secret_cache = SecretCache::default();
    let environment: Vec<_> = std::env::vars_os().collect();
    Ok(host_inputs::facts(&graph.tasks, &environment, (root, &secret_cache), &salt(state)?))
}

/// The salt for hashing secrets, so that they cannot be guessed from an archive.
fn salt(state: &Path) -> Result<Vec<u8>, Error> {
    let path = state.join(SALT);
    let read = || -> io::Result<Vec<u8>> {
        let mut file = private::open(&path)?;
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
