//! Compares the files from which the virtual environment of a step is built.
//!
//! These are requirements files, `uv.lock`, or the PEP 723 header of a script. The worker reads
//! them before the step starts, so they are in no trace. Retry and reproduce need this separate
//! check to notice that a step would get other packages.
//!
//! Both the files that list packages and the sources of the local packages that they name by path
//! are compared between the step's snapshot and that of the new submission.

use std::collections::HashMap;
use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use dagmar_diff::recorded_run::recorded_inputs::if_available;
use dagmar_diff::recorded_run::{RecordedRun, Snapshots, period_of};
use dagmar_inputs::without_dots;
use dagmar_run_log::NodeRecord;
use dagmar_storage::local_packages::{CopiedPackages, sources_in_tree, sources_on_disk};
use dagmar_storage::package_files::{
    self, INCLUDES_MAX, LIST_BYTES_MAX, UV_LOCK, UV_PROJECT_FILES,
};
use dagmar_storage::tree::{ContentReader, Tree};
use dagmar_storage::{BlobSource, regular_file};
use dagmar_types::collections::SortedSet;
use dagmar_types::data::{FileContent, FileLocation};
use dagmar_types::error::Error;
use dagmar_types::graph::Task;
use dagmar_types::ids::Digest;
use dagmar_types::inputs::{ChangeKind, InputChange};
use dagmar_types::script_metadata;
use dagmar_types::time::WallTime;

use crate::RunBackend;

pub(crate) struct PackageCheck<'a> {
    blobs: &'a dyn BlobSource,
    run: &'a RecordedRun<'a>,
    earlier_snapshots: Snapshots<'a>,
    /// The snapshot of the submission.
    new_snapshot: Option<&'a Tree>,
    /// None on a cluster.
    working_tree: Option<&'a Path>,
    files: HashMap<EnvironmentKey, Rc<EnvironmentFiles>>,
    /// From the hash of a script to the hash of its PEP 723 header.
    header_hashes: HashMap<Digest, Digest>,
}

/// What steps with the same [`EnvironmentFiles`] have in common.
#[derive(PartialEq, Eq, Hash)]
struct EnvironmentKey {
    /// The requirements file, lockfile or script that the step's `python` key names.
    root_list: Option<PathBuf>,
    packages: Vec<String>,
    base: PathBuf,
    earlier_snapshot: Option<Digest>,
}

#[derive(Default)]
struct EnvironmentFiles {
    /// The files that declare the packages.
    lists: SortedSet<PathBuf>,
    /// The files that the snapshots have of local packages. Installing copies them into the
    /// environment, so a trace has only the copies.
    sources: SortedSet<PathBuf>,
    /// The first source that differs between the snapshots.
    changed_source: Option<PathBuf>,
    /// Of the sources that no snapshot has, the one that was touched last.
    newest_unrecorded_source: Option<PathBuf>,
}

impl<'a> PackageCheck<'a> {
    pub fn new(
        backend: &'a impl RunBackend,
        run: &'a RecordedRun<'a>,
        new_snapshot: Option<&'a Tree>,
    ) -> Self {
        PackageCheck {
            blobs: backend,
            run,
            earlier_snapshots: run.snapshots(),
            new_snapshot,
            working_tree: backend.working_tree().map(|tree| tree.root()),
            files: HashMap::new(),
            header_hashes: HashMap::new(),
        }
    }

    /// The changes to the files that declare the packages of a task, and to its local packages.
    pub fn compare(&mut self, step: &NodeRecord, task: &Task) -> Result<Vec<InputChange>, Error> {
        let Some(python) = &task.environment.python else {
            return Ok(Vec::new());
        };
        let run = self.run;
        let files = self.files_of(EnvironmentKey {
            root_list: package_files::named_by(task),
            packages: python.packages.clone(),
            base: PathBuf::from(&task.environment.base_dir),
            earlier_snapshot: run.snapshot_of(step),
        })?;
        let edits = step.project_edits(&run.record.context);

        let mut changes = Vec::new();
        for file in &files.lists {
            if let Some(change) = self.change_of(file, step)? {
                changes.push(InputChange::of_file(file, change));
            } else if edits.iter().any(|edit| edit.covers(file)) {
                changes.push(InputChange::of_file(file, ChangeKind::DuringRun));
            }
        }
        if changes.is_empty() {
            changes.extend(self.compare_sources(&files, step)?);
        }
        Ok(changes)
    }

