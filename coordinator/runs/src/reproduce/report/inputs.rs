//! Checks that the steps of a reproduction read the same inputs as the original run, and not files
//! that the original run produced.
//!
//! A step that finds the original's `/data/model.pkl` and skips its training would seem to
//! reproduce perfectly. Such an input is *contaminated*. Each input in a step's trace is compared
//! with its *baseline*: the trace of the same step in the original, or else the original's
//! snapshot.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use dagmar_common::context::ProjectEdit;
use dagmar_common::error::Error;
use dagmar_common::ids::Digest;
use dagmar_common::record::NodeStatus;
use dagmar_daemon::clock;
use dagmar_storage::BlobSource;
use dagmar_storage::trace::{
    FileState, Input, Listing, Observation, SharedInputs, Trace, TracedPath,
};
use dagmar_storage::tree::Tree;

use crate::recorded_inputs::if_available;
use crate::recorded_run::{RecordedRun, RecordedTask, Snapshots};
use crate::reproduce::caveat::Caveat;
use crate::reproduce::earlier_writes::possible_writes;
use crate::reproduce::list;
use crate::reproduce::outside_files::is_data;

/// The start of the name of a state directory, which has Dagmar's own files.
const STATE_DIR_PREFIX: &[u8] = b".dagmar";

/// The file that marks a Python virtual environment.
const VIRTUAL_ENVIRONMENT_MARKER: &str = "pyvenv.cfg";

/// Visits the steps of a reproduction in the order in which they started.
pub(super) struct InputAudit<'a> {
    blobs: &'a dyn BlobSource,
    old: &'a RecordedRun<'a>,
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
    /// The paths that the reproduction's steps visited so far have written.
    written_by_earlier_steps: HashSet<&'a Path>,
    snapshots: Snapshots<'a>,
    /// The shared inputs that have been loaded, by their blobs.
    shared: HashMap<Option<Digest>, Rc<SharedInputs>>,
    checked_shared: HashSet<SharedInputBlobs>,
}

/// The blobs with the shared inputs of one step in the two runs.
#[derive(PartialEq, Eq, Hash)]
struct SharedInputBlobs {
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
    /// The step did not find a file that the original's snapshot has.
    NotRestored,
    /// The step did not find a file that exists here, but that the original did not record.
    NotRecorded,
    /// The step did not find data outside the project that the original has read.
    Missing,
    /// The file was edited while the original ran, so that may have read another version.
    Edited,
    /// The input differs from what the original found.
    Changed,
    /// A file with credentials differs from the one that the original read.
    ChangedCredentials,
    /// The original has no hash of these credentials, or one with another salt.
    UncomparedCredentials,
}

impl<'a> InputAudit<'a> {
    pub fn new(
        blobs: &'a dyn BlobSource,
        [old, new]: [&'a RecordedRun<'a>; 2],
        working_tree: Option<&'a Path>,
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
        Ok(InputAudit {
            blobs,
            old,
            working_tree,
            is_in_place,
            with_changes,
            has_untraced: originals.iter().any(|step| step.complete_trace().is_none()),
            original_writes_by_hash,
            snapshot_leftovers: possible_writes(blobs, &old.record.context)?,
            fresh_root: format!("live/{}/project", new.record.run_id).into(),
            written_by_either_run,
            written_by_earlier_steps: HashSet::new(),
            snapshots: old.snapshots(),
            shared: HashMap::new(),
            checked_shared: HashSet::new(),
        })
    }

    /// Lets later steps read the files of this step without a finding. For a replayed step, which
    /// gets caveats of its own, call this instead of [`Self::check`].
    pub fn record_writes(&mut self, step: &'a RecordedTask) {
        self.written_by_earlier_steps.extend(step.written());
    }

