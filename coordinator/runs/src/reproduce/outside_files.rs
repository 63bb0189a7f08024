//! The files that traced steps used, and that no snapshot has: those outside the project, and
//! credentials.
//!
//! A trace does not say whether a step named a file by an absolute or a relative path. So an
//! outside file has two places: its recorded path, and the same position beside the working tree.
//!
//! For example, if a run in `/home/a/project` read `/home/a/data.csv`, its reproduction from
//! `/home/b/project` may open either that path or `/home/b/data.csv`.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::{Path, PathBuf};

use dagmar_common::context::{Reproduction, RunContext};
use dagmar_common::data::{FileContent, FileLocation, display_path};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::ReplayMode;
use dagmar_common::ids::Digest;
use dagmar_storage::trace::{Doubt, FileHashes, FileState, Input, Observation, Trace, TracedPath};
use dagmar_storage::tree::{Entry, EntryKind, Tree};

use super::{list, load_snapshot};
use crate::path_owner::PathOwner;
use crate::recorded_inputs::if_available;
use crate::recorded_run::{RecordedRun, RecordedTask};
use crate::{RunBackend, blobs};

/// Directories of installed software.
const SOFTWARE_DIRS: [&str; 5] = ["bin", "lib", "lib64", "libexec", "ssl"];
const SOFTWARE_EXTENSIONS: [&str; 3] = ["py", "pyc", "so"];

pub(super) struct OutsideFiles<'a> {
    recording: &'a RecordedRun<'a>,
    /// Canonical.
    working_tree: PathBuf,
    /// What steps found before the run wrote it.
    inputs: BTreeMap<TracedPath, FileState>,
    /// The inputs that an untraced step may have written first, and would write again.
    possible_results: HashSet<TracedPath>,
    /// The paths that steps looked at before the run wrote them.
    overwritten_inputs: BTreeSet<TracedPath>,
    /// The files that steps wrote, with their last hashes.
    results: BTreeMap<&'a TracedPath, Digest>,
    /// The inputs that are data, and whose content the catalog has.
    stored: HashSet<Digest>,
    hashes: FileHashes,
}

