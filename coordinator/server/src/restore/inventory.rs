//! Checks that the files of deployed pipelines and live runs exist.
//!
//! A backup holds only the hashes of code, parameters and artifacts. Their contents are blobs in
//! the shared store, or without one in the data directory. Nothing here writes to either.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{ErrorKind, Seek};
use std::path::Path;

use dagmar_history::blobs::follow_run;
use dagmar_interpreter::query::RunningTrials;
use dagmar_pipelines::template;
use dagmar_runs::engine::live_runs::run_log_of;
use dagmar_state_machine::State;
use dagmar_storage::references::{BlobUses, References};
use dagmar_storage::{BlobSource, SharedStore, transfer};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{DecodeError, GraphAssembler};
use dagmar_types::ids::Digest;
use dagmar_types::namespace::Namespace;
use dagmar_types::rule_level::LEVEL;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::runtime::Handle;

const CONCURRENT_READS: usize = 8;

#[derive(Clone, Copy)]
pub enum BlobLocation<'a> {
    DataDir(&'a Path),
    Store(&'a SharedStore),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    Existence,
    /// Reads every blob, and compares its hash.
    Content,
}

#[derive(Default)]
pub struct Inventory {
    /// The number of blobs that were checked.
    pub(crate) blobs: usize,
    /// One line for each defect, which names the pipeline or run that it affects.
    pub(crate) problems: Vec<String>,
}

impl Inventory {
    pub fn take(
        state: &mut State,
        location: BlobLocation<'_>,
        depth: Depth,
        runtime: &Handle,
    ) -> Result<Inventory, Error> {
        let mut inventory = Inventory::default();
        for namespace in Vec::from_iter(state.namespaces().names().cloned()) {
            let blobs = CheckedBlobs {
                location,
                namespace: &namespace,
                depth,
                runtime,
                verdicts: RefCell::default(),
            };
            inventory.check_pipelines(state, &blobs)?;
            inventory.check_runs(state, &blobs)?;
            inventory.blobs += blobs.verdicts.borrow().len();
        }
        Ok(inventory)
    }

    fn check_pipelines(&mut self, state: &State, blobs: &CheckedBlobs<'_>) -> Result<(), Error> {
        let namespace = blobs.namespace;
        for (name, pipeline) in state.within(namespace).deployments().iter() {
            let pipeline_name = format!("pipeline {name} in namespace {namespace}");
            for version in pipeline.versions.values() {
                let owner = format!("version {} of {pipeline_name}", version.number);
                self.check(&owner, blobs, |references| {
                    template::follow(blobs, version.template, references)
                })?;
            }
            // A graph that cannot be read has just been reported.
            if let Ok(graph) = template::graph_of(blobs, pipeline.current_version().template)
                && let Err(error) = check_runnable(&graph)
            {
                self.problems
                    .push(format!("{pipeline_name} cannot run: {error}"));
            }
        }
        Ok(())
    }

    fn check_runs(&mut self, state: &mut State, blobs: &CheckedBlobs<'_>) -> Result<(), Error> {
        let namespace = blobs.namespace;
        let runs = state.within(namespace).runs();
        for run in Vec::from_iter(runs.map(|run| run.run_id().clone())) {
            let copy = state.clone_runs(namespace, std::slice::from_ref(&run));
            let run_log = run_log_of(copy, RunningTrials::default(), &run, None)?;
            let owner = format!("run {run} in namespace {namespace}");
            self.check(&owner, blobs, |references| follow_run(references, run_log))?;
        }
        Ok(())
    }

    fn check(
        &mut self,
        owner: &str,
        blobs: &CheckedBlobs<'_>,
        follow: impl FnOnce(&mut References<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let uses = match BlobUses::collect(blobs, follow) {
            Err(error) if error.code == Code::Damaged => {
                self.problems.push(format!("{owner}: {error}"));
                return Ok(());
            }
            uses => uses?,
        };
        let unusable = uses.unsatisfied(&|wanted| blobs.find_unusable(wanted))?;
        for blob in SortedSet::from_iter(unusable) {
            let defect = match blobs.verdicts.borrow().get(&blob) {
                Some(Verdict::Corrupt) => "corrupt",
                _ => "missing",
            };
            self.problems
                .push(format!("{owner}: blob {blob} is {defect}"));
        }
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Usable,
    Missing,
    Corrupt,
}

/// The blobs of one namespace. Runs share most of them, so each is checked only once.
struct CheckedBlobs<'a> {
    location: BlobLocation<'a>,
    namespace: &'a Namespace,
    depth: Depth,
    runtime: &'a Handle,
    verdicts: RefCell<HashMap<Digest, Verdict>>,
}

impl CheckedBlobs<'_> {
    fn find_unusable(&self, blobs: &[Digest]) -> Result<HashSet<Digest>, Error> {
        let mut verdicts = self.verdicts.borrow_mut();
        let unchecked = blobs.iter().filter(|blob| !verdicts.contains_key(blob));
        let checks = stream::iter(unchecked)
            .map(async |blob| Ok::<_, Error>((*blob, self.verdict(*blob).await?)))
            .buffer_unordered(CONCURRENT_READS);
        let checked: Vec<_> = self.runtime.block_on(checks.try_collect())?;
        verdicts.extend(checked);

        let unusable = blobs
            .iter()
            .filter(|blob| verdicts[*blob] != Verdict::Usable);
        Ok(unusable.copied().collect())
    }

    async fn verdict(&self, blob: Digest) -> Result<Verdict, Error> {
        let checked = match self.location {
            BlobLocation::DataDir(data_dir) => {
                self.open_local(data_dir, blob, self.depth).map(drop)
            }
            BlobLocation::Store(store) => self.check_stored(store, blob).await,
        };
        match checked {
            Ok(()) => Ok(Verdict::Usable),
            Err(error) if error.code == Code::NotFound => Ok(Verdict::Missing),
            Err(error) if error.code == Code::Damaged => Ok(Verdict::Corrupt),
            Err(error) => Err(error),
        }
    }

    async fn check_stored(&self, store: &SharedStore, blob: Digest) -> Result<(), Error> {
        let store = store.for_namespace(self.namespace);
        if self.depth == Depth::Content {
            // The stream fails unless the whole content has the right hash.
            let mut pieces = transfer::read(&store, blob);
            while pieces.try_next().await?.is_some() {}
        } else if !store.missing(&[blob]).await?.is_empty() {
            return Err(missing_error(blob));
        }
        Ok(())
    }

    /// This avoids `BlobStore`, which creates its directory and deletes corrupt files.
    fn open_local(&self, data_dir: &Path, blob: Digest, depth: Depth) -> Result<File, Error> {
        let path = self
            .namespace
            .directory(data_dir)
            .join("blobs")
            .join(blob.to_string());
        let to_error = |error: std::io::Error| match error.kind() {
            ErrorKind::NotFound => missing_error(blob),
            _ => Error::storage("read", &path, &error),
        };
        let mut file = File::open(&path).map_err(to_error)?;
        if depth == Depth::Content && dagmar_storage::hash(&file).map_err(to_error)? != blob {
            return Err(Error::new(Code::Damaged, format!("blob {blob} is corrupt")));
        }
        file.rewind().map_err(to_error)?;
        Ok(file)
    }

    fn download(&self, store: &SharedStore, blob: Digest) -> Result<File, Error> {
        let directory = std::env::temp_dir();
        let to_error = |error| Error::storage("write", &directory, &error);
        let mut file = tempfile::tempfile().map_err(to_error)?;
        let target = file.try_clone().map_err(to_error)?;
        let store = store.for_namespace(self.namespace);
        self.runtime
            .block_on(transfer::fetch_file(&store, blob, target, &directory))?;
        file.rewind().map_err(to_error)?;
        Ok(file)
    }
}

impl BlobSource for CheckedBlobs<'_> {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        match self.location {
            BlobLocation::DataDir(data_dir) => self.open_local(data_dir, blob, Depth::Content),
            BlobLocation::Store(store) => self.download(store, blob),
        }
    }
}

fn missing_error(blob: Digest) -> Error {
    Error::new(Code::NotFound, format!("blob {blob} is missing"))
}

/// Fails for a graph with a key that this version has removed.
fn check_runnable(graph: &[u8]) -> Result<(), DecodeError> {
    let mut assembler = GraphAssembler::default();
    assembler.push(graph)?;
    assembler.check_runnable(LEVEL)
}
