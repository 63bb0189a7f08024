//! Workspaces: the directories in which trials run, with the blob store and projects behind them.
//!
//! A trial runs either in the user's project directory, or in a private workspace that is named
//! after its lease. `Workspaces` is the state that the staging threads share. `prepare` runs before
//! the process starts, and `publish` stores its files after it has ended. Sibling modules add
//! further methods.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use dagmar_environment::host::error_text::{error_text, single_line};
use dagmar_environment::host::limits::LOAD_TIMEOUT;
use dagmar_environment::host::remove_dir::remove_or_warn;
use dagmar_environment::host::run_as;
use dagmar_environment::host::step_socket::AttemptPermits;
use dagmar_environment::python::virtual_environment::{
    self, ResolvedEnvironment, VirtualEnvironment,
};
use dagmar_environment::task::location::task_directory;
use dagmar_environment::task::secret_cache::SecretCaches;
use dagmar_environment::task::secrets::mask_text;
use dagmar_storage::bucket::BucketReader;
use dagmar_storage::disk_space::Footprint;
use dagmar_storage::trace::FileHashes;
use dagmar_storage::tree::{ContentReader, Existing, Tree, Unpacker, stays_inside};
use dagmar_storage::{
    BlobSource, BlobStore, Download, LoadBudget, StoredItems, artifact_mtime, code_snapshot,
};
use dagmar_supervisor::sync::lock;
use dagmar_types::artifact::PathPattern;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{Catalog, Task};
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::large_value;
use dagmar_types::lease::{ExitReason, Outcome, StartTrial, TrialStatus};
use dagmar_types::limits::{LOADED_BYTES_MAX, OUTCOME_BYTES_MAX};
use dagmar_types::map_items::ItemCatalog;
use dagmar_types::metadata::MetadataFields;
use dagmar_types::scratch_files::ScratchBudget;

use super::attempts::{Attempt, AttemptTable, PUT_LINKS_SUBDIR};
use super::bytecode::{BytecodeKey, KeptBytecode};
use super::cache::{CacheState, OUTCOME_RESERVE_BYTES};
use super::catalog_put::{OutputWriter, PutSource};
use super::changed_files::Changes;
use super::checkpoints::Checkpoints;
use super::environment_records::Recordings;
use super::fetching::{Fetches, StorageSettings};
use super::matches::Matches;
use super::outages::{StoreWaits, is_outage};
use super::project_copy::ProjectCopy;
use super::replaced_files::ReplacedFiles;
use super::returned_data::ReturnedDataWriter;
use super::shared_inputs::{InputGuard, SharedInputs};
use super::spare_copies::SpareCopies;
use super::{
    EndedTrial, RemoteStore, Workspace, catalog_put, changed_files, large_values, returned_data,
    select_artifacts, unstored_files,
};

/// How many projects are remembered as verified. Beyond that, all are verified again.
const VERIFIED_PROJECTS_MAX: usize = 16;

/// A project, once all of its files are in the local store. The lock is held while they are
/// fetched.
type FetchedProject = Arc<Mutex<Option<Arc<Tree>>>>;

/// The trial of a workspace.
pub fn trial_of(path: &Path) -> Option<Fence> {
    let name = path.file_name()?.to_str()?;
    name.parse().ok().map(Fence)
}

/// The workspace of a trial, and the copy of the project that it is.
pub struct PreparedWorkspace {
    pub(crate) path: PathBuf,
    pub(crate) copy: Option<Box<ProjectCopy>>,
    pub(crate) python: Box<ResolvedEnvironment>,
    pub(crate) bytecode: Option<BytecodeKey>,
}

impl PreparedWorkspace {
    /// A workspace without a copy of the project.
    pub fn new(path: PathBuf, python: ResolvedEnvironment) -> PreparedWorkspace {
        PreparedWorkspace {
            path,
            copy: None,
            python: Box::new(python),
            bytecode: None,
        }
    }
}

