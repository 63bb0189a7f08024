//! Adds to the index what ended runs have read and written.
//!
//! The links of a run must include everything for which `forward` or `backward` would list one of
//! its steps. A link too many only makes a search read that run in vain.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use dagmar_diff::recorded_run::RecordedRun;
use dagmar_history::Archive;
use dagmar_history::store::RunHistory;
use dagmar_history::store::index::SortKey;
use dagmar_history::store::lineage_index::{LineageIndex, Link, Links, Part, Relation};
use dagmar_storage::BlobSource;
use dagmar_storage::trace::Trace;
use dagmar_storage::tree::{Layer, LayerContent};
use dagmar_types::error::Error;
use dagmar_types::ids::{Digest, RunId};

use super::RUNS_MAX;
use super::step_io::{
    Data, Reader, WORK_PER_RUN, has_recorded_inputs, hash_of, is_empty, is_taken_over, project_path,
};

/// A run with more is not indexed, so that it cannot fill the disk.
const ROWS_PER_RUN_MAX: usize = 200_000;
const CACHED_LISTINGS_MAX: usize = 16;
const UNKNOWN: Link = Link(Relation::Unknown, Digest([0; 32]));

/// Brings the index up to date. Returns the runs of which it says nothing, and whether there are
/// older ones that a later search has yet to add.
pub(super) fn update(
    index: &LineageIndex,
    history: &dyn RunHistory,
    source: &dyn BlobSource,
) -> Result<(Vec<SortKey>, bool), Error> {
    let mut indexer = Indexer {
        reader: Reader::new(source),
        members: HashMap::new(),
        links: Links::default(),
    };
    let missing = index.missing(Part::Files, RUNS_MAX)?;
    let mut unindexed = index.add(Part::Files, missing, &mut |run| {
        if indexer.reader.is_exhausted() {
            return Ok(None);
        }
        match indexer.links_of(history, run) {
            // The search deals with the error, when it meets it again.
            Err(error) if !error.code.is_transient() => Ok(None),
            links => links,
        }
    })?;
    let is_behind = indexer.reader.is_exhausted();
    if is_behind {
        // The search would spend its own budget on these.
        unindexed.clear();
    }
    unindexed.extend(index.runs_with(UNKNOWN, RUNS_MAX)?);
    Ok((unindexed, is_behind))
}

pub(super) fn path_key(path: &Path) -> Digest {
    let normalized = PathBuf::from_iter(path.components());
    Digest::of(normalized.as_os_str().as_encoded_bytes())
}

/// The key by which a file is followed into other runs. Most runs have some empty file, so that is
/// followed by its name.
pub(super) fn content_key(layer: &Layer) -> Digest {
    match layer.path.file_name() {
        Some(name) if is_empty(hash_of(layer)) => path_key(Path::new(name)),
        _ => hash_of(layer),
    }
}

struct Indexer<'a> {
    reader: Reader<'a>,
    /// The keys of the files in recently used listings.
    members: HashMap<Digest, Rc<[Digest]>>,
    /// Of the current run.
    links: Links,
}

impl Indexer<'_> {
    fn links_of(&mut self, history: &dyn RunHistory, run: &RunId) -> Result<Option<Links>, Error> {
        self.reader.charge(WORK_PER_RUN);
        let Some(archive) = Archive::newest(history, run)? else {
            return Ok(None);
        };
        self.links = Links::default();
        let is_complete = match self.reader.load(archive.run_log()?)? {
            Some(run) => self.add_run(&run)?,
            None => false,
        };
        // A blob that is missing now may be imported or restored later.
        if !is_complete || self.reader.lacks_blobs() {
            self.links = Links::default();
            self.links.add(UNKNOWN);
        }
        Ok(Some(std::mem::take(&mut self.links)))
    }

    /// Returns false if the run is too large.
    fn add_run(&mut self, run: &RecordedRun<'_>) -> Result<bool, Error> {
        let record = &run.record;
        self.links
            .add(Link::to_name(Relation::Wrote, &record.uid()));
        for reference in &record.context.references {
            for target in &reference.targets {
                self.links.add(Link::to_name(Relation::Read, &target.uid));
            }
        }
        for data in self.reader.initial_data(record)? {
            self.add_data(Relation::Wrote, &data)?;
        }

        for index in 0..run.steps()?.len() {
            if self.links.row_count() > ROWS_PER_RUN_MAX || self.reader.is_exhausted_by_run() {
                return Ok(false);
            }
            self.add_step(run, index)?;
        }
        Ok(self.links.row_count() <= ROWS_PER_RUN_MAX)
    }

    fn add_step(&mut self, run: &RecordedRun<'_>, index: usize) -> Result<(), Error> {
        let step = &run.steps()?[index];
        let trace = self.reader.trace(run, step)?;
        // A composite only repeats the outputs of its steps.
        if step.frame_count == 0 {
            for data in self.reader.outputs(step, trace.as_ref())? {
                self.add_data(Relation::Wrote, &data)?;
            }
        }
        if is_taken_over(step)
            && let Some(source) = step.metadata.cached_from_run()
        {
            self.links
                .add(Link::to_name(Relation::Read, source.as_str()));
        }
        if !has_recorded_inputs(step) {
            return Ok(());
        }

        for data in self.reader.inputs(run, index, trace.as_ref())?.data {
            self.add_data(Relation::Read, &data)?;
            self.links
                .add(Link(Relation::Read, path_key(&project_path(run, &data))));
        }
        if let Some(blob) = trace.as_ref().and_then(|trace| trace.shared_inputs) {
            let files = self.reader.shared_inputs(blob)?;
            self.add_listing(Link(Relation::Read, blob), &files, true);
        }
        if !trace.as_ref().is_some_and(Trace::is_complete)
            && let Some(snapshot) = run.last_snapshot()
        {
            self.links.add(Link(Relation::HadProject, snapshot));
        }
        Ok(())
    }

    fn add_data(&mut self, relation: Relation, data: &Data) -> Result<(), Error> {
        self.links.add(Link(relation, data.hash()));
        self.links.add(Link(relation, content_key(&data.layer)));
        if let LayerContent::Tree(tree) = &data.layer.content {
            let files = self.reader.tree(tree.root)?;
            // The paths are relative to the directory, which has a link to its own.
            self.add_listing(Link(relation, tree.root), &files, false);
        }
        Ok(())
    }

    fn add_listing(&mut self, link: Link, files: &[Layer], with_paths: bool) {
        if self.members.len() > CACHED_LISTINGS_MAX {
            self.members.clear();
        }
        let members = self.members.entry(link.1).or_insert_with(|| {
            let mut keys = Vec::new();
            for file in files {
                keys.push(hash_of(file));
                if is_empty(hash_of(file)) {
                    keys.push(content_key(file));
                }
                if with_paths {
                    keys.push(path_key(&file.path));
                }
            }
            keys.into()
        });
        self.links.add_listing(link, members.clone());
    }
}
