//! What a worker keeps for each running attempt: its scratch directory and the inputs that it uses.
//!
//! An `Attempt` is shared by the threads that prepare and publish a trial, the executor, and the
//! socket on which the step asks for data. While it exists, its inputs cannot be evicted. Attempts
//! are keyed by fence.

use std::collections::HashMap;
use std::fs::{self, DirBuilder};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Instant;

use dagmar_daemon::clock;
use dagmar_environment::container::MOUNTS_FILE;
use dagmar_environment::host::limits::REQUESTED_PATTERNS_BYTES_MAX;
use dagmar_environment::host::remove_dir::remove_all;
use dagmar_environment::host::{run_as, untrusted_files};
use dagmar_environment::task::environment::{InputPaths, gets_paths, has_placeholders};
use dagmar_environment::task::location::runs_directly;
use dagmar_environment::task::parameters::{self, Parameters, WriteError};
use dagmar_environment::task::value_reader::ValueReader;
use dagmar_environment::task::variables::{
    ADDED_WORK, CHECKPOINT, DATA_SOCKET, DATA_TOKEN, IN_COPY, SCRATCH,
};
use dagmar_storage::{BlobSource, files};
use dagmar_supervisor::masks::Masks;
use dagmar_supervisor::sync::lock;
use dagmar_supervisor::variables::Variables;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::data::{self, DataRef};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{Function, TaskCommand};
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::large_value;
use dagmar_types::lease::{AddedWork, StartTrial};
use dagmar_types::python_objects::has_views;
use dagmar_types::scope::{Scope, ValueView};
use dagmar_types::value::Value;
use serde_json::json;
use tempfile::TempDir;
use tracing::warn;

use super::cache::Miss;
use super::checkpoints::{self, CheckpointDir};
use super::data_socket::DataSocket;
use super::environment_records::Recording;
use super::resident_files::ResidentFiles;
use super::returned_paths::ReturnedPaths;
use super::shared_inputs::InputGuard;
use super::step_channel::{AgentLink, StepChannel, added_work_variable};
use super::workspaces::Workspaces;

/// In a scratch directory: the Python objects that the step has pickled.
pub const OBJECTS_SUBDIR: &str = ".dagmar/objects";
/// In a scratch directory: hard links to the files that the step's code has put, since the code may
/// delete the originals.
pub const PUT_LINKS_SUBDIR: &str = ".dagmar/put";

/// In a scratch directory: the paths of all data of a step that may run on another host, from which
/// the worker's socket is out of reach. A JSON list of replies like those of the socket.
const PROVIDED_FILE: &str = ".dagmar/provided.json";

/// In a scratch directory: the original values of the parameters that hold Python objects. A step
/// that is not a function gets only plain JSON forms of these objects in its parameters. Notebooks
/// and Python scripts read the objects themselves from this file.
const OBJECTS_FILE: &str = ".dagmar/objects.json";

pub(super) const SCRATCH_MODE: u32 = 0o700;
/// Starts the name of a directory that belongs to no attempt: an empty one that is kept for reuse,
/// one that awaits its removal, or a temporary one. The next daemon removes all of them.
const FREE_PREFIX: &str = "free-";
const FREE_DIRS_MAX: usize = 256;

pub struct Attempt {
    pub start: StartTrial,
    /// Its private directory, which may not exist yet.
    pub scratch: PathBuf,
    pub checkpoint: CheckpointDir,
    pub(super) environment: OnceLock<Arc<Recording>>,
    inputs: Mutex<SortedMap<PathBuf, InputGuard>>,
    /// The parameters that refer to data, in the form that `remember_given_values` describes.
    given_values: OnceLock<Parameters>,
    pub(super) requests: Mutex<DataRequests>,
    /// Why the step was not a cache hit.
    pub(super) cache_miss: Mutex<Option<Miss>>,
    /// Why this host could not provide the arguments of the step's function.
    pub(super) staging_failure: OnceLock<Error>,
    /// When those arguments first had to wait for the store.
    pub(super) awaits_store_since: OnceLock<Instant>,
    /// The files of its resident process.
    pub(super) resident: OnceLock<Weak<ResidentFiles>>,
    /// Set before the process starts, if it may add work to its run.
    channel: OnceLock<Box<StepChannel>>,
    /// Whether an earlier daemon has started the process.
    is_adopted: AtomicBool,
}

