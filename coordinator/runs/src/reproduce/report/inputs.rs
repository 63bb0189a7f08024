//! Checks that the steps of a reproduction read the same inputs as the original run, and not files
//! that the original run produced.
//!
//! A step that finds the original's `/data/model.pkl` and skips its training would seem to
//! reproduce perfectly. So each input in a step's trace is compared with a baseline: the trace of
//! the same step in the original, or else the original's snapshot.

use std::cell::LazyCell;
use std::collections::{HashMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use dagmar_daemon::clock;
use dagmar_diff::recorded_run::project_environments::is_rebuilt;
use dagmar_diff::recorded_run::recorded_inputs::if_available;
use dagmar_diff::recorded_run::{RecordedRun, RecordedTask, Snapshots};
use dagmar_diff::writes::{is_empty_outside_file, observations};
use dagmar_run_log::NodeStatus;
use dagmar_storage::BlobSource;
use dagmar_storage::credential_files::is_private_state;
use dagmar_storage::trace::{
    FileState, Input, Listing, Observation, SharedInputs, Trace, TracedPath,
};
use dagmar_storage::tree::Tree;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::{ProjectEdit, RunContext};
use dagmar_types::error::{Error, shell_quote};
use dagmar_types::ids::Digest;
use dagmar_types::ignored_paths::IgnoredPaths;
use dagmar_types::inputs::{ChangeKind, StepInput};
use dagmar_types::step_path::wildcard_path;

use super::generated_names::are_names_ignored;
use crate::reproduce::caveat::{Caveat, CaveatKind};
use crate::reproduce::earlier_writes::possible_writes;
use crate::reproduce::local_files::{LocalFiles, repository_of};
use crate::reproduce::outside_files::is_data;
use crate::reproduce::{LISTED_MAX, is_derived, list};

/// The start of the name of a state directory, which has Dagmar's own files.
const STATE_DIR_PREFIX: &[u8] = b".dagmar";

/// The file that marks a Python virtual environment.
const VIRTUAL_ENVIRONMENT_MARKER: &str = "pyvenv.cfg";

/// Visits the steps of a reproduction in the order in which they started.
pub(super) struct InputAudit<'a> {
    blobs: &'a dyn BlobSource,
    old: &'a RecordedRun<'a>,
    new_context: &'a RunContext,
    /// The recorded files with which the reproduction started.
    restored: Rc<Tree>,
    /// Canonical. None on a cluster, whose coordinator cannot see the files of its workers.
    working_tree: Option<&'a Path>,
    /// Whether the steps run in a project directory, not in workspaces made from a snapshot.
    is_in_place: bool,
    /// `--with-changes`: the reproduction uses today's project files instead of the recorded ones.
    with_changes: bool,
    /// Whether the original has a step without a complete trace.
    has_untraced: bool,
    /// The paths that the original wrote, by the hashes that they got.
    original_writes_by_hash: HashMap<Digest, Vec<&'a Path>>,
    /// If the original was retried or resumed, its later snapshots can contain files that its own
    /// steps had written. These are the paths and hashes of the files for which that is possible.
    snapshot_leftovers: HashSet<(PathBuf, Digest)>,
    /// The last components of the private root that mirrors `/` around the fresh directory; see
    /// `OutsideFiles::install`.
    fresh_root: PathBuf,
    written_by_either_run: HashSet<&'a Path>,
    /// The paths that the originals of the steps visited so far have written.
    written_by_earlier_originals: HashSet<&'a Path>,
    /// The paths that the reproduction's steps visited so far have written.
    written_by_earlier_steps: HashSet<&'a Path>,
    snapshots: Snapshots<'a>,
    /// The shared inputs that have been loaded, by their blobs.
    shared: HashMap<Option<Digest>, Rc<SharedInputs>>,
    checked_shared: HashSet<SharedInputBlobs>,
    /// Whether a step has read a local file that differs from the recorded one.
    pub(crate) has_other_data: bool,
}

