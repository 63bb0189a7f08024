//! Prepares the files outside the project that the steps of a reproduction or a retry will use. No
//! snapshot has them, so they are known only from the traces of the original run.
//!
//! A trace does not say whether a step named a file by an absolute or a relative path. So an
//! outside file has two places: its recorded path, and the same position beside the working tree.
//!
//! For example, if a run in `/srv/a/project` read `/srv/a/data.csv`, its reproduction from
//! `/srv/b/project` may open either that path or `/srv/b/data.csv`.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use dagmar_diff::recorded_run::path_owner::PathOwner;
use dagmar_diff::recorded_run::recorded_inputs::if_available;
use dagmar_diff::recorded_run::{RecordedRun, RecordedTask};
use dagmar_storage::trace::{FileHashes, FileState, Input, Observation, Trace, TracedPath};
use dagmar_storage::tree::{Entry, EntryKind, Tree};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::{Reproduction, RunContext};
use dagmar_types::data::{FileContent, FileLocation, display_path};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::ReplayMode;
use dagmar_types::ids::Digest;

use super::{is_derived, list};
use crate::RunBackend;
use crate::retention::missing_blobs;

/// Directories of installed software.
const SOFTWARE_DIRS: [&str; 5] = ["bin", "lib", "lib64", "libexec", "ssl"];
const SOFTWARE_EXTENSIONS: [&str; 3] = ["py", "pyc", "so"];

pub(super) struct OutsideFiles<'a> {
    recording: &'a RecordedRun<'a>,
    /// The canonical path of the user's project directory.
    working_tree: PathBuf,
    /// The files that steps read and that no earlier traced step had written.
    inputs: SortedMap<TracedPath, FileState>,
    /// The paths that a step looked at, and that the same or a later step then wrote.
    overwritten_inputs: SortedSet<TracedPath>,
    /// The files that steps wrote, with their last hashes.
    results: SortedMap<&'a TracedPath, Digest>,
    /// The inputs that are data, and whose content the catalog has.
    stored: HashSet<Digest>,
    hashes: FileHashes,
}

impl<'a> OutsideFiles<'a> {
    /// Collects the outside files of the steps that may run. None on a cluster: only the report can
    /// tell what its workers have. A retry passes no `reproduction`, and all of its steps count.
    pub fn of(
        backend: &impl RunBackend,
        recording: &'a RecordedRun<'a>,
        reproduction: Option<&Reproduction>,
    ) -> Result<Option<Self>, Error> {
        let root = backend
            .working_tree()
            .and_then(|tree| tree.root().canonicalize().ok());
        let Some(working_tree) = root else {
            return Ok(None);
        };

        let mut files = OutsideFiles {
            recording,
            working_tree,
            inputs: SortedMap::new(),
            overwritten_inputs: SortedSet::new(),
            results: SortedMap::new(),
            stored: HashSet::new(),
            hashes: FileHashes::default(),
        };
        files.add_steps(backend, reproduction)?;

        let data: Vec<Digest> = files
            .data_inputs()
            .map(|(_, content)| content.hash)
            .collect();
        let absent = missing_blobs(backend, &data)?;
        files.stored = data
            .into_iter()
            .filter(|hash| !absent.contains(hash))
            .collect();
        Ok(Some(files))
    }

    fn add_steps(
        &mut self,
        backend: &impl RunBackend,
        reproduction: Option<&Reproduction>,
    ) -> Result<(), Error> {
        let recording = self.recording;
        let tasks = recording.tasks()?;
        let all_writes = outside_writes(tasks);
        let mut written: HashSet<&TracedPath> = HashSet::new();
        let mut seen_shared_inputs = HashSet::new();
        for step in tasks {
            let Some(trace) = &step.trace else { continue };

            let mode = recording
                .graph
                .task_at(&step.node.path)
                .zip(reproduction)
                .and_then(|(task, reproduction)| task.replay_mode(reproduction));
            // A step that is always replayed from its record does not run, so it needs no outside
            // files.
            if mode.is_none_or(|mode| mode == ReplayMode::IfUnaffected) {
                let mut shared = Vec::new();
                if seen_shared_inputs.insert(trace.shared_inputs) {
                    shared = if_available(trace.load_shared_inputs(backend))?
                        .unwrap_or_default()
                        .inputs;
                }
                for input in trace.inputs.iter().chain(&shared) {
                    if !written.contains(&input.path) {
                        self.add_input(input);
                    }
                }
                self.add_overwritten_inputs(trace, &all_writes, &written);
                self.add_results(trace, &all_writes);
            }
            written.extend(trace.writes.iter().map(|write| &write.path));
        }
        Ok(())
    }