/// What a traced step has asked for while it ran, which becomes part of its key.
#[derive(Default)]
pub struct DataRequests {
    pub(crate) parameters: SortedSet<String>,
    /// The patterns that `catalog.get` does not cover.
    pub(crate) artifacts: SortedSet<String>,
    pattern_bytes: usize,
}

impl DataRequests {
    pub(super) fn add_pattern(&mut self, pattern: &str) -> Result<(), Error> {
        if self.artifacts.contains(pattern) {
            return Ok(());
        }
        if self.pattern_bytes + pattern.len() > REQUESTED_PATTERNS_BYTES_MAX {
            let limit_mib = REQUESTED_PATTERNS_BYTES_MAX >> 20;
            let message = format!("the names that a traced step fetches exceed {limit_mib} MiB");
            return Err(Error::new(Code::BadProject, message)
                .with_help("a pattern or a directory in `catalog.get`"));
        }
        self.pattern_bytes += pattern.len();
        self.artifacts.insert(pattern.to_owned());
        Ok(())
    }
}

/// The attempts of a worker, from their preparation to their outcome.
pub struct AttemptTable {
    /// The parent of the scratch directories.
    root: PathBuf,
    by_fence: Mutex<HashMap<Fence, Arc<Attempt>>>,
    /// Scratch directories that were left empty. Renaming one is cheaper than making one.
    free: Mutex<Vec<PathBuf>>,
    /// The number for the next name with [`FREE_PREFIX`]. It starts at the current time in
    /// microseconds, so that no name of an earlier daemon is used again.
    next_free_number: AtomicU64,
    /// None if it cannot be opened.
    socket: OnceLock<Option<DataSocket>>,
    agent: OnceLock<AgentLink>,
    pub(super) returned_paths: ReturnedPaths,
}

/// The executor's access to the attempts.
#[derive(Clone)]
pub struct Attempts(pub(super) Arc<Workspaces>);

impl Attempt {
    fn new(start: &StartTrial, table: &AttemptTable) -> Attempt {
        Attempt {
            start: start.clone(),
            scratch: table.scratch_dir(start.fence),
            checkpoint: CheckpointDir::new(&table.root, start),
            environment: OnceLock::new(),
            inputs: Mutex::default(),
            given_values: OnceLock::new(),
            requests: Mutex::default(),
            cache_miss: Mutex::default(),
            staging_failure: OnceLock::new(),
            awaits_store_since: OnceLock::new(),
            resident: OnceLock::new(),
            channel: OnceLock::new(),
            is_adopted: AtomicBool::new(false),
        }
    }

    /// Lets the process add work to its run, if its lease allows that. `project` is the directory
    /// of the project, or the trial's copy of it.
    pub fn prepare_channel(&self, project: &Path, masks: Option<&Masks>) {
        if self.start.added_work.is_some() {
            let channel = StepChannel::new(self.start.fence, project.to_owned(), masks.cloned());
            self.channel.get_or_init(|| Box::new(channel));
        }
    }

    pub(super) fn channel(&self) -> Option<&StepChannel> {
        self.channel.get().map(Box::as_ref)
    }

    /// Whether the result may depend on the results of calls.
    pub(super) fn may_have_awaited_calls(&self) -> bool {
        let Some(AddedWork::Calls { has_earlier_calls }) = self.start.added_work else {
            return false;
        };
        // What the process has asked of an earlier daemon is unknown.
        has_earlier_calls
            || self.is_adopted.load(Ordering::Relaxed)
            || self.channel().is_some_and(StepChannel::was_opened)
    }

    /// The input that is at this path, or contains it.
    pub(super) fn input_at(&self, path: &Path) -> Option<InputGuard> {
        let inputs = lock(&self.inputs);
        path.ancestors()
            .find_map(|ancestor| inputs.get(ancestor).cloned())
    }