/// The blobs with the shared inputs of one task in the two runs.
#[derive(PartialEq, Eq, Hash)]
struct SharedInputBlobs {
    task: String,
    old: Option<Digest>,
    new: Option<Digest>,
}

/// What the original of one step found.
struct Baseline<'a> {
    trace: Option<&'a Trace>,
    shared: Rc<SharedInputs>,
    snapshot: Rc<Tree>,
    /// The edits of project files after the snapshot, which the step may have seen.
    edits: Vec<&'a ProjectEdit>,
    /// Whether the step may have read what an earlier attempt of it has left.
    was_repeated: bool,
    /// Whether the salted hashes of credentials can be compared between the two runs.
    has_same_salt: bool,
}

/// How an input compares with the trace of the original.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InputMatch {
    Same,
    Different,
    /// The original has no comparable observation of that path.
    Unknown,
}

/// Why an input is reported.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Finding {
    /// The step read a file that the original wrote, or may have written.
    Contaminated,
    /// The step used the user's working tree instead of the reproduction's copy of the project.
    UsedWorkingTree,
    /// The step lacked a file that the original had, or may have had.
    Missing,
    /// The file was edited while the original ran, so that may have read another version.
    Edited,
    /// The input came from this machine, because the user supplied it or it is never stored.
    Local,
    /// The input differs from what the original found.
    Changed,
}

impl<'a> InputAudit<'a> {
    pub fn new(
        blobs: &'a dyn BlobSource,
        [old, new]: [&'a RecordedRun<'a>; 2],
        local: Option<&'a LocalFiles>,
        with_changes: bool,
    ) -> Result<Self, Error> {
        let originals = old.tasks()?;
        let mut original_writes_by_hash = HashMap::<_, Vec<_>>::new();
        for step in originals {
            let writes = step
                .trace
                .iter()
                .flat_map(|trace| &trace.writes)
                .filter_map(|write| Some((write.state.hash()?, write.path.as_path())));
            let artifacts = step
                .written_artifacts()
                .iter()
                .filter_map(|entry| Some((entry.content()?.hash, &*entry.path)));
            for (hash, path) in writes.chain(artifacts) {
                original_writes_by_hash.entry(hash).or_default().push(path);
            }
        }

        let written_by_either_run = originals
            .iter()
            .chain(new.tasks()?)
            .flat_map(RecordedTask::written)
            .collect();
        let is_in_place = new.record.context.code_snapshot.is_none();
        let fresh_directory = new.record.context.fresh_directory.as_ref();
        let restored = fresh_directory.map_or(new.last_snapshot(), |directory| directory.files);
        // What failed attempts left behind was withheld on purpose, so it is not missing.
        let replaced = old.record.context.replaced_snapshots.iter();
        let leftovers = replaced.flat_map(|snapshot| &snapshot.written_paths);
        Ok(InputAudit {
            blobs,
            old,
            new_context: &new.record.context,
            restored: new.snapshots().get(restored)?.unwrap_or_default(),
            working_tree: local.map(|local| &*local.working_tree),
            is_in_place,
            with_changes,
            has_untraced: originals.iter().any(|step| step.complete_trace().is_none()),
            original_writes_by_hash,
            snapshot_leftovers: possible_writes(blobs, &old.record.context)?,
            fresh_root: format!("live/{}/project", new.record.run_id).into(),
            written_by_either_run,
            written_by_earlier_originals: leftovers.map(Path::new).collect(),
            written_by_earlier_steps: HashSet::new(),
            snapshots: old.snapshots(),
            shared: HashMap::new(),
            checked_shared: HashSet::new(),
            has_other_data: false,
        })
    }

    /// Lets later steps read the files of this step without a finding. For a replayed step, which
    /// gets caveats of its own, call this instead of [`Self::check`].
    pub fn record_writes(&mut self, step: &'a RecordedTask) {
        self.written_by_earlier_steps.extend(step.written());
    }