    fn add_input(&mut self, input: &Input) {
        let Input { path, observed } = input;
        let state = match observed {
            Observation::State(FileState::Absent) => return,
            Observation::State(state) => state.clone(),
            Observation::Listing(_) => FileState::Directory,
            _ => return,
        };
        if !path.is_in_project() {
            self.inputs.insert(path.clone(), state);
        }
    }

    fn add_overwritten_inputs(
        &mut self,
        trace: &Trace,
        all_writes: &SortedMap<&TracedPath, Digest>,
        earlier_writes: &HashSet<&TracedPath>,
    ) {
        let context = &self.recording.record.context;
        let inputs = trace.inputs.iter().map(|input| &input.path);
        for path in inputs
            .filter(|path| is_data(context, path))
            .chain(trace.updated_paths())
        {
            if all_writes.contains_key(path) && !earlier_writes.contains(path) {
                self.overwritten_inputs.insert(path.clone());
            }
        }
    }

    fn add_results(&mut self, trace: &'a Trace, all_writes: &SortedMap<&TracedPath, Digest>) {
        for write in &trace.writes {
            if let Some(hash) = all_writes.get(&write.path) {
                self.results.insert(&write.path, *hash);
            }
        }
    }

    /// Fails if steps would change results of the original, of which there are no other copies.
    pub fn check_overwrites(&self) -> Result<(), Error> {
        let record = &self.recording.record;
        let results = self
            .results
            .iter()
            .filter(|(path, _)| is_data(&record.context, path));
        let intact = results.flat_map(|(path, hash)| {
            self.places(path)
                .filter(move |place| self.has_content(place, *hash))
        });
        // A file that a step updates, such as a database, is at risk whatever it holds by now.
        let updated = self
            .overwritten_inputs
            .iter()
            .flat_map(|path| self.places(path));
        // An empty file, such as a lock, has nothing to lose.
        let has_bytes = |place: &PathBuf| {
            place
                .metadata()
                .is_ok_and(|file| file.is_file() && file.len() > 0)
        };
        let at_risk = names(intact.chain(updated).filter(has_bytes));
        if at_risk.is_empty() {
            return Ok(());
        }

        let message = format!(
            "steps would overwrite results of {}: {at_risk}",
            record.run_id
        );
        Err(Error::new(Code::FilesMissing, message)
            .with_detail("they are outside the project, so they cannot be restored")
            .with_help("move them away, or pass --overwrite"))
    }

    /// Makes paths such as `../data.csv` work from the fresh directory, if the run has one.
    ///
    /// The fresh directory lies below a private root that mirrors `/`, as `ROOT/srv/b/project`.
    /// Stored inputs that have changed or are gone are restored below that root, and the other
    /// files are linked into it. Returns a warning about inputs that an absolute path would miss.
    pub fn install(
        &self,
        backend: &impl RunBackend,
        context: &mut RunContext,
    ) -> Result<Option<String>, Error> {
        let Some(directory) = &mut context.fresh_directory else {
            return Ok(None);
        };
        let run = &self.recording.record.run_id;
        let is_own_run = backend.working_tree().is_some_and(|tree| tree.is_own(run));
        let mut restored = SortedMap::new();
        let mut absent = Vec::new();
        for (path, content) in self.data_inputs() {
            if self.stored.contains(&content.hash)
                && let Some(place) = self.relocated(path)
                && !(is_own_run && self.has_content(&place, content.hash))
            {
                if !path.as_path().exists() {
                    let hash = content.hash;
                    absent.push(format!(
                        "{path} (stored as catalog/{hash} in the state directory)"
                    ));
                }
                restored.insert(place, content);
            }
        }

        // Somebody else's record must not choose which of the user's files its steps find.
        if is_own_run {
            let copies = directory.local_files.keys();
            let copies: Vec<PathBuf> = copies.map(|path| self.working_tree.join(path)).collect();
            directory.outside_links = self.links(&restored, &copies);
        }

        let entries: Vec<Entry> = restored
            .into_iter()
            .filter_map(|(place, content)| {
                let path = place.strip_prefix("/").ok()?.to_owned();
                Some(Entry {
                    path: path.into(),
                    kind: EntryKind::File(content),
                })
            })
            .collect();
        if !entries.is_empty() {
            let tree = Tree::new(entries)?;
            backend.store_blobs(&mut |sink| {
                let stored = tree.clone().store_listing(sink)?;
                directory.outside_files = Some(stored.reference.root);
                Ok(())
            })?;
        }

        let absent = list(absent);
        Ok((!absent.is_empty()).then(|| {
            format!("steps find the stored copies of these files only by relative paths: {absent}")
        }))
    }