    /// Whether there are inputs to check when the step ends.
    pub fn has_inputs(&self) -> bool {
        !lock(&self.inputs).is_empty()
    }

    /// The parameters with which the variables that the step exports are compared.
    pub fn given_parameters(&self) -> Scope {
        let scope = self.start.scope.clone();
        let Some(given_values) = self.given_values.get() else {
            return scope;
        };
        let mut overlay = ValueView::default();
        for (name, value) in given_values {
            overlay = overlay.with(name, 0, value.clone());
        }
        Scope {
            overlay,
            base: Some(Arc::new(scope)),
        }
    }

    /// Lists the inputs that the attempt's container must mount. Each path ends with a NUL byte.
    fn write_mounts_file(&self) -> io::Result<()> {
        let mut paths = Vec::new();
        for input in self.inputs() {
            paths.extend_from_slice(input.path.as_os_str().as_bytes());
            paths.push(b'\0');
        }
        untrusted_files::create(&self.scratch, MOUNTS_FILE)?.write_all(&paths)
    }

    pub(super) fn resident(&self) -> Option<Arc<ResidentFiles>> {
        self.resident.get()?.upgrade()
    }

    pub(super) fn inputs(&self) -> Vec<InputGuard> {
        lock(&self.inputs).values().cloned().collect()
    }

    /// Keeps an input until the attempt ends. If the step asks for an input twice, the first guard
    /// is kept, because a newer guard would not report a modification between the two requests.
    fn hold(&self, guard: InputGuard) {
        lock(&self.inputs)
            .entry(guard.path.clone())
            .or_insert(guard);
    }
}

impl AttemptTable {
    pub fn new(root: PathBuf) -> Self {
        AttemptTable {
            root,
            by_fence: Mutex::default(),
            free: Mutex::default(),
            next_free_number: AtomicU64::new(clock::wall().0.unsigned_abs()),
            socket: OnceLock::new(),
            agent: OnceLock::new(),
            returned_paths: ReturnedPaths::default(),
        }
    }

    pub fn get(&self, fence: Fence) -> Option<Arc<Attempt>> {
        lock(&self.by_fence).get(&fence).cloned()
    }

    /// Only the first call has an effect.
    pub(super) fn link_agent(&self, agent: AgentLink) {
        self.agent.get_or_init(|| agent);
    }

    pub(super) fn agent(&self) -> Option<&AgentLink> {
        self.agent.get()
    }

    /// The files of a set of resident processes, if it has an attempt.
    pub(super) fn resident_files(&self, process_set: u64) -> Option<Arc<ResidentFiles>> {
        let attempts = lock(&self.by_fence);
        let mut all = attempts.values().filter_map(|attempt| attempt.resident());
        all.find(|files| files.process_set == process_set)
    }

    /// The directories of the resident processes that have an attempt.
    pub(super) fn resident_directories(&self) -> Vec<PathBuf> {
        let attempts = lock(&self.by_fence);
        attempts
            .values()
            .filter_map(|attempt| attempt.resident()?.directory.clone())
            .collect()
    }

    pub fn scratch_dir(&self, fence: Fence) -> PathBuf {
        self.root.join(fence.to_string())
    }

    pub(super) fn register(&self, start: &StartTrial) -> Arc<Attempt> {
        lock(&self.by_fence)
            .entry(start.fence)
            .or_insert_with(|| Arc::new(Attempt::new(start, self)))
            .clone()
    }

    pub(super) fn all(&self) -> Vec<Arc<Attempt>> {
        lock(&self.by_fence).values().cloned().collect()
    }

    /// Ends an attempt. Returns its directories that are left to remove.
    pub(super) fn release(&self, fence: Fence) -> Vec<PathBuf> {
        let mut leftovers = Vec::new();
        let attempt = lock(&self.by_fence).remove(&fence);
        if let Some(attempt) = attempt {
            if let Some(channel) = attempt.channel() {
                channel.close();
            }
            leftovers.extend(self.close_checkpoint(&attempt.checkpoint));
        }

        let scratch = self.scratch_dir(fence);
        let Ok(is_reusable) = is_pristine(&scratch) else {
            // An attempt that never started may have no scratch directory.
            return leftovers;
        };
        let was_recycled = is_reusable && self.recycle(&scratch);
        if !was_recycled {
            leftovers.push(scratch);
        }
        leftovers
    }