    pub fn check(
        &mut self,
        step: &'a RecordedTask,
        original: Option<&'a RecordedTask>,
    ) -> Result<Vec<Caveat>, Error> {
        let mut caveats = Vec::new();
        if let Some(trace) = step.complete_trace() {
            let baseline = self.baseline(original, trace)?;
            let blobs = SharedInputBlobs {
                old: baseline.trace.and_then(|trace| trace.shared_inputs),
                new: trace.shared_inputs,
            };
            // Many steps have the same shared inputs. Report those only for the first.
            let shared = if self.checked_shared.insert(blobs) {
                self.shared(Some(trace))?
            } else {
                Rc::default()
            };

            let has_new_failure = step.node.status == NodeStatus::Failed
                && original.is_some_and(|original| original.node.status == NodeStatus::Succeeded);
            let findings = self.findings(trace, &shared, &baseline);
            caveats.extend(
                findings
                    .into_iter()
                    .map(|(finding, paths)| finding.caveat(list(paths))),
            );
            if has_new_failure && baseline.trace.is_none() && self.is_in_place {
                caveats.push(Caveat::UnknownInputs);
            }
        }
        self.record_writes(step);
        Ok(caveats)
    }

    /// The paths in a trace that must be reported, by the reason.
    fn findings(
        &self,
        trace: &Trace,
        shared: &SharedInputs,
        baseline: &Baseline<'_>,
    ) -> BTreeMap<Finding, BTreeSet<TracedPath>> {
        let mut findings = BTreeMap::<_, BTreeSet<_>>::new();
        for input in trace.inputs.iter().chain(&shared.inputs) {
            if let Some(finding) = self.examine(input, baseline) {
                findings
                    .entry(finding)
                    .or_default()
                    .insert(input.path.clone());
            } else if baseline.trace.is_none()
                && let Some(path) = self.missed_outside_data(input)
            {
                findings
                    .entry(Finding::NotRecorded)
                    .or_default()
                    .insert(path);
            }
        }

        for write in &trace.writes {
            if self.in_working_tree(&write.path).is_some() {
                findings
                    .entry(Finding::UsedWorkingTree)
                    .or_default()
                    .insert(write.path.clone());
            }
        }

        findings
    }