impl<'a> OutsideFiles<'a> {
    /// Collects the outside files of the steps that may run. None on a cluster: only the report can
    /// tell what its workers have.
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
            inputs: BTreeMap::new(),
            possible_results: HashSet::new(),
            overwritten_inputs: BTreeSet::new(),
            results: BTreeMap::new(),
            stored: HashSet::new(),
            hashes: FileHashes::default(),
        };
        files.add_steps(backend, reproduction)?;

        let data: Vec<Digest> = files.data().map(|(_, content)| content.hash).collect();
        let absent = blobs::missing(backend, &data)?;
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
        let mut visited = HashSet::new();
        let mut follows_untraced = false;
        for step in tasks {
            follows_untraced |= step.complete_trace().is_none();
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
                if visited.insert(trace.shared_inputs) {
                    shared = if_available(trace.load_shared_inputs(backend))?
                        .unwrap_or_default()
                        .inputs;
                }
                for input in trace.inputs.iter().chain(&shared) {
                    if !written.contains(&input.path) {
                        self.add_input(input, follows_untraced);
                    }
                }
                self.add_writes(trace, &all_writes, &written);
            }
            written.extend(trace.writes.iter().map(|write| &write.path));
        }
        Ok(())
    }

    fn add_input(&mut self, input: &Input, follows_untraced: bool) {
        let Input { path, observed } = input;
        let state = match observed {
            Observation::State(FileState::Absent) => return,
            Observation::State(state) => state.clone(),
            Observation::Listing(_) => FileState::Directory,
            _ => return,
        };
        let is_credential = matches!(state, FileState::Credential(_));
        if path.is_in_project() && !is_credential {
            return;
        }

        let is_new = self.inputs.insert(path.clone(), state).is_none();
        if is_new && follows_untraced {
            self.possible_results.insert(path.clone());
        }
    }

    /// Adds the files that a step has written, and those of its inputs that the run wrote later.
    fn add_writes(
        &mut self,
        trace: &'a Trace,
        all_writes: &BTreeMap<&TracedPath, Digest>,
        earlier_writes: &HashSet<&TracedPath>,
    ) {
        let modified = trace.doubts.iter().filter_map(|doubt| match doubt {
            Doubt::ModifiedInput(path) => Some(path),
            _ => None,
        });
        for path in trace.inputs.iter().map(|input| &input.path).chain(modified) {
            if all_writes.contains_key(path) && !earlier_writes.contains(path) {
                self.overwritten_inputs.insert(path.clone());
            }
        }

        for write in &trace.writes {
            if let Some(hash) = all_writes.get(&write.path) {
                self.results.insert(&write.path, *hash);
            }
        }
    }

    /// Refuses a run whose steps would find a file as that run has left it, or would lack one.
    pub fn check_inputs(&self, backend: &impl RunBackend) -> Result<(), Error> {
        let recording = self.recording;
        let record = &self.recording.record;
        let run = &record.run_id;
        let places = self
            .overwritten_inputs
            .iter()
            .flat_map(|path| self.places(path));
        let seen = names(places.filter(|place| place.is_file()));
        if !seen.is_empty() {
            let message = format!("steps would see files that {run} wrote: {seen}");
            return Err(Error::new(Code::FilesMissing, message)
                .with_detail("they are outside the project, and were read before they were written")
                .with_help("move them away, then try again"));
        }

        let mut missing = Vec::new();
        for (path, content) in self.data() {
            let is_restored = self.stored.contains(&content.hash) && self.beside(path).is_some();
            if !is_restored
                && !self.possible_results.contains(path)
                && !self.places(path).any(|place| place.exists())
            {
                missing.push(self.describe(path, content.hash));
            }
        }
        if record.context.code_snapshot.is_none() {
            let snapshot = load_snapshot(backend, recording, recording.last_snapshot())?;
            let credentials = self
                .inputs
                .keys()
                .filter(|path| path.is_in_project() && !self.possible_results.contains(*path));
            let absent = credentials.map(|path| path.as_path()).filter(|path| {
                snapshot.get(path).is_none() && !self.working_tree.join(path).exists()
            });
            missing.extend(absent.map(display_path));
        }

        if missing.is_empty() {
            return Ok(());
        }
        let message = format!("inputs of {run} are missing: {}", list(missing));
        Err(Error::new(Code::FilesMissing, message)
            .with_detail("Dagmar never writes credentials, or files outside the project")
            .with_help("put the files at these paths, then try again"))
    }

    /// Refuses a run whose steps would replace the only copies of its results.
    pub fn check_results(&self) -> Result<(), Error> {
        let record = &self.recording.record;
        let results = self
            .results
            .iter()
            .filter(|(path, _)| is_data(&record.context, path));
        let intact = names(results.flat_map(|(path, hash)| {
            self.places(path)
                .filter(move |place| self.has(place, *hash))
        }));
        if intact.is_empty() {
            return Ok(());
        }

        let message = format!(
            "steps would overwrite results of {}: {intact}",
            record.run_id
        );
        Err(Error::new(Code::FilesMissing, message)
            .with_detail("they are outside the project, so they cannot be restored")
            .with_help("move them away, or pass --overwrite"))
    }

    /// Makes relative paths that leave the fresh directory of a run, if it has one, lead to the
    /// recorded files. Returns a warning.
    pub fn install(
        &self,
        backend: &impl RunBackend,
        context: &mut RunContext,
    ) -> Result<Option<String>, Error> {
        let Some(directory) = &mut context.fresh_directory else {
            return Ok(None);
        };
        let mut restored = BTreeMap::new();
        let mut absent = Vec::new();
        for (path, content) in self.data() {
            if self.stored.contains(&content.hash)
                && let Some(place) = self.beside(path)
                && !self.has(&place, content.hash)
            {
                if !path.as_path().exists() {
                    absent.push(self.describe(path, content.hash));
                }
                restored.insert(place, content);
            }
        }

        directory.outside_links = self.links(&restored);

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

    /// The paths that are linked into the surroundings of the fresh directory, relative to `/`.
    /// Each link is as high up as the project and the restored files allow.
    fn links(&self, restored: &BTreeMap<PathBuf, FileContent>) -> Vec<String> {
        let restored_paths = restored.keys().chain([&self.working_tree]);
        let taken: HashSet<&Path> = restored_paths.flat_map(|path| path.ancestors()).collect();
        let used = self.inputs.keys().chain(self.results.keys().copied());
        let links = used.filter_map(|path| {
            let place = self.beside(path)?;
            let link = place
                .ancestors()
                .take_while(|ancestor| !taken.contains(ancestor))
                .last()?;
            let text = link.strip_prefix("/").ok()?.to_str()?;
            link.exists().then(|| text.to_owned())
        });
        Vec::from_iter(links.collect::<BTreeSet<_>>())
    }

    /// The inputs that are data, as the catalog would have them.
    fn data(&self) -> impl Iterator<Item = (&TracedPath, FileContent)> {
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

    /// Names an input, with its stored copy if there is one.
    fn describe(&self, path: &TracedPath, hash: Digest) -> String {
        if self.stored.contains(&hash) {
            format!("{path} (stored as catalog/{hash} in the state directory)")
        } else {
            path.to_string()
        }
    }

    fn places(&self, path: &TracedPath) -> impl Iterator<Item = PathBuf> + use<> {
        self.beside(path)
            .into_iter()
            .chain([path.as_path().to_owned()])
    }

    /// Where the relative path from the original's project to a file leads from the working tree.
    /// None if that path would pass through `/`.
    fn beside(&self, path: &TracedPath) -> Option<PathBuf> {
        let context = &self.recording.record.context;
        let (levels, rest) = relative_path(context, path.as_path())?;
        let base = self.working_tree.ancestors().nth(levels)?;
        let place = base.join(rest);
        let is_near = Path::new(&context.project_directory)
            .ancestors()
            .nth(levels + 1)
            .is_some();
        (is_near && context.code_snapshot.is_none() && !place.starts_with(&self.working_tree))
            .then_some(place)
    }

    fn has(&self, place: &Path, hash: Digest) -> bool {
        self.hashes
            .state(place)
            .is_ok_and(|(state, _)| state.hash() == Some(hash))
    }
}

/// The files that traced steps wrote outside the project, with their last hashes.
fn outside_writes(tasks: &[RecordedTask]) -> BTreeMap<&TracedPath, Digest> {
    let writes = tasks
        .iter()
        .flat_map(|step| &step.trace)
        .flat_map(|trace| &trace.writes);
    let outside = writes.filter(|write| !write.path.is_in_project());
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
    PathOwner::of(path) == PathOwner::External
        && !relative_path(context, path)
            .map_or(path, |(_, rest)| rest)
            .iter()
            .any(is_of_tool)
        && !path
            .extension()
            .is_some_and(|extension| SOFTWARE_EXTENSIONS.iter().any(|known| extension == *known))
}

/// The way from the project of a run to an absolute path: how many levels up, and then down.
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
            .collect::<BTreeSet<_>>(),
    )
}
