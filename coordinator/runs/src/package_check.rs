//! Compares the files from which the virtual environment of a step is built.
//!
//! These are requirements files, `uv.lock`, or the PEP 723 header of a script. The worker reads
//! them before the step starts, so they are in no trace. Retry and reproduce need this separate
//! check to notice that a step would get other packages.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dagmar_common::data::{FileContent, FileLocation, display_path};
use dagmar_common::error::Error;
use dagmar_common::graph::Task;
use dagmar_common::ids::Digest;
use dagmar_common::record::NodeRecord;
use dagmar_common::script_metadata;
use dagmar_common::time::WallTime;
use dagmar_coordinator_core::retry::{FileChange, PlanReason};
use dagmar_storage::package_files::{
    self, INCLUDES_MAX, LIST_BYTES_MAX, UV_LOCK, UV_PROJECT_FILES,
};
use dagmar_storage::tree::{ContentReader, Tree};
use dagmar_storage::{BlobSource, regular_file};

use crate::RunBackend;
use crate::recorded_inputs::if_available;
use crate::recorded_run::{RecordedRun, Snapshots, period_of, without_dots};

pub(crate) struct PackageCheck<'a> {
    blobs: &'a dyn BlobSource,
    run: &'a RecordedRun<'a>,
    earlier_snapshots: Snapshots<'a>,
    /// The snapshot of the submission.
    snapshot: Option<&'a Tree>,
    /// None on a cluster.
    working_tree: Option<&'a Path>,
    /// By the file that `python` names: all files of the environment.
    files: HashMap<PathBuf, BTreeSet<PathBuf>>,
    /// By the hash of a script: that of its header.
    headers: HashMap<Digest, Digest>,
}

impl<'a> PackageCheck<'a> {
    pub fn new(
        backend: &'a impl RunBackend,
        run: &'a RecordedRun<'a>,
        snapshot: Option<&'a Tree>,
    ) -> Self {
        PackageCheck {
            blobs: backend,
            run,
            earlier_snapshots: run.snapshots(),
            snapshot,
            working_tree: backend.working_tree().map(|tree| tree.root()),
            files: HashMap::new(),
            headers: HashMap::new(),
        }
    }

    /// The changes to the file that `python` names, and to those that belong to it.
    pub fn compare(&mut self, step: &NodeRecord, task: &Task) -> Result<Vec<PlanReason>, Error> {
        let Some(named) = package_files::named_by(task) else {
            return Ok(Vec::new());
        };
        if !self.files.contains_key(&named) {
            let files = self.list(without_dots(&named))?;
            self.files.insert(named.clone(), files);
        }
        let run = self.run;
        let edits = run.record.context.edits_of(step);

        let mut reasons = Vec::new();
        for file in self.files[&named].clone() {
            let path = display_path(&file);
            if let Some(change) = self.change_of(&file, step)? {
                reasons.push(PlanReason::FileChanged { path, change });
            } else if edits.iter().any(|edit| edit.covers(&file)) {
                reasons.push(PlanReason::NotCacheable(format!(
                    "{path} changed during the run"
                )));
            }
        }
        Ok(reasons)
    }

    fn list(&self, named: PathBuf) -> Result<BTreeSet<PathBuf>, Error> {
        let mut files = BTreeSet::from([named.clone()]);
        if package_files::is_script(&named) {
            files.insert(package_files::script_lock(&named));
        } else if named.ends_with(UV_LOCK) {
            files.extend(UV_PROJECT_FILES.map(|name| named.with_file_name(name)));
        } else {
            self.add_includes(named, &mut files)?;
        }
        Ok(files)
    }

    /// Stops at the limits beyond which a worker builds no environment.
    fn add_includes(&self, list: PathBuf, files: &mut BTreeSet<PathBuf>) -> Result<(), Error> {
        let mut unread = vec![list];
        let mut bytes_read = 0;
        while let Some(file) = unread.pop()
            && bytes_read <= LIST_BYTES_MAX
        {
            let text = self.current_text(&file)?.unwrap_or_default();
            bytes_read += text.len() as u64;
            for included in package_files::includes(&file, &text).take(INCLUDES_MAX) {
                let included = without_dots(&included);
                if files.len() < INCLUDES_MAX && files.insert(included.clone()) {
                    unread.push(included);
                }
            }
        }
        Ok(())
    }

    fn change_of(&mut self, file: &Path, step: &NodeRecord) -> Result<Option<FileChange>, Error> {
        let earlier = self.earlier_snapshots.get(self.run.snapshot_of(step))?;
        let versions = match (earlier.as_deref(), self.snapshot) {
            (Some(old), Some(new)) => [old.resolve_file(file), new.resolve_file(file)],
            _ => [None, None],
        };
        let is_modified = match versions {
            [None, Some(_)] => return Ok(Some(FileChange::Added)),
            [Some(_), None] => return Ok(Some(FileChange::Removed)),
            [Some(old), Some(new)] if old.hash == new.hash => false,
            // Only the header of a script declares packages; edits to its code do not count here.
            [Some(old), Some(new)] if package_files::is_script(file) => {
                self.header_hash(old)? != self.header_hash(new)?
            }
            [Some(_), Some(_)] => true,
            [None, None] => self.was_touched_since(file, *period_of(step).start()),
        };
        Ok(is_modified.then_some(FileChange::Modified))
    }

    /// No snapshot has a file that is ignored or outside the project, so only its time is known.
    fn was_touched_since(&self, file: &Path, time: WallTime) -> bool {
        let Some(Ok(metadata)) = self.working_tree.map(|root| fs::metadata(root.join(file))) else {
            return false;
        };
        metadata.ctime() * 1_000_000 + metadata.ctime_nsec() / 1_000 > time.0
    }

    /// The hash of the whole script if its header cannot be read.
    fn header_hash(&mut self, script: &FileContent) -> Result<Digest, Error> {
        if let Some(known) = self.headers.get(&script.hash) {
            return Ok(*known);
        }
        let text = self.stored_text(script)?;
        let header = text.as_deref().and_then(script_metadata::extract);
        let hash = header.map_or(script.hash, |header| Digest::of(header.as_bytes()));
        self.headers.insert(script.hash, hash);
        Ok(hash)
    }

    fn current_text(&self, file: &Path) -> Result<Option<String>, Error> {
        if let Some(content) = self.snapshot.and_then(|tree| tree.resolve_file(file))
            && let Some(text) = self.stored_text(content)?
        {
            return Ok(Some(text));
        }
        let Some(Ok(opened)) = self
            .working_tree
            .map(|root| regular_file::open(&root.join(file)))
        else {
            return Ok(None);
        };
        Ok(io::read_to_string(opened.take(LIST_BYTES_MAX)).ok())
    }

    fn stored_text(&self, content: &FileContent) -> Result<Option<String>, Error> {
        if content.size > LIST_BYTES_MAX || matches!(content.location, FileLocation::Unstored) {
            return Ok(None);
        }
        let bytes = if_available(ContentReader::new(self.blobs).read(content))?;
        Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }
}