/// The places outside of its working directory from which an ended trial may store files.
struct ExtraSources {
    scratch: PathBuf,
    /// The canonical form of `scratch`; None if the step has replaced it with a link.
    own_scratch: Option<PathBuf>,
    /// Hard links to the files that the step's code has put.
    preserved: Option<PathBuf>,
    inputs: Vec<InputGuard>,
    /// The canonical paths of `inputs`.
    input_paths: Vec<PathBuf>,
}

impl ExtraSources {
    fn resolve(scratch: PathBuf, inputs: Vec<InputGuard>) -> ExtraSources {
        // The step may have replaced either directory with a link, to make the worker store files
        // of the host that the step's container cannot see.
        let preserved = scratch.join(PUT_LINKS_SUBDIR).canonicalize().ok();
        let own_scratch = match scratch.canonicalize() {
            Ok(canonical) if !scratch.is_symlink() => Some(canonical),
            _ => None,
        };
        let preserved = match (preserved, &own_scratch) {
            (Some(path), Some(own_scratch)) if path.starts_with(own_scratch) => Some(path),
            _ => None,
        };

        let input_paths = inputs
            .iter()
            .flat_map(|input| input.path.canonicalize())
            .collect();
        ExtraSources {
            scratch,
            own_scratch,
            preserved,
            inputs,
            input_paths,
        }
    }
}

/// The part of the stages that their threads share.
pub struct Workspaces {
    /// The directory of trials without a workspace.
    pub(super) root: PathBuf,
    pub(crate) directory: PathBuf,
    pub(super) blobs: PathBuf,
    /// Opened when the first trial needs it.
    store: OnceLock<BlobStore>,
    /// None: the local store is the only one, and trials without a project run in place.
    pub(super) remote: Option<Box<dyn RemoteStore>>,
    /// The limit of the local store, if it is a cache.
    pub(super) cache_bytes_max: AtomicU64,
    pub(super) min_free_bytes: Option<u64>,
    pub(super) replays: Arc<super::replay::Replays>,
    pub(super) buckets: BucketReader,
    fetches: Fetches,
    /// None in a local run, which shares its memory with no other user.
    load_budget: Option<Arc<LoadBudget>>,
    pub(super) cache: CacheState,
    pub(super) attempts: AttemptTable,
    pub(super) checkpoints: Checkpoints,
    /// Used only without a `remote`, which has the budget of its runs.
    pub(super) scratch_budget: Mutex<ScratchBudget>,
    pub(super) inputs: SharedInputs,
    pub(super) recordings: Recordings,
    /// The hashes of the artifacts in `root`, so that `get` need not read the unchanged ones.
    artifact_hashes: FileHashes,
    /// The verified projects, by code snapshot. Cleared by operations that remove blobs.
    projects: Mutex<HashMap<Digest, FetchedProject>>,
    pub(crate) secret_caches: Arc<SecretCaches>,
    pub(super) fetching_threads: AttemptPermits,
    /// Variables that trials inherit, and those with secrets.
    pub(crate) environment: OnceLock<Vec<(OsString, OsString)>>,
    pub(super) spare_copies: SpareCopies,
    pub(super) bytecode: KeptBytecode,
    pub(super) store_waits: StoreWaits,
    /// Set when the workspaces are left to the next daemon.
    is_detached: AtomicBool,
}

impl Workspaces {
    /// For a local run of the project in `root`.
    pub fn in_place(root: &Path, workspaces: &Path, blobs: &Path) -> Workspaces {
        Workspaces::new(root, workspaces, blobs, StorageSettings::single_user())
    }

