//! `dagmar catalog lineage` and `path`: who made a file from what, who used it, and where it is.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::sync::Arc;

use dagmar_common::data::DataFile;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::{NodeRecord, RunLogEntry, spread};
use dagmar_common::value::Value;
use dagmar_storage::{BlobStore, hash};

use crate::exit::Exit;
use crate::failure::Done;
use crate::reference::bracketed;
use crate::render::text::escaped;
use dagmar_standalone::download::bring_missing;

use super::find::{find, known};
use super::{Session, stdout};

/// Shorter beginnings of hashes would fit too many files.
const HASH_CHARACTERS_MIN: usize = 6;

pub fn perform(session: &Session, file: &str) -> Done {
    let wanted = wanted(session, file)?;
    let (mut made, mut used, mut name) = (Vec::new(), Vec::new(), None);
    for run in known(session)?.runs.iter().map(|run| &run.run_id) {
        each_step(session, run, &mut |node| {
            let step = format!("{run}/{}", bracketed(&node.path));
            let outputs = files(&node.outputs);
            let got = node.attempts.last().map_or_else(Vec::new, |last| files(&last.parameters));
            if let Some(found) = outputs.iter().find(|file| wanted.is(file)) {
                name.get_or_insert_with(|| (found.path.clone(), found.blob));
                made.push((step.clone(), got.clone()));
            }
            if got.iter().any(|file| wanted.is(file)) {
                used.push(step);
            }
        })?;
    }
    let Some((name, blob)) = name else {
        return Err(Error::new(Code::NotFound, format!("no run here has made {file}"))
            .with_detail("only files that steps hand on with `catalog: {put: …}` are known")
            .into());
    };
    let mut out = stdout();
    writeln!(out, "{}  {blob}", escaped(&name))?;
    for (step, got) in made {
        let from: BTreeSet<String> = got.iter().map(named).collect();
        let from = Vec::from_iter(from).join(", ");
        let from = if from.is_empty() { String::new() } else { format!("  from {from}") };
        writeln!(out, "  made by {}{}", escaped(&step), escaped(&from))?;
    }
    used.iter().try_for_each(|step| writeln!(out, "  used by {}", escaped(step)))?;
    out.flush()?;
    Ok(Exit::Success)
}

/// Prints the paths of files in the catalog of this directory.
pub fn paths(session: &Session, files: &[String]) -> Done {
    let blobs = files.iter().map(|text| match text.split_once(':') {
        Some((run, name)) => handed_on(session, run, name),
        None => Digest::from_hex(text).ok_or_else(|| {
            Error::new(Code::Usage, format!("{text} names no run, and is no SHA-256"))
                .with_help("dagmar catalog path RUN:FILE")
        }),
    });
    let blobs = blobs.collect::<Result<Vec<Digest>, Error>>()?;
    session.project.prepare()?;
    let store = BlobStore::open(&session.project.catalog())?;
    if let Some(cluster) = &session.cluster {
        bring_missing(cluster, &store, &blobs.iter().copied().collect())?;
    }
    let mut out = stdout();
    for blob in blobs {
        store.read(blob)?;
        writeln!(out, "{}", store.path(blob).display())?;
    }
    out.flush()?;
    Ok(Exit::Success)
}

/// `raw.csv 88ab12cd`
fn named(file: &DataFile) -> String {
    format!("{} {:.8}", file.path, file.blob)
}

fn files(values: &[(Arc<str>, Value)]) -> Vec<DataFile> {
    values.iter().filter_map(|(name, value)| DataFile::read(name, value)).collect()
}

/// The hash of a file, or its beginning.
struct Wanted(String);

impl Wanted {
    fn is(&self, file: &DataFile) -> bool {
        file.blob.to_string().starts_with(&self.0)
    }
}

/// Reads `RUN:NAME`, a file of this directory, or a hash.
fn wanted(session: &Session, text: &str) -> Result<Wanted, Error> {
    let exact = |blob: Digest| Wanted(blob.to_string());
    if let Some((run, name)) = text.split_once(':') {
        return handed_on(session, run, name).map(exact);
    }
    let path = session.project.root().join(text);
    if path.is_file() {
        let blob = File::open(&path).and_then(hash);
        return blob.map(exact).map_err(|error| Error::storage("read", &path, &error));
    }
    let is_hash = text.len() >= HASH_CHARACTERS_MIN && text.bytes().all(|b| b.is_ascii_hexdigit());
    if is_hash {
        return Ok(Wanted(text.to_lowercase()));
    }
    Err(Error::new(Code::NotFound, format!("{text} is no file here, and no hash"))
        .with_help("dagmar catalog lineage RUN:FILE"))
}

/// The last file with this name in the log of a run.
fn handed_on(session: &Session, run: &str, name: &str) -> Result<Digest, Error> {
    let run = find(session, run)?.run;
    let mut last = None;
    each_step(session, &run, &mut |node| {
        let own = files(&node.outputs).into_iter().find(|file| *file.path == *name);
        last = own.map(|file| file.blob).or(last);
    })?;
    last.ok_or_else(|| {
        Error::new(Code::NotFound, format!("no step of {run} has handed on {name}"))
            .with_help(format!("dagmar show {run}    names the files of its steps"))
    })
}

fn each_step(
    session: &Session,
    run: &RunId,
    visit: &mut dyn FnMut(&NodeRecord),
) -> Result<(), Error> {
    for entry in find(session, run.as_str())?.runs.run_log(run)?.entries {
        spread(entry?, &mut |entry| {
            if let RunLogEntry::Node(node) = entry {
                visit(&node);
            }
            Ok::<(), Error>(())
        })?;
    }
    Ok(())
}