    /// Whether the reproduction had a project file before the next step.
    pub fn existed(&self, path: &Path) -> bool {
        let entry = self.restored.get(path);
        entry.is_some_and(|entry| entry.content().is_some())
            || self.written_by_earlier_steps.contains(path)
    }

    /// Whether a path is neither an input nor a result of a step that has these `ignored` paths.
    pub fn is_side_file(&self, path: &Path, ignored: &IgnoredPaths) -> bool {
        let relative = self
            .working_tree
            .and_then(|root| path.strip_prefix(root).ok())
            .or_else(|| self.in_original_project(path));
        is_derived(path)
            || is_rebuilt(self.new_context, path)
            || ignored.matches(path)
            || relative.is_some_and(|path| !is_private_state(path) && ignored.matches(path))
    }

    /// The rest of an absolute path that leads into the directory in which the original's steps ran.
    pub fn in_original_project<'p>(&self, path: &'p Path) -> Option<&'p Path> {
        let context = &self.old.record.context;
        let project = Path::new(&context.project_directory);
        if context.code_snapshot.is_some() || !project.is_absolute() {
            return None;
        }
        // The fresh directory and its parents can be there too, in the state directory.
        let relative = path.strip_prefix(project).ok()?;
        (!is_private_state(relative)).then_some(relative)
    }

    pub fn check(
        &mut self,
        step: &'a RecordedTask,
        original: Option<&'a RecordedTask>,
        ignored: &IgnoredPaths,
    ) -> Result<Vec<Caveat>, Error> {
        let mut findings = SortedMap::<Finding, SortedSet<TracedPath>>::new();
        for (finding, path) in self.findings(step, original)? {
            let path = path.as_path();
            // A step can need a file whose content does not matter. One that steps write themselves,
            // such as a log, is suspected only after a failure.
            let may_matter = self.is_source(path) || step.node.status == NodeStatus::Failed;
            let is_needed = finding == Finding::Missing && ignored.matches(path) && may_matter;
            if is_needed || !self.is_side_file(path, ignored) {
                self.has_other_data |=
                    finding == Finding::Changed && self.local_source(path).is_some();
                let name = TracedPath::new(repository_of(path).unwrap_or(path));
                findings.entry(finding).or_default().insert(name);
            }
        }
        // A missing file also differs from what the original found, which need not be said twice.
        let missing = findings.get(&Finding::Missing).cloned().unwrap_or_default();
        if let Some(changed) = findings.get_mut(&Finding::Changed) {
            changed.retain(|path| !missing.contains(path));
        }
        findings.retain(|_, paths| !paths.is_empty());

        self.record_writes(step);
        self.written_by_earlier_originals
            .extend(original.into_iter().flat_map(RecordedTask::written));
        let caveats = findings
            .into_iter()
            .map(|(finding, paths)| finding.caveat(&paths));
        Ok(caveats.collect())
    }

    /// The paths of a step that must be reported, with the reasons.
    fn findings(
        &mut self,
        step: &'a RecordedTask,
        original: Option<&'a RecordedTask>,
    ) -> Result<Vec<(Finding, TracedPath)>, Error> {
        let Some(trace) = step.complete_trace() else {
            return Ok(Vec::new());
        };
        let baseline = self.baseline(original, trace)?;
        let shared = self.shared(Some(trace))?;
        let mut inputs = Vec::from_iter(&trace.inputs);
        let mut old_inputs = Vec::from_iter(baseline.trace.iter().flat_map(|old| &old.inputs));
        // The items of a map have the same shared inputs. Report those only for the first.
        let blobs = SharedInputBlobs {
            task: wildcard_path(&step.node.path),
            old: baseline.trace.and_then(|trace| trace.shared_inputs),
            new: trace.shared_inputs,
        };
        if self.checked_shared.insert(blobs) {
            inputs.extend(&shared.inputs);
            old_inputs.extend(&baseline.shared.inputs);
        }

        let mut findings = Vec::new();
        for input in inputs {
            if let Some(finding) = self.examine(input, &baseline) {
                findings.push((finding, self.outside_fresh_root(&input.path)));
            } else if baseline.trace.is_none()
                && let Some(path) = self.missed_outside_data(input)
            {
                findings.push((Finding::Missing, path));
            }
        }

        for path in self.missing_files(old_inputs, trace, &shared, &baseline) {
            findings.push((Finding::Missing, path));
        }
        for write in &trace.writes {
            if self.has_generated_name(&write.path) {
                continue;
            }
            if self.in_working_tree(&write.path).is_some()
                || self.in_original_project(write.path.as_path()).is_some()
            {
                findings.push((Finding::UsedWorkingTree, write.path.clone()));
            }
        }
        Ok(findings)
    }

    /// Whether a path is new in the original's project, in a directory whose names the user ignores.
    /// Writing it has replaced no result of the original, and has a note of its own in the report.
    fn has_generated_name(&self, path: &TracedPath) -> bool {
        let Some(settings) = &self.new_context.reproduction else {
            return false;
        };
        self.in_original_project(path.as_path())
            .is_some_and(|relative| {
                are_names_ignored(&settings.ignored, relative) && self.is_source(relative)
            })
    }

    /// The files among `old_inputs` that the step with `trace` and `shared` lacked. Its own trace
    /// cannot tell, because a step that lists a directory never asks for a file that is gone.
    fn missing_files(
        &self,
        old_inputs: Vec<&Input>,
        trace: &Trace,
        shared: &SharedInputs,
        baseline: &Baseline<'_>,
    ) -> Vec<TracedPath> {
        let mut missing = Vec::new();
        let found = trace
            .inputs
            .iter()
            .chain(&shared.inputs)
            .filter(|input| is_file(input));
        let found_names = LazyCell::new(|| {
            found
                .map(|input| input.path.as_path().file_name())
                .collect::<HashSet<_>>()
        });
        for input in old_inputs.into_iter().filter(|input| is_file(input)) {
            let path = input.path.as_path();
            let is_missing = if input.path.is_in_project() {
                let is_found =
                    observations(&trace.inputs, &input.path).any(|found| *found == input.observed);
                !is_found && self.lacks_project_file(path, baseline)
            } else {
                // The directories above an outside file may differ between machines.
                self.needs_outside_file(input, [&trace.inputs, &shared.inputs])
                    && !found_names.contains(&path.file_name())
            };
            if is_missing && !self.written_by_earlier_originals.contains(path) {
                missing.push(input.path.clone());
            }
        }
        // The original's trace names the ignored files only apart from its inputs.
        for ignored in baseline.trace.iter().map(|old| &old.ignored) {
            for path in &ignored.read {
                let is_input = path.is_in_project() && !ignored.written.contains(path);
                if is_input && self.lacks_project_file(path.as_path(), baseline) {
                    missing.push(path.clone());
                }
            }
        }
        missing
    }

    /// Whether nothing has provided a project file that the original read.
    fn lacks_project_file(&self, path: &Path, baseline: &Baseline<'_>) -> bool {
        let old_context = &self.old.record.context;
        // An original that ran in copies had only its snapshot and artifacts.
        let ran_in_copies = old_context.code_snapshot.is_some() && old_context.transfer.is_none();
        let is_deleted_by_user = self.with_changes && baseline.snapshot.get(path).is_some();
        let is_dagmars = is_private_state(path) && repository_of(path).is_none();
        let is_provided = self.existed(path)
            || !self.restored.below(path).is_empty()
            || self.local_source(path).is_some();
        !(is_provided || ran_in_copies || is_deleted_by_user || is_dagmars)
    }

    /// Whether an outside input of the original is one that the user must provide to the step.
    fn needs_outside_file(&self, input: &Input, new_inputs: [&[Input]; 2]) -> bool {
        if matches!(&input.observed, Observation::State(state) if is_empty_outside_file(&input.path, state))
        {
            return false;
        }
        let was_looked_for = new_inputs
            .iter()
            .any(|inputs| observations(inputs, &input.path).next().is_some());
        // Changed code may no longer need the file.
        if self.with_changes && !was_looked_for {
            return false;
        }
        let path = input.path.as_path();
        let project = Path::new(&self.old.record.context.project_directory);
        let checkout = repository_of(path).and_then(Path::parent);
        let is_credential = matches!(input.observed, Observation::State(FileState::Credential(_)));
        match checkout {
            // Git reads `HEAD` whenever it finds a repository. Its other files come and go.
            Some(checkout) => project.starts_with(checkout) && path.ends_with(".git/HEAD"),
            None => is_credential || is_data(&self.old.record.context, &input.path),
        }
    }

    /// The file of this machine from which a path of the fresh directory was copied.
    fn local_source(&self, path: &Path) -> Option<PathBuf> {
        let sources = &self.new_context.fresh_directory.as_ref()?.local_files;
        path.ancestors().find_map(|copy| {
            let mut source = PathBuf::from(sources.get(copy.to_str()?)?);
            source.extend(path.strip_prefix(copy).ok()?);
            Some(source)
        })
    }

    /// The path for which one below the private root stands. Other paths are returned unchanged.
    fn outside_fresh_root(&self, path: &TracedPath) -> TracedPath {
        let mut ancestors = path.as_path().ancestors();
        let root = ancestors.find(|ancestor| ancestor.ends_with(&self.fresh_root));
        match root.and_then(|root| path.as_path().strip_prefix(root).ok()) {
            Some(rest) => TracedPath::new(Path::new("/").join(rest)),
            None => path.clone(),
        }
    }

    /// The first finding that applies to an input, from the most specific to a mere difference.
    fn examine(&self, input: &Input, baseline: &Baseline<'_>) -> Option<Finding> {
        let Input { path, observed } = input;
        // Such a file is compared as the output of the step that wrote it.
        if self.written_by_earlier_steps.contains(path.as_path()) {
            return None;
        }
        if matches!(observed, Observation::State(state) if is_empty_outside_file(path, state)) {
            return None;
        }
        if let Observation::State(FileState::Credential(_)) = observed {
            let is_changed =
                baseline.has_same_salt && baseline.compare(input) == InputMatch::Different;
            return Some(if is_changed {
                Finding::Changed
            } else {
                Finding::Local
            });
        }
        if repository_of(path.as_path()).is_some() {
            if is_file(input) {
                return Some(Finding::Local);
            }
            // Git looks for many files that a repository need not have.
            if !path.as_path().ends_with(".git") {
                return None;
            }
        }
        if let Some(source) = self.local_source(self.outside_fresh_root(path).as_path()) {
            return self.examine_supplied(input, &source, baseline);
        }

        if !self.with_changes {
            if self.is_snapshot_leftover(input) {
                return Some(Finding::Contaminated);
            }
            if self.was_edited(input, baseline) {
                return Some(Finding::Edited);
            }
        }

        let suspicion = match self.in_working_tree(path) {
            Some((root, relative)) => self.examine_working_tree(root, relative, observed, baseline),
            None if path.is_in_project() => self.examine_project(input, baseline),
            None => self.examine_outside(input, baseline),
        };

        if self.with_changes && path.is_in_project() {
            // The user expects project files to differ.
            return suspicion;
        }
        let is_changed = baseline.compare(input) == InputMatch::Different;
        suspicion.or(is_changed.then_some(Finding::Changed))
    }

    /// Whether no step of either run is known to have written the file.
    fn is_source(&self, path: &Path) -> bool {
        !self.written_by_either_run.contains(path)
    }

    /// The user may have supplied a directory that also holds results of the original.
    fn examine_supplied(
        &self,
        input: &Input,
        source: &Path,
        baseline: &Baseline<'_>,
    ) -> Option<Finding> {
        let hash = input.observed.hash()?;
        let comparison = baseline.compare(input);
        let path = input.path.as_path();
        let mut writes = self
            .original_writes_by_hash
            .get(&hash)
            .into_iter()
            .flatten();
        let is_result = writes.any(|written| written.file_name() == path.file_name());
        let may_be_result =
            self.examine_modification_time(source, baseline) == Some(Finding::Contaminated);
        Some(match comparison {
            InputMatch::Same => Finding::Local,
            _ if is_result || may_be_result => Finding::Contaminated,
            InputMatch::Different => Finding::Changed,
            InputMatch::Unknown => Finding::Local,
        })
    }

    fn is_snapshot_leftover(&self, Input { path, observed }: &Input) -> bool {
        observed.hash().is_some_and(|hash| {
            self.snapshot_leftovers
                .contains(&(path.as_path().to_owned(), hash))
        })
    }

    /// Whether the original may have read a version of a project file that this step did not get.
    fn was_edited(&self, input: &Input, baseline: &Baseline<'_>) -> bool {
        let path = input.path.as_path();
        baseline.edits.iter().any(|edit| edit.covers(path))
            && baseline.snapshot.get(path).is_some()
            && self.is_source(path)
            && baseline.compare(input) != InputMatch::Same
    }

    /// If a step did not find a path such as `../data.csv` from the fresh directory, returns the
    /// data file that it would have found from the working tree.
    fn missed_outside_data(&self, Input { path, observed }: &Input) -> Option<TracedPath> {
        if *observed != Observation::State(FileState::Absent) {
            return None;
        }
        let meant = self.outside_fresh_root(path);
        let is_outside_data = meant != *path && is_data(&self.old.record.context, &meant);
        (is_outside_data && meant.as_path().exists()).then_some(meant)
    }

    /// Compares a project file with the original's snapshot. This is needed only if the original
    /// has no reliable trace to compare with.
    fn examine_project(
        &self,
        Input { path, observed }: &Input,
        baseline: &Baseline<'_>,
    ) -> Option<Finding> {
        let has_reliable_trace = baseline.trace.is_some() && !baseline.was_repeated;
        let should_match_snapshot = self.is_in_place && !self.with_changes;
        if has_reliable_trace || !should_match_snapshot {
            return None;
        }

        let path = path.as_path();
        if *observed == Observation::State(FileState::Absent) {
            return self.examine_absent_project_file(path, baseline);
        }

        let hash = observed.hash()?;
        match baseline.snapshot_hash(path) {
            Some(recorded) if recorded == hash => None,
            // No step wrote this file, so another version is an edit that came with a retry.
            Some(_) if self.is_source(path) => Some(Finding::Changed),
            // A step writes this file, or the snapshot lacks it: the original may have left it.
            _ => Some(Finding::Contaminated),
        }
    }

    fn examine_absent_project_file(&self, path: &Path, baseline: &Baseline<'_>) -> Option<Finding> {
        // A reproduction is meant to start without the files that steps write.
        if self.written_by_either_run.contains(path) {
            return None;
        }
        if baseline.snapshot_hash(path).is_some() {
            return Some(Finding::Missing);
        }

        // Without a trace, the only sign that the original found the file is that it exists now.
        let may_have_been_read = baseline.trace.is_none()
            && self
                .working_tree
                .is_some_and(|root| root.join(path).exists());
        let is_unrecorded = may_have_been_read && baseline.snapshot.below(path).is_empty();
        is_unrecorded.then_some(Finding::Missing)
    }

    /// A step reaches the working tree through an absolute path or an editable package. That is
    /// harmless only for a file that is as the original found it.
    fn examine_working_tree(
        &self,
        root: &Path,
        relative: &Path,
        observed: &Observation,
        baseline: &Baseline<'_>,
    ) -> Option<Finding> {
        let hash = observed.hash()?;
        if self.written_by_either_run.contains(relative) {
            return Some(Finding::UsedWorkingTree);
        }
        let snapshot_hash = baseline.snapshot_hash(relative);
        let has_hash = |path: &Path| {
            baseline
                .observations(&TracedPath::new(path))
                .any(|observation| observation.hash() == Some(hash))
        };

        let is_harmless = snapshot_hash == Some(hash)
            || has_hash(relative)
            || has_hash(&root.join(relative))
            || is_in_virtual_environment(&root.join(relative));

        // With `--with-changes`, the user wants the working tree's version of the project files.
        let is_intended = self.with_changes && snapshot_hash.is_some();
        if is_harmless || is_intended {
            return None;
        }
        Some(Finding::UsedWorkingTree)
    }

    fn examine_outside(&self, input: &Input, baseline: &Baseline<'_>) -> Option<Finding> {
        let path = input.path.as_path();
        let hash = input.observed.hash()?;
        // The original's writes in its project have relative paths. That project may be anywhere,
        // so they match any path that ends with them.
        let mut writes = self
            .original_writes_by_hash
            .get(&hash)
            .into_iter()
            .flatten();
        let was_input = baseline.compare(input) == InputMatch::Same;
        if writes.any(|written| path == *written || (!was_input && path.ends_with(written))) {
            return Some(Finding::Contaminated);
        }
        // Ignore Dagmar's state directory. Other paths in the working tree never get here.
        if path.starts_with(self.working_tree?) {
            return None;
        }
        self.examine_modification_time(path, baseline)
    }

    /// Judges a local file by whether it was last modified before, during or after the original.
    fn examine_modification_time(&self, path: &Path, baseline: &Baseline<'_>) -> Option<Finding> {
        let record = &self.old.record;
        let modified = fs::symlink_metadata(path)
            .and_then(|metadata| metadata.modified())
            .ok()?;
        if modified < clock::system(record.first_submitted_at()) {
            None
        } else if modified <= clock::system(record.ended_at?) {
            // The time is the only sign that an untraced step has written the file.
            (self.has_untraced && !is_in_virtual_environment(path)).then_some(Finding::Contaminated)
        } else {
            // If the original has a trace, `examine` compares the contents instead.
            baseline.trace.is_none().then_some(Finding::Changed)
        }
    }

    /// The working tree and the path in it, if the path is there and is not Dagmar's own.
    fn in_working_tree<'p>(&self, path: &'p TracedPath) -> Option<(&'a Path, &'p Path)> {
        let root = self.working_tree?;
        let relative = path.as_path().strip_prefix(root).ok()?;
        let is_own = relative
            .as_os_str()
            .as_encoded_bytes()
            .starts_with(STATE_DIR_PREFIX);
        (!is_own).then_some((root, relative))
    }

    fn baseline(
        &mut self,
        original: Option<&'a RecordedTask>,
        new: &Trace,
    ) -> Result<Baseline<'a>, Error> {
        let trace = original.and_then(RecordedTask::complete_trace);
        let root = original.map_or(self.old.last_snapshot(), |step| {
            self.old.snapshot_of(&step.node)
        });
        let snapshot = self.snapshots.get(root)?.unwrap_or_default();

        Ok(Baseline {
            edits: original.map_or_else(Vec::new, |step| {
                step.node.project_edits(&self.old.record.context)
            }),
            trace,
            shared: self.shared(trace)?,
            snapshot,
            was_repeated: original.is_some_and(|step| step.node.attempts.len() > 1),
            has_same_salt: trace.is_some_and(|trace| trace.key.salt == new.key.salt),
        })
    }

    fn shared(&mut self, trace: Option<&Trace>) -> Result<Rc<SharedInputs>, Error> {
        let Some(trace) = trace else {
            return Ok(Rc::default());
        };
        if !self.shared.contains_key(&trace.shared_inputs) {
            let loaded = if_available(trace.load_shared_inputs(self.blobs))?.unwrap_or_default();
            self.shared.insert(trace.shared_inputs, Rc::new(loaded));
        }
        Ok(self.shared[&trace.shared_inputs].clone())
    }
}