    fn new(root: &Path, workspaces: &Path, blobs: &Path, settings: StorageSettings) -> Workspaces {
        Workspaces {
            root: root.to_owned(),
            directory: workspaces.to_owned(),
            blobs: blobs.to_owned(),
            store: OnceLock::new(),
            remote: None,
            cache_bytes_max: settings.cache_bytes_max.into(),
            min_free_bytes: settings.min_free_bytes,
            replays: Default::default(),
            buckets: BucketReader::new(settings.allowed_inputs),
            fetches: Fetches::default(),
            load_budget: None,
            cache: CacheState::default(),
            attempts: AttemptTable::new(workspaces.with_file_name("scratch")),
            checkpoints: Checkpoints::default(),
            scratch_budget: Mutex::default(),
            inputs: SharedInputs::new(
                workspaces.with_file_name("inputs"),
                settings.cache_bytes_max,
            ),
            recordings: Recordings::default(),
            artifact_hashes: FileHashes::default(),
            projects: Mutex::default(),
            secret_caches: Arc::new(SecretCaches::new(settings.secrets)),
            fetching_threads: AttemptPermits::default(),
            environment: OnceLock::new(),
            spare_copies: SpareCopies::new(),
            bytecode: KeptBytecode::default(),
            store_waits: StoreWaits::default(),
            is_detached: AtomicBool::new(false),
        }
    }

    /// For the worker of a cluster, on which every trial gets a workspace below `directory`.
    pub fn isolated(
        directory: &Path,
        blobs: &Path,
        remote: Box<dyn RemoteStore>,
        settings: StorageSettings,
    ) -> Result<Workspaces, Error> {
        let workspaces = Workspaces::new(directory, directory, blobs, settings);

        let memos = workspaces.cache.memos.clone();
        let replays = workspaces.replays.clone();
        let reclaim = move || {
            memos.clear();
            replays.clear();
        };
        let load_budget = Some(LoadBudget::new(
            LOADED_BYTES_MAX,
            LOAD_TIMEOUT.as_std(),
            reclaim,
        ));

        let workspaces = Workspaces {
            remote: Some(remote),
            load_budget,
            ..workspaces
        };
        // Open the store now, so that a problem with it is reported at startup.
        workspaces.store()?;
        Ok(workspaces)
    }

    /// The variables in `environment`; none until it is set.
    pub(super) fn worker_variables(&self) -> &[(OsString, OsString)] {
        self.environment.get().map_or(&[], Vec::as_slice)
    }

    /// Whether a trial runs in the user's project directory instead of a workspace.
    pub fn is_in_place(&self, start: &StartTrial) -> bool {
        self.remote.is_none() && start.code_snapshot.is_none()
    }

    /// The directory of a trial that has one of its own.
    pub fn workspace_of(&self, fence: Fence) -> PathBuf {
        self.directory.join(fence.to_string())
    }