    /// Returns only the first change to the local packages, which can have thousands of files.
    fn compare_sources(
        &mut self,
        files: &EnvironmentFiles,
        step: &NodeRecord,
    ) -> Result<Option<InputChange>, Error> {
        if let Some(file) = &files.changed_source {
            // The file is known to differ. `change_of` finds no change if it is a script with the
            // same header, but in a package its code counts too.
            let change = self.change_of(file, step)?.unwrap_or(ChangeKind::Modified);
            return Ok(Some(InputChange::of_file(file, change)));
        }
        if let Some(file) = &files.newest_unrecorded_source
            && let Some(change) = self.change_of(file, step)?
        {
            return Ok(Some(InputChange::of_file(file, change)));
        }
        for edit in step.project_edits(&self.run.record.context) {
            if let Some(file) = files.sources.iter().find(|file| edit.covers(file)) {
                return Ok(Some(InputChange::of_file(file, ChangeKind::DuringRun)));
            }
        }
        Ok(None)
    }

    fn files_of(&mut self, key: EnvironmentKey) -> Result<Rc<EnvironmentFiles>, Error> {
        if let Some(known) = self.files.get(&key) {
            return Ok(Rc::clone(known));
        }
        let mut files = EnvironmentFiles::default();
        if let Some(root_list) = &key.root_list {
            files.lists = self.package_lists(without_dots(root_list))?;
        }

        let earlier = self.earlier_snapshots.get(key.earlier_snapshot)?;
        let snapshots = earlier.as_deref().zip(self.new_snapshot);
        let mut unrecorded = Vec::new();
        for package in self.copied_packages(&key, &files.lists)? {
            let mut recorded = Vec::new();
            if let Some((old, new)) = snapshots {
                recorded.extend(sources_in_tree(old, &package));
                recorded.extend(sources_in_tree(new, &package));
            }
            if recorded.is_empty() {
                unrecorded.extend(self.unrecorded_sources(&package));
            }
            files.sources.extend(recorded);
        }

        if let Some((old, new)) = snapshots {
            let changed = files
                .sources
                .iter()
                .find(|file| old.resolve_hash(file) != new.resolve_hash(file));
            files.changed_source = changed.cloned();
        }
        files.newest_unrecorded_source = unrecorded
            .into_iter()
            .max_by_key(|file| self.touched_at(file));

        let files = Rc::new(files);
        self.files.insert(key, Rc::clone(&files));
        Ok(files)
    }

    /// The paths of the local packages that are copied into the environment.
    fn copied_packages(
        &self,
        key: &EnvironmentKey,
        lists: &SortedSet<PathBuf>,
    ) -> Result<SortedSet<PathBuf>, Error> {
        let copied = CopiedPackages {
            base: &key.base,
            is_project_copied: self.run.record.context.code_snapshot.is_some(),
        };
        let mut packages = SortedSet::new();
        let mut add = |path: PathBuf| {
            let path = without_dots(&path);
            if packages.len() < INCLUDES_MAX && self.exists(&path) {
                packages.insert(path);
            }
        };

        for path in key
            .packages
            .iter()
            .filter_map(|line| copied.in_requirement(line))
        {
            add(path);
        }
        let mut bytes_read = 0;
        for list in lists {
            // `uv.lock` is among the lists, and has every path that its project files name.
            if UV_PROJECT_FILES.iter().any(|name| list.ends_with(name)) {
                continue;
            }
            let text = self.current_text(list)?.unwrap_or_default();
            copied.in_file(list, &text, &mut add);
            bytes_read += text.len() as u64;
            if bytes_read > LIST_BYTES_MAX {
                break;
            }
        }
        Ok(packages)
    }