impl Baseline<'_> {
    fn snapshot_hash(&self, path: &Path) -> Option<Digest> {
        Some(self.snapshot.get(path)?.content()?.hash)
    }

    fn observations<'s>(&'s self, path: &TracedPath) -> impl Iterator<Item = &'s Observation> {
        let own = self.trace.map_or(&[][..], |trace| &trace.inputs);
        observations(own, path).chain(observations(&self.shared.inputs, path))
    }

    /// A path can have several observations, and one that is the same is enough.
    fn compare(&self, Input { path, observed }: &Input) -> InputMatch {
        let mut result = InputMatch::Unknown;
        for recorded in self.observations(path) {
            match is_same_observation(recorded, observed) {
                Some(true) => return InputMatch::Same,
                Some(false) => result = InputMatch::Different,
                None => {}
            }
        }
        result
    }
}

/// None if only one of the two is a listing, so that they cannot be compared.
fn is_same_observation(recorded: &Observation, observed: &Observation) -> Option<bool> {
    match (recorded, observed) {
        (Observation::Listing(old), Observation::Listing(new)) => {
            let [old, new] = [old, new].map(Listing::without_file_types);
            let mut different = old.missing_from(&new).chain(new.missing_from(&old));
            // Ignore hidden names, because a snapshot lacks `.git` and the like.
            Some(different.all(|name| {
                name.as_bytes().starts_with(b".") || !old.counts(name) || !new.counts(name)
            }))
        }
        (Observation::Listing(_), _) | (_, Observation::Listing(_)) => None,
        _ => Some(recorded.agrees_with(observed)),
    }
}