    /// The paths of all entries in the workspaces directory, including spare copies.
    pub fn list(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.directory)
            .into_iter()
            .flatten()
            .flatten();
        entries.map(|entry| entry.path()).collect()
    }

    pub fn remove(&self, path: &Path) {
        if !self.is_detached() {
            remove_or_warn(path);
        }
    }

    /// Whether the texts of large values have to come from another store first.
    pub fn needs_large_values(&self, start: &StartTrial) -> bool {
        self.remote.is_some() && !large_value::references_in_scope(&start.scope).is_empty()
    }

    /// The text of a large value, which is in the local store.
    pub fn read_large_value(&self, digest: Digest) -> Result<String, Error> {
        match self
            .store()
            .and_then(|store| StoredItems(store).large_value(digest))
        {
            // The value may have been evicted. `Busy` returns the trial instead of failing it, and
            // its next start fetches the value again.
            Err(error) if self.remote.is_some() && error.code != Code::BadProject => {
                Err(Error::new(Code::Busy, error.to_string()))
            }
            read => read,
        }
    }

    /// Leaves all workspaces to the next daemon.
    pub fn detach(&self) {
        self.is_detached.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_detached(&self) -> bool {
        self.is_detached.load(Ordering::Relaxed)
    }

    pub(super) fn store(&self) -> Result<&BlobStore, Error> {
        if let Some(store) = self.store.get() {
            return Ok(store);
        }
        let opened = match self.remote {
            None => BlobStore::open(&self.blobs)?,
            Some(_) => {
                BlobStore::open_cache(&self.blobs, self.cache_bytes_max.load(Ordering::Relaxed))?
            }
        };
        Ok(self.store.get_or_init(|| opened))
    }

    /// Fetches a trial's project and input files. Returns its workspace; None if it runs in place.
    pub fn prepare(&self, start: &StartTrial) -> Result<Option<PreparedWorkspace>, Error> {
        let environment = self.worker_variables();
        if self.is_in_place(start) {
            self.secret_caches
                .for_trial(start)
                .fetch_missing(&start.task, &self.root, environment);
            self.get_inputs(start, &self.root)?;
            return Ok(None);
        }

        let path = self.workspace_of(start.fence);
        if let Some(working_dir) = &start.task.environment.working_dir
            && !stays_inside(Path::new(""), Path::new(working_dir))
        {
            let message = format!("`working_dir: {working_dir}` is outside the project");
            return Err(Error::new(Code::BadProject, message)
                .with_detail("each step runs in a copy of the project and cannot leave it"));
        }

        // Such a trial needs no copy of the project, and `path` stays unused.
        if let Some(directory) = self.shared_directory(start) {
            self.get_inputs(start, &directory)?;
            let secrets = self.secret_caches.for_trial(start);
            secrets.fetch_missing(&start.task, &directory, environment);
            let python = self.virtual_environment(&start.task, &directory);
            return Ok(Some(PreparedWorkspace::new(path, python)));
        }

        let copy = self
            .fill_workspace(start, &path)
            .inspect_err(|_| self.remove(&path))?;
        let python = self.virtual_environment(&start.task, &path);
        let workspace = PreparedWorkspace::new(path, python);
        Ok(Some(PreparedWorkspace { copy, ..workspace }))
    }

    /// Creates a workspace with the project and the artifacts of a trial, and fetches its secrets.
    fn fill_workspace(
        &self,
        start: &StartTrial,
        path: &Path,
    ) -> Result<Option<Box<ProjectCopy>>, Error> {
        let copy = match start.code_snapshot {
            Some(code) => {
                let copy = self.copy_to(code, path)?;
                let base_dir = &start.task.environment.base_dir;
                let lacks_base_dir = !path.join(base_dir).is_dir();
                let outdated = changed_files::outdated(&copy.snapshot, start);
                if lacks_base_dir || !start.task.catalog.get.is_empty() || !outdated.is_empty() {
                    copy.lock_out_task_user()
                        .and_then(|()| changed_files::remove(&outdated, path))
                        .map_err(|error| Error::storage("write to", path, &error))?;
                    code_snapshot::create_base_dir(self.store()?, path, base_dir)?;
                }
                drop(outdated);
                Some(Box::new(copy))
            }
            None => {
                fs::create_dir_all(path).map_err(|error| Error::storage("make", path, &error))?;
                None
            }
        };
        self.get_inputs(start, path)?;

        if let Some(user) = run_as::current() {
            user.chown_tree(path)
                .map_err(|error| Error::storage("give", path, &error))?;
        }
        let secrets = self.secret_caches.for_trial(start);
        secrets.fetch_missing(&start.task, path, self.worker_variables());
        Ok(copy)
    }

    /// Resolves the virtual environment of a task. Call it only on a stage thread: the submitter
    /// decides how much there is to read.
    pub(super) fn virtual_environment(&self, task: &Task, workspace: &Path) -> ResolvedEnvironment {
        let environment = self.worker_variables();
        let fallback = self.directory.parent().unwrap_or(workspace);
        let cache_dir = virtual_environment::cache_dir(environment, fallback);
        let is_copy = true;
        VirtualEnvironment::for_task(task, workspace, is_copy, &cache_dir)
    }

    fn get_inputs(&self, start: &StartTrial, base: &Path) -> Result<(), Error> {
        // Without a remote store, large values are already local.
        if self.remote.is_some() {
            self.ensure_local(large_value::references_in_scope(&start.scope))?;
        }
        let catalog = &start.task.catalog;
        let is_in_place = self.is_in_place(start);
        if catalog.get.is_empty() {
            return Ok(());
        }

        let directory = task_directory(&start.task, base);
        // A pattern that matches no artifact may still match a file in the copy of the project.
        let exists_locally = |pattern: &PathPattern| {
            !is_in_place
                && Matches::new(pattern, &directory)
                    .is_ok_and(|mut matches| matches.next().is_some())
        };
        let replaced = ReplacedFiles::new(&self.root, self.store()?, &start.name.run_id);
        let save = |name: &Path, location: &Path| replaced.save(name, location);
        let unpacker = if is_in_place {
            Unpacker {
                before_replacing: Some(&save),
                hashes: Some(&self.artifact_hashes),
                ..Unpacker::new(self, Existing::ReplaceFiles)
            }
        } else {
            Unpacker {
                modified: Some(artifact_mtime()),
                ..Unpacker::new(self, Existing::ReplaceAll)
            }
        };

        let selected = select_artifacts(self, catalog, &start.scope.artifacts(), &exists_locally)?;
        self.prefetch_trees(&selected)?;
        for tree in &selected {
            unpacker.unpack(tree, &directory)?;
        }
        Ok(())
    }

    /// Stores the artifacts of an ended trial and adds them to its outcome, with a note on unstored
    /// files. `is_awaited` becomes false when the trial is abandoned. `on_upload` is given the size
    /// of the files, if the trial is about to send anything to a remote store.
    pub fn publish(
        &self,
        mut outcome: Outcome,
        ended: &EndedTrial,
        is_awaited: &AtomicBool,
        on_upload: &dyn Fn(u64),
    ) -> Outcome {
        self.publish_environment(&mut outcome, is_awaited);
        let mut catalog = ended.task.catalog.clone();
        if !outcome.metadata.requested_files.is_empty() {
            catalog
                .put
                .extend(std::mem::take(&mut outcome.metadata.requested_files));
        }
        let attempt = self.attempts.get(outcome.fence);
        if attempt.is_some_and(|attempt| !attempt.start.gives_result()) {
            catalog.put.clear();
        }

        let changed = self.find_changed_files(&mut outcome, ended);

        // Besides the upload, checking and storing the outputs may have to fetch listings.
        let stored = self.repeat_during_outage(is_awaited, || {
            self.store_outputs(outcome.clone(), ended, &catalog, is_awaited, on_upload)
        });
        match stored {
            Ok(mut outcome) => {
                if let Some(changed) = changed {
                    changed.report(&mut outcome, &ended.task);
                }
                outcome
            }
            // The step's own failure is more informative.
            Err(_) if outcome.status != TrialStatus::Succeeded => outcome,
            Err(error) => {
                let text = error_text("cannot store artifacts", &error);
                let metadata = MetadataFields {
                    environment: outcome.metadata.environment,
                    ..MetadataFields::default()
                };
                Outcome {
                    status: TrialStatus::Failed(ExitReason::InvalidOutput),
                    outputs: Vec::new(),
                    artifacts: Vec::new(),
                    metadata: metadata.into(),
                    last_lines: mask_text(ended.masks.as_deref(), &text).into(),
                    ..outcome
                }
            }
        }
    }

    /// Finds the project files that a trial has changed, and explains a failure with those that
    /// earlier steps have changed. This must precede `put`, which may move files away.
    fn find_changed_files(&self, outcome: &mut Outcome, ended: &EndedTrial) -> Option<Changes> {
        let workspace = ended.workspace.as_ref()?;
        if workspace.is_pristine {
            return None;
        }
        let attempt = self.attempts.get(outcome.fence)?;
        let start = &attempt.start;
        let snapshot = match workspace.snapshot() {
            Some(snapshot) => snapshot,
            // An earlier daemon has made the workspace.
            None => self.project(start.code_snapshot?).ok()?,
        };

        let root = workspace.path();
        run_as::impersonate(|| {
            if outcome.status != TrialStatus::Succeeded {
                let outdated = changed_files::outdated(&snapshot, start);
                changed_files::explain_failure(outcome, &outdated, root);
            }
            start
                .gives_result()
                .then(|| Changes::in_copy(start, snapshot, root))
        })
    }

    fn store_outputs(
        &self,
        mut outcome: Outcome,
        ended: &EndedTrial,
        catalog: &Catalog,
        is_awaited: &AtomicBool,
        on_upload: &dyn Fn(u64),
    ) -> Result<Outcome, Error> {
        catalog_put::mask_notebook(ended)?;
        let has_succeeded = outcome.status == TrialStatus::Succeeded;
        let attempt = self.attempts.get(outcome.fence);
        let inputs = attempt
            .as_ref()
            .map(|attempt| attempt.inputs())
            .unwrap_or_default();
        self.check_used_inputs(&inputs, ended, &mut outcome)?;

        let sources = ExtraSources::resolve(self.attempts.scratch_dir(outcome.fence), inputs);
        let workspace = ended.workspace.as_ref();
        let snapshot = workspace.and_then(Workspace::snapshot);
        // A resident process still uses the files in its directory, and not all are the step's.
        let private =
            workspace.filter(|workspace| !workspace.keeps_files() && !workspace.is_pristine);
        let store = self.store()?;
        let recorder = if workspace.is_none() && !catalog.put.is_empty() {
            // Without it, a later `get` hashes the files again.
            self.artifact_hashes.recorder(store.root()).ok()
        } else {
            None
        };
        let step = PutSource {
            directory: &ended.directory,
            has_succeeded,
            project: workspace.map(Workspace::path).zip(snapshot.as_deref()),
            disposable: private.map(Workspace::path),
            preserved: sources.preserved.as_deref(),
            inputs: &sources.input_paths,
            masks: ended.masks.as_deref(),
            recorder: recorder.as_ref(),
        };

        let mut writer = OutputWriter::new(store);
        let artifacts = writer.put(catalog, &step)?;
        let returned = if let Some(attempt) = &attempt {
            self.store_returned(&mut writer, attempt, ended, step, &sources, &mut outcome)?
        } else {
            HashSet::new()
        };
        large_values::offload(&mut writer, &mut outcome.outputs, outcome.metadata.bytes(0))?;
        outcome.artifacts = artifacts;

        if !can_be_recorded(&outcome, &ended.task) {
            let message = "the step has too many outputs to record";
            return Err(Error::new(Code::BadProject, message).with_help(
                "putting one directory instead of each file, and combining the values into one \
                 JSON object",
            ));
        }
        if private.is_some() {
            note_unstored_files(&mut outcome, ended, catalog, &returned);
        }

        outcome.outputs.sort_by(|a, b| a.name.cmp(&b.name));
        // Commit only now: a blob that no outcome names would outlive its run.
        let blobs = writer.commit()?;
        if self.remote.is_some() && (!blobs.is_empty() || ended.task.is_traced()) {
            on_upload(store.sizes(&blobs).iter().map(|(_, size)| size).sum());
        }
        self.upload(outcome.fence, &blobs, is_awaited)?;
        Ok(outcome)
    }

    /// A modified input fails a step that has succeeded, and is added to the error of any other.
    fn check_used_inputs(
        &self,
        inputs: &[InputGuard],
        ended: &EndedTrial,
        outcome: &mut Outcome,
    ) -> Result<(), Error> {
        let first_error = inputs
            .iter()
            .find_map(|input| self.check_input(input).err());
        let Some(error) = first_error else {
            return Ok(());
        };
        if outcome.status == TrialStatus::Succeeded {
            return Err(error);
        }

        // Steps share their inputs, so a change by another step may be why this one failed.
        let text = mask_text(ended.masks.as_deref(), &single_line(&error));
        outcome.last_lines = format!("{}\n{text}", outcome.last_lines.trim_end())
            .trim_start()
            .into();
        Ok(())
    }

    /// Stores the data that the outputs name, and leaves references in its place. Returns the
    /// canonical paths of that data.
    fn store_returned(
        &self,
        writer: &mut OutputWriter<'_>,
        attempt: &Attempt,
        ended: &EndedTrial,
        step: PutSource<'_>,
        sources: &ExtraSources,
        outcome: &mut Outcome,
    ) -> Result<HashSet<PathBuf>, Error> {
        let task = &*ended.task;
        let kinds = &*attempt.start.kinds;
        returned_data::restore_references(task, kinds, &sources.inputs, &mut outcome.outputs);
        let has_data = returned_data::returns_data(task)
            || outcome
                .outputs
                .iter()
                .any(|output| returned_data::names_data(output, kinds));
        if !has_data {
            return Ok(HashSet::new());
        }

        let allowed = self.returnable_dirs(attempt, ended, sources);
        let returner = ReturnedDataWriter {
            workspaces: self,
            fence: outcome.fence,
            task,
            kinds,
            step,
            scratch: &sources.scratch,
            has_ended: true,
            inputs: &sources.inputs,
            allowed: &allowed,
            listings: Default::default(),
            stored_paths: Default::default(),
            stored_objects: Default::default(),
        };
        returner.store(writer, &mut outcome.outputs)?;
        Ok(returner.stored_paths.into_inner())
    }

    /// The canonical paths below which a step's outputs may name files.
    fn returnable_dirs(
        &self,
        attempt: &Attempt,
        ended: &EndedTrial,
        sources: &ExtraSources,
    ) -> Vec<PathBuf> {
        let mut own = match &ended.workspace {
            Some(workspace) => vec![workspace.path()],
            None if self.remote.is_some() => vec![&*ended.directory],
            None => vec![&*self.root, &*ended.directory],
        };
        if !attempt.checkpoint.path().is_symlink() {
            own.push(attempt.checkpoint.path());
        }
        own.into_iter()
            .flat_map(Path::canonicalize)
            .chain(sources.own_scratch.clone())
            .chain(sources.input_paths.iter().cloned())
            .collect()
    }

    /// Uploads blobs to the remote store, if there is one.
    pub(super) fn upload(
        &self,
        fence: Fence,
        blobs: &[Digest],
        is_awaited: &AtomicBool,
    ) -> Result<(), Error> {
        let Some(remote) = &self.remote else {
            return Ok(());
        };
        if blobs.is_empty() {
            return Ok(());
        }

        let store = self.store()?;
        self.wait_for_store(is_awaited, || remote.send(fence, store, blobs))
    }

    /// Removes blobs and the files unpacked from them. Returns whether all blobs are gone: unless
    /// the worker is idle, recently used ones stay.
    pub fn purge(&self, blobs: &[Digest], is_idle: bool) -> Result<bool, Error> {
        // Bytecode, spare copies and shared inputs may hold the content of these blobs.
        lock(&self.projects).clear();
        self.bytecode.clear();
        self.clear_spare_copies();
        self.inputs.evict(u64::MAX);
        let store = self.store()?;
        if is_idle {
            store.remove(blobs)?;
            Ok(true)
        } else {
            store.remove_unused(blobs)
        }
    }

    pub(super) fn resize_caches(&self) -> Result<(), Error> {
        let bytes_max = self.cache_bytes_max.load(Ordering::Relaxed);
        lock(&self.projects).clear();
        self.inputs.resize(bytes_max);
        self.store()?.resize(bytes_max)
    }

    pub fn evict_caches(&self, bytes: u64) -> Result<(), Error> {
        lock(&self.projects).clear();
        self.clear_spare_copies();
        // Evict inputs first. They can be unpacked again without a download, and removing a blob
        // frees nothing while an input is a hard link to it.
        self.inputs.evict(bytes);
        self.store()?.evict(bytes)
    }

    /// Whether a project's files are local and unaffected by any removal since.
    pub(super) fn is_verified(&self, code: Digest) -> bool {
        lock(&self.projects).contains_key(&code)
    }

    /// Forces a project's files to be verified before their next use.
    pub(super) fn invalidate(&self, code: Digest) {
        lock(&self.projects).remove(&code);
    }

    /// The listing of a project, whose files are fetched with it.
    pub(super) fn project(&self, code: Digest) -> Result<Arc<Tree>, Error> {
        let entry = {
            let mut projects = lock(&self.projects);
            if projects.len() >= VERIFIED_PROJECTS_MAX && !projects.contains_key(&code) {
                projects.clear();
            }
            projects.entry(code).or_default().clone()
        };
        let mut fetched = lock(&entry);
        if let Some(snapshot) = &*fetched {
            return Ok(snapshot.clone());
        }

        let snapshot = if self.remote.is_some() {
            code_snapshot::load_within_limits(self, code)?
        } else {
            code_snapshot::with_available_files(self, code_snapshot::load(self, code)?)?
        };
        ContentReader::new(self).prefetch(snapshot.files().map(|(_, content)| content))?;
        Ok(fetched.insert(Arc::new(snapshot)).clone())
    }

    /// Fetches blobs that are missing or damaged: after a power failure the end of a file may be
    /// missing.
    pub(super) fn ensure_local(
        &self,
        blobs: impl IntoIterator<Item = Digest>,
    ) -> Result<(), Error> {
        let store = self.store()?;
        let Some(remote) = &self.remote else {
            for blob in blobs {
                store.read(blob)?;
            }
            return Ok(());
        };
        let is_missing = |blob: &Digest| store.read(*blob).is_err();
        self.fetches
            .fetch_missing(blobs, is_missing, |missing| remote.fetch(store, missing))
            .map_err(|error| self.store_waits.note_read_error(error))
    }
}