    /// The first finding that applies to an input, from the most specific to a mere difference.
    fn examine(&self, input: &Input, baseline: &Baseline<'_>) -> Option<Finding> {
        let Input { path, observed } = input;
        // Such a file is compared as the output of the step that wrote it.
        if self.written_by_earlier_steps.contains(path.as_path()) {
            return None;
        }
        if let Observation::State(FileState::Credential(_)) = observed {
            return baseline.examine_credentials(input);
        }
        if self.is_missing_data(input, baseline) {
            return Some(Finding::Missing);
        }

        if self.expects_recorded_project() {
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

    fn expects_recorded_project(&self) -> bool {
        !self.with_changes
    }

    /// Whether no step of either run is known to have written the file.
    fn is_source(&self, path: &Path) -> bool {
        !self.written_by_either_run.contains(path)
    }

    fn is_missing_data(&self, Input { path, observed }: &Input, baseline: &Baseline<'_>) -> bool {
        *observed == Observation::State(FileState::Absent)
            && is_data(&self.old.record.context, path)
            && baseline
                .observations(path)
                .any(|observation| content_hash(observation).is_some())
    }

    fn is_snapshot_leftover(&self, Input { path, observed }: &Input) -> bool {
        content_hash(observed).is_some_and(|hash| {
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
        let root = path
            .as_path()
            .ancestors()
            .find(|ancestor| ancestor.ends_with(&self.fresh_root))?;
        let meant = TracedPath::new(Path::new("/").join(path.as_path().strip_prefix(root).ok()?));
        (is_data(&self.old.record.context, &meant) && meant.as_path().exists()).then_some(meant)
    }

    /// Compares a project file with the original's snapshot. This is needed only if the original
    /// has no reliable trace to compare with.
    fn examine_project(
        &self,
        Input { path, observed }: &Input,
        baseline: &Baseline<'_>,
    ) -> Option<Finding> {
        let has_reliable_trace = baseline.trace.is_some() && !baseline.was_repeated;
        let should_match_snapshot = self.is_in_place && self.expects_recorded_project();
        if has_reliable_trace || !should_match_snapshot {
            return None;
        }

        let path = path.as_path();
        if *observed == Observation::State(FileState::Absent) {
            return self.examine_absent_project_file(path, baseline);
        }

        let hash = content_hash(observed)?;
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
            return Some(Finding::NotRestored);
        }

        // Without a trace, the only sign that the original found the file is that it exists now.
        let may_have_been_read = baseline.trace.is_none()
            && self
                .working_tree
                .is_some_and(|root| root.join(path).exists());
        let is_unrecorded = may_have_been_read && baseline.snapshot.below(path).is_empty();
        is_unrecorded.then_some(Finding::NotRecorded)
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
        let hash = content_hash(observed)?;
        if self.written_by_either_run.contains(relative) {
            return Some(Finding::UsedWorkingTree);
        }
        let snapshot_hash = baseline.snapshot_hash(relative);
        let has_hash = |path: &Path| {
            baseline
                .observations(&TracedPath::new(path))
                .any(|observation| content_hash(observation) == Some(hash))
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
        let hash = content_hash(&input.observed)?;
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
        self.examine_modification_time(path, baseline)
    }

    /// Judges an outside file by whether it was last modified before, during or after the original.
    fn examine_modification_time(&self, path: &Path, baseline: &Baseline<'_>) -> Option<Finding> {
        let record = &self.old.record;
        let root = self.working_tree?;
        // Ignore Dagmar's state directory. Other paths in the working tree never get here.
        if path.starts_with(root) {
            return None;
        }

        let modified = fs::symlink_metadata(path)
            .and_then(|metadata| metadata.modified())
            .ok()?;
        let first_submit_time = match record.context.first_submit_time {
            Some(time) if record.generation > 0 => time,
            _ => record.submitted_at,
        };
        if modified < clock::system(first_submit_time) {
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
                self.old.record.context.edits_of(&step.node)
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

    fn examine_credentials(&self, input: &Input) -> Option<Finding> {
        match self.compare(input) {
            InputMatch::Same if self.has_same_salt => None,
            InputMatch::Different if self.has_same_salt => Some(Finding::ChangedCredentials),
            _ => Some(Finding::UncomparedCredentials),
        }
    }

    fn observations<'s>(
        &'s self,
        path: &TracedPath,
    ) -> impl Iterator<Item = &'s Observation> + use<'s> {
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
            // Ignore hidden names, because a snapshot lacks `.git` and the like.
            let names = |listing: &Listing| {
                listing
                    .names
                    .iter()
                    .filter(|name| !name.as_bytes().starts_with(b"."))
                    .filter(|name| old.counts(name) && new.counts(name))
                    .cloned()
                    .collect::<Vec<_>>()
            };
            Some(names(old) == names(new))
        }
        (Observation::Listing(_), _) | (_, Observation::Listing(_)) => None,
        _ => Some(match (content_hash(recorded), content_hash(observed)) {
            (None, None) => recorded == observed,
            (old, new) => old == new,
        }),
    }
}

impl Finding {
    fn caveat(self, paths: String) -> Caveat {
        match self {
            Finding::Contaminated => Caveat::Contaminated(paths),
            Finding::UsedWorkingTree => Caveat::UsedWorkingTree(paths),
            Finding::NotRestored => Caveat::NotRestored(paths),
            Finding::NotRecorded => Caveat::NotRecorded(paths),
            Finding::Missing => Caveat::MissingInputs(paths),
            Finding::Edited => Caveat::EditedInputs(paths),
            Finding::Changed => Caveat::ChangedInputs(paths),
            Finding::ChangedCredentials => Caveat::ChangedCredentials(paths),
            Finding::UncomparedCredentials => Caveat::UncomparedCredentials(paths),
        }
    }
}

/// The observations of one path among sorted inputs.
pub(super) fn observations<'i>(
    inputs: &'i [Input],
    path: &TracedPath,
) -> impl Iterator<Item = &'i Observation> + use<'i> {
    let rest = &inputs[inputs.partition_point(|input| input.path < *path)..];
    rest[..rest.partition_point(|input| input.path == *path)]
        .iter()
        .map(|input| &input.observed)
}

/// The files of a Python virtual environment are not suspicious even if the original has built it.
/// The report compares the versions of its packages instead.
fn is_in_virtual_environment(path: &Path) -> bool {
    path.ancestors()
        .skip(1)
        .any(|parent| parent.join(VIRTUAL_ENVIRONMENT_MARKER).exists())
}

fn content_hash(observed: &Observation) -> Option<Digest> {
    match observed {
        Observation::State(state) => state.hash(),
        Observation::Module(hash) => Some(*hash),
        Observation::AbsentOrEmpty | Observation::AbsentOrOwn(_) | Observation::Listing(_) => None,
    }
}