impl Finding {
    fn caveat(self, files: &SortedSet<TracedPath>) -> Caveat {
        use CaveatKind::{Contaminated, MissingInput, NotCompared, OtherInput};
        let paths = list(files.iter().map(|file| {
            if file.as_path().as_os_str().is_empty() {
                format!("the {}", StepInput::File(PathBuf::new()))
            } else {
                file.to_string()
            }
        }));
        match self {
            Finding::Contaminated => {
                Contaminated.with(format!("read {paths}, which the original may have written"))
            }
            Finding::UsedWorkingTree => Contaminated.with(format!(
                "used the working tree instead of its copy: {paths}"
            )),
            Finding::Missing => {
                MissingInput.with(format!("ran without {paths}{}", input_flags(files)))
            }
            Finding::Edited => NotCompared.with(format!(
                "read {paths}, which changed during the original run"
            )),
            Finding::Local => OtherInput.with(format!("used your {paths}")),
            Finding::Changed => OtherInput.with(list(
                files.iter().map(|file| file.change(ChangeKind::Modified)),
            )),
        }
    }
}

/// The end of a message about missing files, with the flags that supply those in the project.
fn input_flags(files: &SortedSet<TracedPath>) -> String {
    let in_project = files
        .iter()
        .take(LISTED_MAX)
        .filter(|file| file.is_in_project());
    let flags: Vec<String> = in_project
        .map(|file| format!("--input {}", shell_quote(&file.to_string())))
        .collect();
    if flags.is_empty() {
        return String::new();
    }
    format!("; to supply yours, add {}", flags.join(" "))
}

/// Whether the step found a regular file.
fn is_file(input: &Input) -> bool {
    matches!(
        input.observed,
        Observation::Module(_)
            | Observation::State(FileState::File { .. } | FileState::Credential(_))
    )
}

/// The files of a Python virtual environment are not suspicious even if the original has built it.
/// The report compares the versions of its packages instead.
fn is_in_virtual_environment(path: &Path) -> bool {
    path.ancestors()
        .skip(1)
        .any(|parent| parent.join(VIRTUAL_ENVIRONMENT_MARKER).exists())
}