/// The local store, which fetches from the remote one what it lacks.
impl BlobSource for Workspaces {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        let store = self.store()?;
        // A full disk must not evict the blob between its download and the read.
        let _pinned = store.pin(vec![blob]);
        self.ensure_local([blob])?;
        store.read(blob)
    }

    fn load_budget(&self) -> Option<&Arc<LoadBudget>> {
        self.load_budget.as_ref()
    }

    fn prefetch(&self, blobs: &[Digest]) -> Result<(), Error> {
        if self.remote.is_some() {
            self.ensure_local(blobs.iter().copied())
        } else {
            Ok(())
        }
    }

    fn make_room(
        &self,
        dir: &Path,
        files: Footprint,
        blobs: &HashMap<Digest, u64>,
    ) -> Result<(), Error> {
        self.make_room_for(dir, files, blobs)
    }

    fn download(&self, downloads: &[Download]) -> Result<(), Error> {
        self.buckets.download(downloads)
    }
}

/// Whether an outcome is small enough, with what tracing will add to it.
pub(super) fn can_be_recorded(outcome: &Outcome, task: &Task) -> bool {
    let reserved = if task.is_traced() {
        OUTCOME_RESERVE_BYTES
    } else {
        0
    };
    outcome.bytes() + reserved <= OUTCOME_BYTES_MAX
}

