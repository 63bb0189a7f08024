//! How much ended runs take in storage: their archives, their output and their files.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use dagmar_history::Archive;
use dagmar_history::store::RunHistory;
use dagmar_proto::v1;
use dagmar_storage::checkpoint::run_hash;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RunId, check_run_id};
use dagmar_types::limits::SIZED_RUNS_MAX;

use crate::{RunBackend, RunFootprint};

pub(crate) fn measure(
    backend: &impl RunBackend,
    request: &v1::GetRunSizesRequest,
) -> Result<v1::GetRunSizesResponse, Error> {
    if request.run_ids.len() > SIZED_RUNS_MAX {
        let message = format!("ask for the sizes of at most {SIZED_RUNS_MAX} runs at a time");
        return Err(Error::new(Code::Usage, message));
    }
    let meter = SizeMeter::new(backend)?;
    let mut response = v1::GetRunSizesResponse::default();
    for id in &request.run_ids {
        let run = check_run_id(id)?;
        match meter.size_of(&run, &mut HashSet::new()) {
            Ok(Some(bytes)) => response.size_bytes.insert(id.clone(), bytes),
            Err(error) if !matches!(error.code, Code::StillRunning | Code::NotFound) => {
                return Err(error);
            }
            Ok(None) | Err(_) => None,
        };
    }
    Ok(response)
}

pub(crate) struct SizeMeter<'a, B> {
    backend: &'a B,
    history: Arc<dyn RunHistory>,
    /// The roots of the unlogged trees of all runs, by the hashes of their ids.
    unlogged: HashMap<Digest, Vec<Digest>>,
}

impl<'a, B: RunBackend> SizeMeter<'a, B> {
    pub fn new(backend: &'a B) -> Result<Self, Error> {
        let mut unlogged = HashMap::<Digest, Vec<Digest>>::new();
        for tree in backend.unlogged_trees()? {
            unlogged.entry(tree.run).or_default().push(tree.root);
        }
        Ok(SizeMeter {
            backend,
            history: backend.history()?,
            unlogged,
        })
    }

    /// Adds the archived generations and the checkpoints of a run.
    pub fn add_footprint(&self, run: &RunId, footprint: &mut RunFootprint) -> Result<(), Error> {
        let roots = self.unlogged.get(&run_hash(run)).into_iter().flatten();
        footprint.add_trees(roots.copied(), self.backend)?;
        for archive in Archive::all_generations(&*self.history, run)? {
            footprint.add(archive.run_log()?, archive.entries(), self.backend)?;
        }
        Ok(())
    }

    /// The bytes of a run without the blobs in `counted`, to which its own are added. None if it
    /// will never be archived. Fails if it has not ended.
    pub fn size_of(
        &self,
        run: &RunId,
        counted: &mut HashSet<Digest>,
    ) -> Result<Option<u64>, Error> {
        if !self.backend.await_archive(run)? {
            return Ok(None);
        }
        let mut footprint = RunFootprint::default();
        self.add_footprint(run, &mut footprint)?;
        let new = Vec::from_iter(footprint.blobs.difference(counted).copied());
        counted.extend(footprint.blobs);

        let sizes = self.backend.blob_sizes(&new)?;
        let mut bytes: u64 = sizes.iter().map(|(_, size)| size).sum();
        bytes += self.history.bytes_of(run)?;
        // A local archive contains the output of steps, so `bytes_of` has counted it. A cluster
        // stores the output separately.
        let newest = Archive::newest(&*self.history, run)?;
        if newest.is_some_and(|archive| archive.manifest.logs.is_empty()) {
            bytes += footprint.output_bytes;
        }
        Ok(Some(bytes))
    }
}