    /// Keeps an empty directory for another attempt. Returns false if it is still at its path.
    pub(super) fn recycle(&self, directory: &Path) -> bool {
        let mut free = lock(&self.free);
        if free.len() < FREE_DIRS_MAX
            && let Some(renamed) = self.move_aside(directory)
        {
            free.push(renamed);
            return true;
        }
        false
    }

    /// Renames a path to one that the next daemon removes, and returns that.
    pub(super) fn move_aside(&self, path: &Path) -> Option<PathBuf> {
        let number = self.next_free_number.fetch_add(1, Ordering::Relaxed);
        let renamed = self.root.join(format!("{FREE_PREFIX}{number}"));
        fs::rename(path, &renamed).ok()?;
        Some(renamed)
    }

    /// A directory that only the worker can enter, on the file system of the scratch directories.
    pub(super) fn temporary_dir(&self) -> Result<TempDir, Error> {
        files::create_dir_all(&self.root)?;
        tempfile::Builder::new()
            .prefix(FREE_PREFIX)
            .permissions(fs::Permissions::from_mode(SCRATCH_MODE))
            .tempdir_in(&self.root)
            .map_err(|error| Error::storage("write to", &self.root, &error))
    }

    /// Forgets the attempts of an earlier daemon that no longer run, and returns the directories to
    /// remove.
    pub(super) fn forget_stale(&self, is_running: impl Fn(Fence) -> bool) -> Vec<PathBuf> {
        lock(&self.by_fence).retain(|fence, _| is_running(*fence));
        let entries = Vec::from_iter(fs::read_dir(&self.root).into_iter().flatten().flatten());
        let mut stale = Vec::new();
        for entry in entries {
            let name = entry.file_name().to_string_lossy().into_owned();
            let has_ended = name.parse().is_ok_and(|fence| !is_running(Fence(fence)));
            if has_ended || name.starts_with(FREE_PREFIX) {
                stale.push(entry.path());
            } else if self.is_stale_checkpoint(&entry.path()) {
                // The next attempt may need this path before the removal has happened.
                stale.extend(self.move_aside(&entry.path()));
            }
        }
        stale
    }

    fn create_scratch(&self, scratch: &Path) -> io::Result<()> {
        if scratch.exists() {
            return Ok(());
        }
        self.create_private_dir(scratch)
    }

    /// Creates an empty directory of the task user.
    pub(super) fn create_private_dir(&self, path: &Path) -> io::Result<()> {
        let free = lock(&self.free).pop();
        if let Some(free) = free
            && fs::rename(free, path).is_ok()
        {
            // Other steps could write there while it was free.
            if is_pristine(path)? {
                return Ok(());
            }
            remove_all(path)?;
        }

        fs::create_dir_all(&self.root)?;
        DirBuilder::new()
            .recursive(true)
            .mode(SCRATCH_MODE)
            .create(path)?;
        if let Some(user) = run_as::current() {
            lchown(path, Some(user.uid), Some(user.gid))?;
        }
        Ok(())
    }
}

/// Whether a scratch directory is as good as a new one.
fn is_pristine(scratch: &Path) -> io::Result<bool> {
    let metadata = fs::symlink_metadata(scratch)?;
    Ok(metadata.is_dir()
        && metadata.mode() & 0o777 == SCRATCH_MODE
        && fs::read_dir(scratch).is_ok_and(|mut entries| entries.next().is_none()))
}