/// Lists the files that are lost with the workspace, if the outcome has room for that.
fn note_unstored_files(
    outcome: &mut Outcome,
    ended: &EndedTrial,
    catalog: &Catalog,
    returned: &HashSet<PathBuf>,
) {
    let declared = catalog.put.iter();
    let patterns = Vec::from_iter(declared.flat_map(|text| PathPattern::new(text)));
    let stored = unstored_files::Stored {
        patterns: &patterns,
        returned,
    };
    let summary = run_as::impersonate(|| unstored_files::summary(&ended.directory, stored));
    let Some(mut files) = summary else {
        return;
    };
    for file in &mut files.largest {
        file.path = mask_text(ended.masks.as_deref(), &file.path);
    }
    outcome.metadata.unstored_files = Some(Box::new(files));
    if !can_be_recorded(outcome, &ended.task) {
        outcome.metadata.unstored_files = None;
    }
}

/// Whether a retry may succeed. That includes `Forbidden`, because an operator can restore the
/// rights of this worker.
pub fn is_transient(error: &Error) -> bool {
    is_outage(error) || matches!(error.code, Code::Busy | Code::Forbidden)
}

/// Whether a trial could not be prepared because of this host or its connections. Any other problem
/// is the step's own, such as a file that no step has put, and would be the same on every worker.
pub fn is_staging_failure(error: &Error) -> bool {
    is_transient(error) || matches!(error.code, Code::Storage | Code::Internal)
}