    /// The paths below the private root that become links to the same paths below `/`. For each
    /// file, this is its highest ancestor that contains neither the project nor a restored file,
    /// nor one of the `copies` of local files.
    fn links(&self, restored: &SortedMap<PathBuf, FileContent>, copies: &[PathBuf]) -> Vec<String> {
        let real_paths = restored.keys().chain(copies).chain([&self.working_tree]);
        let unlinkable: HashSet<&Path> = real_paths.flat_map(|path| path.ancestors()).collect();
        let used = self.inputs.keys().chain(self.results.keys().copied());
        let links = used.filter_map(|path| {
            let place = self.relocated(path)?;
            if copies.iter().any(|copy| place.starts_with(copy)) {
                return None;
            }
            let link = place
                .ancestors()
                .take_while(|ancestor| !unlinkable.contains(ancestor))
                .last()?;
            let text = link.strip_prefix("/").ok()?.to_str()?;
            link.exists().then(|| text.to_owned())
        });
        Vec::from_iter(links.collect::<SortedSet<_>>())
    }

    /// The inputs that are data, as the catalog would have them.
    fn data_inputs(&self) -> impl Iterator<Item = (&TracedPath, FileContent)> {
        self.inputs.iter().filter_map(|(path, state)| match *state {
            FileState::File {
                hash,
                size,
                is_executable,
            } if is_data(&self.recording.record.context, path) => Some((
                path,
                FileContent {
                    hash,
                    size,
                    is_executable,
                    location: FileLocation::Blob,
                },
            )),
            _ => None,
        })
    }

    /// The paths at which a step may open a recorded file.
    fn places(&self, path: &TracedPath) -> impl Iterator<Item = PathBuf> + use<> {
        self.relocated(path)
            .into_iter()
            .chain([path.as_path().to_owned()])
    }

    /// The path that is to the working tree what `path` was to the original's project, as in the
    /// example at the top of this file. None if the step probably used an absolute path, or if the
    /// result would be inside the working tree.
    fn relocated(&self, path: &TracedPath) -> Option<PathBuf> {
        let context = &self.recording.record.context;
        let (levels, rest) = relative_path(context, path.as_path())?;
        let base = self.working_tree.ancestors().nth(levels)?;
        let place = base.join(rest);
        // A relative path is unlikely if it would have to climb all the way to `/`.
        let stays_below_root = Path::new(&context.project_directory)
            .ancestors()
            .nth(levels + 1)
            .is_some();
        let ran_in_place = context.code_snapshot.is_none();
        (stays_below_root && ran_in_place && !place.starts_with(&self.working_tree))
            .then_some(place)
    }

    fn has_content(&self, place: &Path, hash: Digest) -> bool {
        self.hashes
            .state(place)
            .is_ok_and(|(state, _)| state.hash() == Some(hash))
    }
}

/// The files that traced steps wrote outside the project, with their last hashes.
fn outside_writes(tasks: &[RecordedTask]) -> SortedMap<&TracedPath, Digest> {
    let writes = tasks
        .iter()
        .flat_map(|step| &step.trace)
        .flat_map(|trace| &trace.writes);
    let outside =
        writes.filter(|write| !write.path.is_in_project() && !is_derived(write.path.as_path()));
    outside
        .filter_map(|write| Some((&write.path, write.state.hash()?)))
        .collect()
}

/// Whether an outside file is the user's data, which another machine needs too. Software, and the
/// settings and caches of tools in hidden directories, differ between machines.
pub(super) fn is_data(context: &RunContext, path: &TracedPath) -> bool {
    let path = path.as_path();
    let is_of_tool = |name: &std::ffi::OsStr| {
        name.as_encoded_bytes().starts_with(b".") || SOFTWARE_DIRS.iter().any(|dir| name == *dir)
    };
    if PathOwner::of(path) != PathOwner::External {
        return false;
    }

    // Ignore the directories that the file shares with the project, which may itself be in `~/lib`.
    let unshared = relative_path(context, path).map_or(path, |(_, rest)| rest);
    let is_code = path
        .extension()
        .is_some_and(|extension| SOFTWARE_EXTENSIONS.iter().any(|known| extension == *known));
    !is_code && !unshared.iter().any(is_of_tool)
}

/// The relative path from the project of a run to an absolute path, as the number of leading `..`
/// and the rest. From `/srv/a/project` to `/srv/a/data.csv`, it is `(1, "data.csv")`.
fn relative_path<'p>(context: &RunContext, path: &'p Path) -> Option<(usize, &'p Path)> {
    Path::new(&context.project_directory)
        .ancestors()
        .enumerate()
        .filter(|(_, base)| base.is_absolute())
        .find_map(|(levels, base)| Some((levels, path.strip_prefix(base).ok()?)))
}

fn names(paths: impl Iterator<Item = PathBuf>) -> String {
    list(
        paths
            .map(|path| display_path(&path))
            .collect::<SortedSet<_>>(),
    )
}