impl Attempts {
    /// Creates the directories of a trial that is about to start, and adds its variables.
    pub fn begin(&self, start: &StartTrial, variables: &mut Variables) -> io::Result<Arc<Attempt>> {
        let table = &self.0.attempts;
        let attempt = table.register(start);
        let scratch = table.scratch_dir(start.fence);
        table.create_scratch(&scratch)?;
        variables.set(SCRATCH, scratch.as_os_str().as_bytes());

        checkpoints::start_saving(&self.0)?;
        table.open_checkpoint(&attempt.checkpoint)?;
        variables.set(CHECKPOINT, attempt.checkpoint.path().as_os_str().as_bytes());

        if let Some(socket) = self.get_or_open_socket() {
            variables.set(DATA_SOCKET, socket.path().as_os_str().as_bytes());
            variables.set(DATA_TOKEN, socket.token(start.fence).as_bytes());
            if let Some(work) = added_work_variable(start) {
                variables.set(ADDED_WORK, work.as_bytes());
            }
        }
        if !self.0.is_in_place(start) {
            variables.set(IN_COPY, b"1");
        }

        if start.task.environment.container.is_some() && attempt.has_inputs() {
            attempt.write_mounts_file()?;
        }
        Ok(attempt)
    }

    /// Takes over a trial of an earlier daemon, with all inputs that it may have asked for.
    pub fn adopt(&self, start: &StartTrial) -> Arc<Attempt> {
        let workspaces = &self.0;
        let attempt = self.0.attempts.register(start);
        attempt.checkpoint.adopt();
        attempt.is_adopted.store(true, Ordering::Relaxed);
        let values = if gets_paths(&start.task) {
            parameters_with_data(start)
        } else {
            // A function can have asked the socket for any value in its scope.
            start.scope.flatten()
        };

        let reader = workspaces.value_reader(start);
        // The step has what it needs already, so a value that is lost by now does not matter.
        let lists = values.values().flat_map(|value| reader.data_lists(value));
        for list in lists.flatten() {
            let guards = list
                .references
                .iter()
                .filter_map(|data| workspaces.inputs.adopt(data));
            for guard in guards {
                attempt.hold(guard);
            }
        }
        workspaces.remember_given_values(&attempt, values);
        attempt
    }

    pub fn input_paths(&self) -> InputPaths {
        let workspaces = self.0.clone();
        Arc::new(move |value: &Value| workspaces.inputs.with_paths(value))
    }

    /// Answers the requests of adopted trials. Call it when all are adopted.
    pub fn resume_serving(&self) {
        self.get_or_open_socket();
        if let Err(error) = checkpoints::start_saving(&self.0) {
            warn!("cannot save the checkpoints of running steps: {error}");
        }
    }

    /// The running attempt that has this `$DAGMAR_DATA_TOKEN`.
    pub fn authenticate(&self, token: &str) -> Option<Arc<Attempt>> {
        let table = &self.0.attempts;
        table.get(table.socket.get()?.as_ref()?.authenticate(token)?)
    }

    pub fn get(&self, fence: Fence) -> Option<Arc<Attempt>> {
        self.0.attempts.get(fence)
    }

    pub fn is_running(&self, fence: Fence) -> bool {
        self.0.attempts.get(fence).is_some()
    }

    /// The socket, which is opened for the first attempt.
    fn get_or_open_socket(&self) -> Option<&DataSocket> {
        let table = &self.0.attempts;
        table
            .socket
            .get_or_init(|| {
                DataSocket::open(&table.root, Arc::downgrade(&self.0))
                    .inspect_err(|error| warn!("steps cannot fetch data on demand: {error}"))
                    .ok()
            })
            .as_ref()
    }
}

impl Workspaces {
    /// Unpacks the files and directories that a trial cannot ask for while it runs.
    pub(super) fn prepare_inputs(&self, start: &StartTrial) -> Result<(), Error> {
        if !may_need_inputs(start) {
            return Ok(());
        }
        let attempt = self.attempts.register(start);
        let values = parameters_with_data(start);
        let reader = self.value_reader(start);
        for (name, value) in &values {
            self.prefetch(&large_value::references_in(value))?;
            self.check_fits_variable(start, name, value)?;
        }

        // The references that the parameters hold directly are fetched together. They are the first
        // list of each value, and each further list is that of a large value.
        let direct: Vec<DataRef> = values.values().flat_map(data::references_in).collect();
        self.provide_inputs(&attempt, &direct)?;
        for value in values.values() {
            for list in reader.data_lists(value).skip(1) {
                self.provide_inputs(&attempt, &list?.references)?;
            }
        }

        if start.task.environment.executor.is_some() {
            self.provide_without_socket(&attempt, &values)?;
        }
        if gets_paths(&start.task) {
            self.write_objects_file(&attempt, &values)?;
        }
        self.remember_given_values(&attempt, values);
        Ok(())
    }