    fn exists(&self, path: &Path) -> bool {
        if let Some(tree) = self.new_snapshot
            && let Some(target) = tree.follow_links(path)
            && !tree.below(&target).is_empty()
        {
            return true;
        }
        self.touched_at(path).is_some()
    }

    /// The files of a package that no snapshot has, because it is ignored or outside the project. A
    /// package that cannot be listed, such as a wheel, counts as one file.
    fn unrecorded_sources(&self, package: &Path) -> Vec<PathBuf> {
        match self
            .working_tree
            .map(|root| sources_on_disk(&root.join(package)))
        {
            Some(Ok(sources)) => sources.iter().map(|source| package.join(source)).collect(),
            _ => vec![package.to_owned()],
        }
    }

    /// A list, and those that accompany it: the lockfile of a script, the project files of
    /// `uv.lock`, or the includes of a requirements file.
    fn package_lists(&self, root_list: PathBuf) -> Result<SortedSet<PathBuf>, Error> {
        let mut files = SortedSet::from([root_list.clone()]);
        if package_files::is_script(&root_list) {
            files.insert(package_files::script_lock(&root_list));
        } else if root_list.ends_with(UV_LOCK) {
            files.extend(UV_PROJECT_FILES.map(|name| root_list.with_file_name(name)));
        } else {
            self.add_includes(root_list, &mut files)?;
        }
        Ok(files)
    }

    /// Stops at the limits beyond which a worker builds no environment.
    fn add_includes(&self, list: PathBuf, files: &mut SortedSet<PathBuf>) -> Result<(), Error> {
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

    fn change_of(&mut self, file: &Path, step: &NodeRecord) -> Result<Option<ChangeKind>, Error> {
        let earlier = self.earlier_snapshots.get(self.run.snapshot_of(step))?;
        let versions = match (earlier.as_deref(), self.new_snapshot) {
            (Some(old), Some(new)) => [old.resolve_file(file), new.resolve_file(file)],
            _ => [None, None],
        };
        let is_modified = match versions {
            [None, Some(_)] => return Ok(Some(ChangeKind::Added)),
            [Some(_), None] => return Ok(Some(ChangeKind::Removed)),
            [Some(old), Some(new)] if old.hash == new.hash => false,
            // Only the header of a script declares packages; edits to its code do not count here.
            [Some(old), Some(new)] if package_files::is_script(file) => {
                self.header_hash(old)? != self.header_hash(new)?
            }
            [Some(_), Some(_)] => true,
            [None, None] => self.was_touched_since(file, *period_of(step).start()),
        };
        Ok(is_modified.then_some(ChangeKind::Modified))
    }

    /// No snapshot has a file that is ignored or outside the project, so only its time is known.
    fn was_touched_since(&self, file: &Path, time: WallTime) -> bool {
        self.touched_at(file)
            .is_some_and(|touched_at| touched_at > time)
    }

    /// When a file in the working tree last changed. None if it does not exist, and on a cluster.
    fn touched_at(&self, file: &Path) -> Option<WallTime> {
        let metadata = fs::metadata(self.working_tree?.join(file)).ok()?;
        let micros = metadata.ctime() * 1_000_000 + metadata.ctime_nsec() / 1_000;
        Some(WallTime(micros))
    }

    /// The hash of a script's header, or of the whole script if the header cannot be read.
    fn header_hash(&mut self, script: &FileContent) -> Result<Digest, Error> {
        if let Some(known) = self.header_hashes.get(&script.hash) {
            return Ok(*known);
        }
        let text = self.stored_text(script)?;
        let header = text.as_deref().and_then(script_metadata::extract);
        let hash = header.map_or(script.hash, |header| Digest::of(header.as_bytes()));
        self.header_hashes.insert(script.hash, hash);
        Ok(hash)
    }

    fn current_text(&self, file: &Path) -> Result<Option<String>, Error> {
        if let Some(content) = self.new_snapshot.and_then(|tree| tree.resolve_file(file))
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