    /// Writes the [`OBJECTS_FILE`], unless no parameter belongs in it.
    fn write_objects_file(&self, attempt: &Attempt, values: &Parameters) -> Result<(), Error> {
        let reader = self.value_reader(&attempt.start);
        let mut objects = Parameters::new();
        for (name, value) in values {
            if reader.any_part(value, has_views)? {
                objects.insert(name.clone(), value.clone());
            }
        }

        if objects.is_empty() {
            return Ok(());
        }

        let scratch = self.attempts.scratch_dir(attempt.start.fence);
        let to_error = |error| Error::storage("write to", &scratch, &error);
        self.attempts.create_scratch(&scratch).map_err(to_error)?;
        let file = untrusted_files::create(&scratch, OBJECTS_FILE).map_err(to_error)?;

        let written = parameters::write_file(&objects, &reader, &Value::clone, file);
        written.map_err(|error| match error {
            WriteError::Value { error, .. } => *error,
            WriteError::Io(error) => to_error(error),
        })
    }

    /// Fails if a script uses `$name`, and that parameter has too many paths for a variable. The
    /// variable would be unset, so the script would silently process no files.
    fn check_fits_variable(
        &self,
        start: &StartTrial,
        name: &str,
        value: &Value,
    ) -> Result<(), Error> {
        let Function::Process(TaskCommand::Script { text, .. }) = &start.task.function else {
            return Ok(());
        };
        if !expands_variable(text, name)
            || self
                .variable_value(&self.value_reader(start), value)?
                .is_some()
        {
            return Ok(());
        }

        let mut files = 0;
        for list in self.value_reader(start).data_lists(value) {
            files += list?.references.len();
        }
        if files == 0 {
            return Ok(());
        }

        let message = format!("the {files} paths in `${name}` are too long for a variable");
        Err(Error::new(Code::BadProject, message)
            .with_help("reading them from the JSON file $DAGMAR_PARAMETERS, or a smaller `batch`"))
    }

    /// Copies a trial's objects to its scratch directory, and writes the [`PROVIDED_FILE`].
    fn provide_without_socket(&self, attempt: &Attempt, values: &Parameters) -> Result<(), Error> {
        let scratch = self.attempts.scratch_dir(attempt.start.fence);
        let to_error = |error| Error::storage("write to", &scratch, &error);
        let objects = scratch.join(OBJECTS_SUBDIR);
        self.attempts.create_scratch(&scratch).map_err(to_error)?;
        run_as::impersonate(|| fs::create_dir_all(&objects)).map_err(to_error)?;
        let file = untrusted_files::create(&scratch, PROVIDED_FILE);
        let mut provided = io::BufWriter::new(file.map_err(to_error)?);
        let mut separator = "";
        write!(provided, "[").map_err(to_error)?;

        let reader = self.value_reader(&attempt.start);
        for list in values.values().flat_map(|value| reader.data_lists(value)) {
            for reference in &list?.references {
                let copy_name = format!("{OBJECTS_SUBDIR}/{}", reference.hash());
                let path = self
                    .inputs
                    .path_of(reference)
                    .unwrap_or_else(|| scratch.join(&copy_name));
                if let DataRef::Object { blob, .. } = reference {
                    let mut blob = self.open_blob(*blob)?;
                    let copy = untrusted_files::create(&scratch, &copy_name);
                    copy.and_then(|mut copy| io::copy(&mut blob, &mut copy))
                        .map_err(to_error)?;
                }

                let reference = reference.to_value().to_json();
                let entry = json!({ "reference": reference, "path": path.as_os_str().as_bytes() });
                write!(provided, "{separator}{entry}").map_err(to_error)?;
                separator = ",";
            }
        }

        write!(provided, "]")
            .and_then(|()| provided.flush())
            .map_err(to_error)
    }

    /// Returns the path of a file or directory, which stays there until the attempt ends. Returns
    /// None for an object.
    pub(super) fn provide_input(
        &self,
        attempt: &Attempt,
        reference: &DataRef,
    ) -> Result<Option<PathBuf>, Error> {
        let Some(guard) = self.acquire_input(reference)? else {
            return Ok(None);
        };
        let path = guard.path.clone();
        attempt.hold(guard);
        Ok(Some(path))
    }

    /// Reads large values from the local store, into which the caller must have fetched them.
    pub(super) fn value_reader(&self, start: &StartTrial) -> ValueReader<'_> {
        ValueReader::new(start, |digest| self.read_large_value(digest))
    }

    /// A parameter as its environment variable holds it, with paths in place of references. None if
    /// it is too long for a variable.
    fn variable_value(
        &self,
        reader: &ValueReader<'_>,
        value: &Value,
    ) -> Result<Option<Value>, Error> {
        reader.read_short(&self.inputs.with_paths(value), &|text| {
            self.inputs.with_paths(text)
        })
    }

    /// Remembers what the step's variables hold once paths have replaced the references in
    /// `values`. A variable that is the same at the end of the step is then not taken for an
    /// output.
    ///
    /// The hash of each text is enough for that comparison. It is kept in the form of a reference
    /// to a large value, although no such blob is stored.
    fn remember_given_values(&self, attempt: &Attempt, mut values: Parameters) {
        if !gets_paths(&attempt.start.task) {
            return;
        }
        let reader = self.value_reader(&attempt.start);
        for value in values.values_mut() {
            // A longer value has no variable, so it needs no record.
            if let Ok(Some(short)) = self.variable_value(&reader, value) {
                let text = short.raw_json();
                *value = large_value::reference(Digest::of(text.as_bytes()), text.len());
            }
        }
        attempt.given_values.get_or_init(|| values);
    }
}

/// Whether a script has `$name`, `${name…` or `${#name…`.
fn expands_variable(text: &str, name: &str) -> bool {
    let is_name = |c: char| c.is_alphanumeric() || c == '_';
    let mut after_dollars = text
        .split('$')
        .skip(1)
        .map(|rest| rest.trim_start_matches(['{', '#']));
    after_dollars.any(|rest| {
        rest.strip_prefix(name)
            .is_some_and(|suffix| !suffix.starts_with(is_name))
    })
}

/// Whether a trial may have inputs to unpack before it starts. A function normally asks for its
/// inputs while it runs. It needs them in advance only for placeholders in its `env`, on the host
/// of a plugin, or in a container, where nothing can be mounted after the start.
pub(super) fn may_need_inputs(start: &StartTrial) -> bool {
    let mut has_data = false;
    let task = &start.task;
    if gets_paths(task) || has_placeholders(task) || !runs_directly(task) {
        parameters::for_each_given(start, &mut |_, value| {
            has_data |= may_hold_data(start, value)
        });
    }
    has_data
}

/// Whether a value may refer to data to unpack. Stored objects count only for a plugin's step,
/// because other steps fetch them over the socket.
fn may_hold_data(start: &StartTrial, value: &Value) -> bool {
    let has_plugin = start.task.environment.executor.is_some();
    data::references_in(value)
        .any(|reference| has_plugin || !matches!(reference, DataRef::Object { .. }))
        || (gets_paths(&start.task) && has_views(value))
        || large_value::has_references(value)
}

/// The parameters of a trial that may refer to files and directories.
fn parameters_with_data(start: &StartTrial) -> Parameters {
    let mut values = Parameters::new();
    parameters::for_each_given(start, &mut |name, value| {
        values.insert(name.clone(), value.clone());
    });
    values.retain(|_, value| may_hold_data(start, value));
    values
}
