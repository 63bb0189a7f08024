//! Stores the trace of an ended attempt, and enters its result in the cache.
//!
//! Up to three kinds of cache entries are written: the step's history, which explains later misses;
//! the results under the full key, which can be hits; and the command's `Selector`s, which tell a
//! lookup which parameters and artifacts belong in that key.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use dagmar_cache::{CacheEntry, CachedResult, Selector};
use dagmar_environment::host::confinement::ACCOUNT_FILES;
use dagmar_environment::host::error_text::error_text;
use dagmar_environment::host::run_as;
use dagmar_environment::local::attached;
use dagmar_environment::task::homes::HOMES_DIR;
use dagmar_environment::task::location::task_directory;
use dagmar_environment::task::outputs::report_path;
use dagmar_environment::task::secrets::mask_text;
use dagmar_inputs::{FileView, traced_code};
use dagmar_storage::BlobSource;
use dagmar_storage::references::BlobUse;
use dagmar_storage::trace::{
    Doubt, FileState, Input, Observation, Precondition, Prior, SharedInputs, StepKey, Trace,
    TracedCode, TracedPath, TracedResult, Write, written_state,
};
use dagmar_storage::tree::BlobSink;
use dagmar_supervisor::masks::Masks;
use dagmar_supervisor::sync::lock;
use dagmar_tracer::report::Report;
use dagmar_tracer::{IgnoreRules, Layout, Observed, SideFiles};
use dagmar_types::cache_status::CacheStatus;
use dagmar_types::code_fingerprint::EntryPoints;
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::graph::{Function, TaskCommand};
use dagmar_types::ids::Digest;
use dagmar_types::lease::{Outcome, TrialStatus};
use dagmar_types::output::OutputValue;
use dagmar_types::step_path::wildcard_path;
use dagmar_types::time::WallTime;
use dagmar_types::value::Value;
use dagmar_types::{encoding, large_value};
use tracing::warn;

use super::contents::{Installations, SecretFiles};
use super::key::{FixedKey, Trial};
use super::lookup::{Miss, not_cacheable};
use super::miss_reason::MissReason;
use super::view::StepView;
use super::{add_metadata, canonical, log, races, side_by_side};
use crate::catalog_put::OutputWriter;
use crate::workspaces::Workspaces;
use crate::{Attempt, EndedTrial, Workspace, returned_data};

/// A longer reason is cut off.
const REASON_CHARS_MAX: usize = 300;

/// A traced attempt between the end of its process and the storing of its trace.
pub struct Recording {
    attempt: Arc<Attempt>,
    /// The canonical directory in which it ran.
    project: PathBuf,
    /// None if the attempt had no cache lookup, or was adopted from an earlier daemon.
    miss: Option<Miss>,
    observed: Observed,
}

impl Workspaces {
    /// Finds out what a traced attempt has read and written. Call it before anything changes its
    /// directory.
    pub fn observe(
        &self,
        outcome: &Outcome,
        ended: &EndedTrial,
        is_awaited: &AtomicBool,
    ) -> Option<Recording> {
        if !ended.task.is_traced() {
            return None;
        }
        let attempt = self.attempts.get(outcome.fence)?;
        let project = canonical(
            ended
                .workspace
                .as_ref()
                .map_or(&*self.root, Workspace::path),
        );
        let miss = lock(&attempt.cache_miss).take();
        let trial =
            self.repeat_during_outage(is_awaited, || Trial::new(self, &attempt.start, &project));
        let observed = match trial {
            Ok(trial) => {
                let observed = trial.observe(outcome, ended);
                // This only saves time, and recording will meet the same error.
                let _ = trial.prefetch_results_entry(&attempt, &observed, outcome);
                observed
            }
            Err(error) => not_traced(error.to_string()),
        };
        Some(Recording {
            attempt,
            project,
            miss,
            observed,
        })
    }

    /// A cancelled attempt leaves no trace, but may have changed a file that another step has used.
    pub fn check_races_of_cancelled(&self, outcome: &mut Outcome, ended: &EndedTrial) {
        let project = canonical(&self.root);
        if let Some(attempt) = self.attempts.get(outcome.fence)
            && ended.task.is_traced()
            && self.is_in_place(&attempt.start)
            && let Ok(trial) = Trial::new(self, &attempt.start, &project)
        {
            let ignore = trial.ignore_rules(&trial.resolved_ignore_patterns(), outcome);
            let report = report_path(&ended.output);
            let uses =
                dagmar_tracer::observe_uses(&report, &trial.layout(ignore, Vec::new()), self);
            let uses = trial.comparable_uses(uses, outcome, ended.masks.as_deref());
            races::add_to_outcome(trial.find_races(uses, outcome), outcome);
        }
    }

    /// Adds its trace, its cache status and its races to the outcome of a published attempt. A
    /// failure to store the trace does not fail the step.
    pub fn record(
        &self,
        recording: Recording,
        outcome: &mut Outcome,
        ended: &EndedTrial,
        is_awaited: &AtomicBool,
    ) {
        let mut races = Vec::new();
        if self.is_in_place(&recording.attempt.start)
            && let Ok(trial) = Trial::new(self, &recording.attempt.start, &recording.project)
        {
            races = trial.find_races(recording.observed.uses.clone(), outcome);
        }
        self.store_trace(recording, outcome, ended, is_awaited);
        // Only now, because a cache hit repeats the metadata in the trace.
        races::add_to_outcome(races, outcome);
    }

    fn store_trace(
        &self,
        recording: Recording,
        outcome: &mut Outcome,
        ended: &EndedTrial,
        is_awaited: &AtomicBool,
    ) {
        // For an attached command, the supervisor has measured only the process that stood in for it.
        if attached::has_caller() {
            outcome.usage = None;
        }
        let has_clues = Cell::new(false);
        let recorded =
            Trial::new(self, &recording.attempt.start, &recording.project).and_then(|trial| {
                let masks = ended.masks.as_deref();
                let recorder = Recorder {
                    trial: &trial,
                    attempt: &recording.attempt,
                    masks,
                    is_awaited,
                    has_clues: &has_clues,
                };
                recorder.record(recording.observed, recording.miss.as_ref(), outcome)
            });
        self.file_hashes().save();
        let not_stored = recorded.unwrap_or_else(|error| {
            let reason = error_text("cannot store the trace", &error);
            warn!("{reason}");
            Some(reason)
        });
        if ended.task.cache.is_none() || outcome.status != TrialStatus::Succeeded {
            return;
        }

        let display = |reason: &String| display_reason(reason, ended.masks.as_deref());
        let Miss { since, reasons, .. } = recording.miss.unwrap_or_default();
        let reasons = Vec::from_iter(reasons.iter().map(MissReason::to_string));

        // The outputs of the step may leave little room, so drop reasons until the status fits.
        for count in (0..=reasons.len()).rev() {
            let status = CacheStatus::Miss {
                since: since.as_ref().map(CachedResult::reference),
                reasons: reasons.iter().take(count).map(display).collect(),
                not_stored: not_stored.as_ref().map(display),
                has_clues: has_clues.get(),
            };
            if add_metadata(outcome, |metadata| metadata.cache = Some(Box::new(status))) {
                break;
            }
        }
    }
}

impl Trial<'_> {
    fn observe(&self, outcome: &Outcome, ended: &EndedTrial) -> Observed {
        let workspaces = self.workspaces;
        let task = &*self.start.task;
        let has_terminal = workspaces
            .cache
            .executor
            .get()
            .is_some_and(|executor| executor.has_terminal);
        let patterns = self.resolved_ignore_patterns();
        let mut observed = if has_terminal {
            not_traced("it ran on a terminal")
        } else if task.environment.executor.is_some() {
            not_traced("an executor plugin started it")
        } else {
            let returned = returned_data::paths_in(task, &self.start.kinds, &outcome.outputs);
            let returned = returned.iter().map(|path| ended.directory.join(path));
            let layout = self.layout(self.ignore_rules(&patterns, outcome), returned.collect());
            let report = report_path(&ended.output);
            let hashes = workspaces.file_hashes();
            run_as::impersonate(|| dagmar_tracer::observe(&report, &layout, hashes, workspaces))
        };
        observed.side_files.ignored.declared = task.ignored_paths().to_vec();
        observed.side_files.ignored.patterns = patterns;
        observed.uses = self.comparable_uses(observed.uses, outcome, ended.masks.as_deref());

        let requested = outcome.metadata.requested_files.iter().map(String::as_str);
        let patterns = task.catalog.put.iter().map(String::as_str).chain(requested);
        if !observed
            .doubts
            .iter()
            .any(|doubt| matches!(doubt, Doubt::NotTraced(_)))
        {
            self.add_put_inputs(patterns, &mut observed);
        }
        observed.inputs.sort_unstable();
        observed
    }

    /// Has the cluster read the entry for this attempt's result while its outputs are uploaded.
    fn prefetch_results_entry(
        &self,
        attempt: &Attempt,
        observed: &Observed,
        outcome: &Outcome,
    ) -> Result<(), Error> {
        let Some(remote) = &self.workspaces.remote else {
            return Ok(());
        };
        if self.start.task.cache.is_none() || outcome.status != TrialStatus::Succeeded {
            return Ok(());
        }
        let fixed = self.fixed_key()?;
        let selected = self.select(
            &self.selector(attempt, observed),
            outcome.metadata.image().as_deref(),
        )?;
        remote.prefetch_cache_entries(&self.results_entries(&fixed, &selected));
        Ok(())
    }

    /// The directories by which the paths in the tracer's report are classified.
    fn layout(&self, ignore: IgnoreRules, returned: Vec<PathBuf>) -> Layout {
        let workspaces = self.workspaces;
        let state = workspaces.blobs.parent().map(canonical);
        let mut private = workspaces.private_dirs();
        if run_as::StepRights::current().is_separated() {
            // The step sees other versions of the account files than this process.
            private.extend(ACCOUNT_FILES.map(|file| canonical(Path::new(file))));
        }

        // A reproduction runs in place, but below a child of a private directory. That child
        // mirrors `/`, with the project and the inputs from outside of it, so its files must be
        // traced.
        let is_child_of_private = |dir: &&Path| private.iter().any(|own| dir.parent() == Some(own));
        let fresh_directory = if self.is_in_place() {
            self.project.ancestors().find(is_child_of_private)
        } else {
            None
        };

        Layout {
            fresh_directory: fresh_directory.map(Path::to_owned),
            project: self.project.to_owned(),
            in_place_since: self.is_in_place().then_some(self.start.name.origin),
            homes: private
                .iter()
                .find(|dir| workspaces.remote.is_some() && dir.ends_with(HOMES_DIR))
                .cloned(),
            private,
            ignore,
            returned,
            state: state.filter(|state| state.starts_with(self.project)),
        }
    }
}

struct Recorder<'a> {
    trial: &'a Trial<'a>,
    attempt: &'a Attempt,
    masks: Option<&'a Masks>,
    is_awaited: &'a AtomicBool,
    /// Set if the trace can lead to advice about the options of `cache`.
    has_clues: &'a Cell<bool>,
}

impl Recorder<'_> {
    /// Stores the trace, adds it to `outcome`, and writes the cache entries. If the attempt has
    /// succeeded but its result cannot be cached, returns the reason.
    fn record(
        &self,
        mut observed: Observed,
        miss: Option<&Miss>,
        outcome: &mut Outcome,
    ) -> Result<Option<String>, Error> {
        let trial = self.trial;
        let workspaces = trial.workspaces;
        let has_succeeded = outcome.status == TrialStatus::Succeeded;
        // For `ttl`, a result is as old as its process: a resident process may still use what a
        // server told it before this attempt.
        let process_started_at = observed.report.started_at.unwrap_or(outcome.started_at);
        let started_at = process_started_at.min(outcome.started_at);

        // Complete the key with what the step has turned out to use.
        let fixed = self.retry_during_outage(|| trial.fixed_key())?;
        let selector = trial.selector(self.attempt, &observed);
        let image = outcome.metadata.image();
        let selected = self.retry_during_outage(|| trial.select(&selector, image.as_deref()))?;
        let results_entries = trial.results_entries(&fixed, &selected);
        let key = trial.whole_key(&fixed, selected, &outcome.outputs);

        let secret_files = SecretFiles::new(trial, self.masks);
        let last_shared = self.last_shared();
        let side_files = std::mem::take(&mut observed.side_files);
        let mut trace = self.trace_of(key, observed, &secret_files, &last_shared);
        self.add_side_files(&mut trace, &side_files, outcome);
        let refusal = self
            .retry_during_outage(|| self.cache_refusal(miss, &fixed, &trace, &outcome.outputs))?;
        let refusal = self.attached_refusal(outcome).or(refusal);
        let is_cacheable = has_succeeded && trial.start.task.cache.is_some() && refusal.is_none();

        // Store the trace even if it cannot be cached: `retry` and `reproduce` read it too.
        let mut writer = OutputWriter::new(workspaces.store()?);
        let shared = self.split_shared(&mut trace, &last_shared);
        if !shared.inputs.is_empty() {
            trace.shared_inputs = Some(put_bytes(&mut writer, shared.to_bytes())?);
        }
        // A cluster never restores files, and neither does a step that is up to date.
        let is_restorable = is_cacheable && workspaces.remote.is_none() && !trace.has_updates();
        let stored = trial.store_writes(&mut writer, &trace.writes, outcome, is_restorable);
        let stored = stored.map(|root| trace.written_files = root);
        let not_stored = refusal.or(failure_text("cannot store the step's files", stored));
        match trial.store_inputs(&mut writer, &trace.inputs, &secret_files) {
            Ok(root) => trace.input_files = root,
            Err(error) => warn!(
                "{}",
                error_text("cannot store the inputs of a step", &error)
            ),
        }
        if has_succeeded {
            trace.result = Some(self.store_result(&mut writer, outcome)?);
        }

        let blob = put_bytes(&mut writer, trace.to_bytes())?;
        let blobs = writer.commit()?;

        // Only a successful attempt gets cache entries, which all point to the trace.
        let mut entries = Vec::new();
        let mut latest_update = None;
        if has_succeeded {
            let result = self.cached_result(blob, started_at, &fixed);
            let entry = CacheEntry::of(result.clone());
            entries = self.history_entries(&entry, self.replace_last_shared(shared));
            let versions = trial.file_version_entries(&side_files);
            entries.extend(versions.into_iter().map(|key| (key, entry.clone())));
            if is_cacheable && not_stored.is_none() {
                entries.extend(results_entries.into_iter().map(|key| (key, entry.clone())));
                latest_update = trace.has_updates().then_some(result);
                if let Some(entry) = self.selector_entry(&fixed, selector)? {
                    entries.push((fixed.selectors_entry, entry));
                }
            }
        }

        let not_added = self.publish(blob, &self.unsent(&blobs, outcome), entries)?;
        add_metadata(outcome, |metadata| metadata.trace = Some(blob));
        trial.end_execution(&trace, latest_update)?;
        if !has_succeeded {
            return Ok(None);
        }
        Ok(not_stored.or(not_added))
    }

    fn retry_during_outage<T>(&self, work: impl FnMut() -> Result<T, Error>) -> Result<T, Error> {
        self.trial
            .workspaces
            .repeat_during_outage(self.is_awaited, work)
    }

    fn trace_of(
        &self,
        key: StepKey,
        observed: Observed,
        secret_files: &SecretFiles<'_>,
        last_shared: &SharedInputs,
    ) -> Trace {
        let mut trace = Trace {
            key,
            inputs: observed.inputs,
            tested_files: observed.tested_files,
            writes: observed.writes,
            preconditions: observed.preconditions,
            uses: observed.uses.into_iter().map(|(used, _)| used).collect(),
            connections: observed.connections,
            doubts: observed.doubts,
            charge: observed.report.charge,
            ..Trace::default()
        };
        // The tracer cannot tell which of the items in a process has written a file.
        if self.trial.start.task.concurrency().is_some()
            && let Some(write) = trace.writes.first()
        {
            trace
                .doubts
                .insert(0, Doubt::ConcurrentWrite(write.path.clone()));
        }
        self.doubt_shared_updates(&mut trace);
        self.protect_secrets(&mut trace, secret_files, last_shared);
        if self.attempt.checkpoint.origin().is_some() {
            trace.doubts.insert(0, Doubt::RestoredCheckpoint);
        }
        if self.attempt.may_have_awaited_calls() {
            trace.doubts.insert(0, Doubt::AwaitedCalls);
        }
        trace.code = self.code(&trace.inputs, observed.report.called);
        let worker_paths = self.trial.workspaces.worker_paths();
        worker_paths.make_portable(&mut trace);
        trace
    }

    /// Records which files were ignored, and the clues to others that could be.
    fn add_side_files(&self, trace: &mut Trace, side_files: &SideFiles, outcome: &Outcome) {
        let has_secret = |bytes: &[u8]| {
            self.masks
                .is_some_and(|masks| masks.mask_bytes(bytes) != bytes)
        };
        let is_public =
            |path: &TracedPath| !has_secret(path.as_path().as_os_str().as_encoded_bytes());
        trace.ignored = side_files.ignored.clone();
        trace.ignored.read.retain(is_public);
        trace.ignored.written.retain(is_public);
        if outcome.status != TrialStatus::Succeeded {
            return;
        }

        let clues = self.trial.clues(trace, side_files, outcome);
        let encoded = encoding::encode(&clues);
        if !has_secret(&encoded) {
            trace.clues = clues;
        }
        let policy = self.trial.start.task.cache.as_ref();
        let forbids_network = policy.is_some_and(|policy| !policy.allows_network());
        let needs_network_option = forbids_network && !trace.connections.is_empty();
        self.has_clues
            .set(needs_network_option || trace.clues.may_lead_to_advice());
    }

    /// Finds the updated files that another step of this run has also written. The tracer cannot
    /// notice a step that was up to date, because it has touched nothing.
    fn doubt_shared_updates(&self, trace: &mut Trace) {
        let written = lock(&self.trial.run.written);
        let is_shared = |precondition: &mut Precondition| {
            precondition.found.is_update() && written.contains(&precondition.path)
        };
        for shared in trace.preconditions.extract_if(.., is_shared) {
            trace.doubts.push(Doubt::ModifiedInput(shared.path));
        }
    }

    /// Why the result must not be reused, if there is a reason.
    fn cache_refusal(
        &self,
        miss: Option<&Miss>,
        fixed: &FixedKey,
        trace: &Trace,
        outputs: &[OutputValue],
    ) -> Result<Option<String>, Error> {
        let Some(miss) = miss else {
            return Ok(Some("the worker restarted while the step ran".to_owned()));
        };
        if miss
            .fixed_key
            .is_some_and(|at_lookup| at_lookup != fixed.digest)
        {
            let reason = "a secret or the requirements changed while the step ran";
            return Ok(Some(reason.to_owned()));
        }
        if let Some(reason) = not_cacheable(&self.trial.start.task, trace) {
            return Ok(Some(reason.to_string()));
        }
        self.private_path_refusal(outputs)
    }

    /// A reason against caching the command of `dagmar run --cache`, whose hits must print exactly
    /// what it has printed.
    fn attached_refusal(&self, outcome: &Outcome) -> Option<String> {
        let streams = self.trial.start.task.attached_streams?;
        let is_whole = self.trial.workspaces.logs().is_some_and(|logs| {
            let has_lost_output = logs.flush_and_check().is_some();
            let range = outcome.log.as_ref();
            !has_lost_output && range.is_none_or(|range| log::is_kept_whole(logs, range))
        });
        let checked = attached::check_repeatable(streams, is_whole && self.masks.is_none());
        checked.err().map(|reason| reason.to_string())
    }

    fn store_result(
        &self,
        writer: &mut OutputWriter<'_>,
        outcome: &Outcome,
    ) -> Result<TracedResult, Error> {
        let log = match self.trial.workspaces.logs().zip(outcome.log.as_ref()) {
            Some((logs, range)) => Some(put_bytes(
                writer,
                log::capture(logs, range, &self.trial.start.task)?,
            )?),
            None => None,
        };
        let returns = self.trial.start.task.returns.iter();
        Ok(TracedResult {
            outputs: outcome.outputs.clone(),
            artifacts: outcome.artifacts.clone(),
            metadata: outcome.metadata.clone(),
            returns: returns.map(|returned| returned.name.to_string()).collect(),
            log,
        })
    }

    fn cached_result(&self, trace: Digest, started_at: WallTime, fixed: &FixedKey) -> CachedResult {
        let name = &self.trial.start.name;
        CachedResult {
            trace,
            run: name.run_id.clone(),
            step: name.path.to_string(),
            started_at,
            selectors_entry: fixed.selectors_entry,
        }
    }

    fn history_entries(
        &self,
        entry: &CacheEntry,
        has_new_shared_inputs: bool,
    ) -> Vec<(Digest, CacheEntry)> {
        let trial = self.trial;
        let name = &trial.start.name;
        let mut entries = vec![(trial.history_entry(&name.path), entry.clone())];

        // The items of a map also have a common history, in which `last_shared` finds their shared
        // inputs. It needs an entry only when those change.
        let any_item = wildcard_path(&name.path);
        if any_item != *name.path && has_new_shared_inputs {
            entries.push((trial.history_entry(&any_item), entry.clone()));
        }
        entries
    }

    /// None if the selector is known already.
    fn selector_entry(
        &self,
        fixed: &FixedKey,
        selector: Selector,
    ) -> Result<Option<CacheEntry>, Error> {
        if self
            .retry_during_outage(|| self.trial.selectors(fixed))?
            .contains(&selector)
        {
            return Ok(None);
        }
        Ok(Some(CacheEntry {
            results: Vec::new(),
            selectors: vec![selector],
        }))
    }

    /// Leaves out the written files that this attempt has uploaded already, as its outputs.
    fn unsent(&self, blobs: &[Digest], outcome: &Outcome) -> Vec<Digest> {
        if self.trial.workspaces.remote.is_none() {
            return Vec::new();
        }
        // After an error, the files are simply sent again.
        let published = self.trial.contents_of(outcome).unwrap_or_default();
        let uses = published.values().filter_map(BlobUse::of);
        let sent: SortedSet<Digest> = uses.map(BlobUse::blob).collect();

        let mut unsent = blobs.to_vec();
        unsent.retain(|blob| !sent.contains(blob));
        unsent
    }

    /// Uploads the blobs of a trace, and adds the entries that name it. If only the entries fail,
    /// returns the reason.
    fn publish(
        &self,
        trace: Digest,
        blobs: &[Digest],
        entries: Vec<(Digest, CacheEntry)>,
    ) -> Result<Option<String>, Error> {
        let workspaces = self.trial.workspaces;
        let fence = self.trial.start.fence;
        let upload = || workspaces.upload(fence, blobs, self.is_awaited);
        if entries.is_empty() {
            upload()?;
            return Ok(None);
        }

        let added = if let Some(remote) = &workspaces.remote {
            // An entry may arrive before its blobs. A lookup in between misses, as it would without
            // the entry, because a hit checks that all blobs exist.
            let add = || remote.add_cache_entries(fence, entries.clone());
            let (uploaded, added) = side_by_side(upload, add);
            uploaded?;
            match added {
                Some(Ok(())) => Ok(()),
                _ => self.retry_during_outage(add),
            }
        } else {
            match self.trial.cache_unless_raced(trace, entries) {
                Ok(Some(race)) => return Ok(Some(race.to_string())),
                Ok(None) => Ok(()),
                Err(error) => Err(error),
            }
        };

        // The next item must see a new selector.
        *lock(&self.trial.step.selectors) = None;
        Ok(failure_text("cannot write the cache entry", added))
    }

    fn code(&self, inputs: &[Input], called: SortedSet<String>) -> TracedCode {
        let trial = self.trial;
        let function = match &trial.start.task.function {
            Function::Process(TaskCommand::Python(function)) => function.module_and_name(),
            _ => None,
        };
        let entry = EntryPoints {
            function: function.map(|(_, name)| name.to_owned()),
            called,
        };
        let mut installations = Installations::new(trial.project);
        traced_code(entry, inputs, &StepView::of(trial, None), |path| {
            installations.contains(path)
        })
    }

    /// Leaves no secret in a trace, and no hash from which one could be guessed.
    fn protect_secrets(
        &self,
        trace: &mut Trace,
        files: &SecretFiles<'_>,
        last_shared: &SharedInputs,
    ) {
        if let Some(masks) = self.masks {
            self.reread_notebook(&mut trace.writes);
            self.remove_secret_names(trace, masks);
        }
        for Write { path, state, .. } in &mut trace.writes {
            files.protect_write(path, state);
        }

        for Precondition { path, found } in &mut trace.preconditions {
            if let Prior::State(state) = found {
                files.protect_input(path, state);
            }
        }

        // An input that is in `last_shared` with the same hash was checked for an earlier trace.
        for input in &mut trace.inputs {
            if last_shared.inputs.binary_search(input).is_err()
                && let Observation::State(state) = &mut input.observed
            {
                files.protect_input(&input.path, state);
            }
        }

        // `AbsentOrOwn` holds the plain hash of the written file, which would bypass the salt.
        for Input { path, observed } in &mut trace.inputs {
            if matches!(observed, Observation::AbsentOrOwn(_))
                && let Some(FileState::Credential(_)) = written_state(&trace.writes, path)
            {
                *observed = Observation::State(FileState::Absent);
            }
        }
        trace.inputs.sort_unstable();
    }

    /// Removes the names that the step has made from a secret. The names of existing files stay: a
    /// secret such as a user name occurs in many.
    fn remove_secret_names(&self, trace: &mut Trace, masks: &Masks) {
        let has_secret = |bytes: &[u8]| masks.mask_bytes(bytes) != bytes;
        let is_secret = |path: &Path| has_secret(path.as_os_str().as_encoded_bytes());
        let reveals = |Write { path, state, .. }: &Write| {
            is_secret(path.as_path()) || matches!(state, FileState::Link(to) if has_secret(to))
        };
        if trace.writes.iter().any(reveals) {
            trace.inputs.clear();
            trace.tested_files.clear();
            trace.writes.clear();
            trace.preconditions.clear();
            trace.doubts = not_traced("the name of a file that it wrote has a secret").doubts;
        }

        // Many programs accept a key either as text or as a file name, and so look for a file that
        // is named like the secret. Such a path is invented: the part of it that exists has no
        // secret.
        let exists = |path: &&Path| {
            run_as::impersonate(|| self.trial.project.join(path).symlink_metadata().is_ok())
        };
        let is_invented =
            |path: &Path| is_secret(path) && !path.ancestors().find(exists).is_some_and(is_secret);
        let count = trace.inputs.len() + trace.preconditions.len();
        trace
            .inputs
            .retain(|input| !is_invented(input.path.as_path()));
        trace
            .preconditions
            .retain(|precondition| !is_invented(precondition.path.as_path()));
        if trace.inputs.len() + trace.preconditions.len() < count {
            trace.doubts = not_traced("it looked for a file whose name has a secret").doubts;
        }
    }

    /// Updates the recorded state of an executed notebook, which changed when publishing masked its
    /// secrets.
    fn reread_notebook(&self, writes: &mut [Write]) {
        let trial = self.trial;
        let Function::Process(TaskCommand::Notebook(notebook)) = &trial.start.task.function else {
            return;
        };
        let directory = task_directory(&trial.start.task, trial.project);
        let location = run_as::impersonate(|| canonical(&directory.join(&notebook.output_path)));
        let path = TracedPath::within(trial.project, &location);
        if let Some(write) = writes.iter_mut().find(|write| write.path == path)
            && let Some(state) = StepView::of(trial, None).state(&path)
        {
            write.state = state;
        }
    }

    /// A reason against caching, if an output has a path in the worker's private directories. That
    /// path would mean nothing in another run.
    fn private_path_refusal(&self, outputs: &[OutputValue]) -> Result<Option<String>, Error> {
        let workspaces = self.trial.workspaces;
        let mut directories = workspaces.private_dirs();
        // `private_dirs` are canonical, but steps are given paths whose links are not resolved.
        let given = ["workspaces", "scratch", "inputs"];
        directories.extend(given.map(|name| workspaces.directory.with_file_name(name)));
        let names_directory = |value: &Value| {
            let mut names = directories
                .iter()
                .filter_map(|directory| directory.to_str());
            names.any(|name| value.raw_json().contains(name))
        };

        let reader = workspaces.value_reader(self.trial.start);
        for OutputValue { name, value, .. } in outputs {
            workspaces.prefetch(&large_value::references_in(value))?;
            if reader.any_part(value, names_directory)? {
                return Ok(Some(format!(
                    "`{name}` holds a path that exists only during this run; return it with \
                     `type: file` or `type: dir`"
                )));
            }
        }
        Ok(None)
    }

    /// The shared inputs of the step's last trace, in this run or an earlier one.
    fn last_shared(&self) -> Arc<SharedInputs> {
        let trial = self.trial;
        let known = lock(&trial.step.shared_inputs).clone();
        known.unwrap_or_else(|| {
            let latest = trial
                .latest(&wildcard_path(&trial.start.name.path))
                .ok()
                .flatten();
            let shared =
                latest.and_then(|(_, trace)| trace.load_shared_inputs(trial.workspaces).ok());
            Arc::new(shared.unwrap_or_default())
        })
    }

    /// Remembers the shared inputs for the step's next trace. Returns whether they have changed.
    fn replace_last_shared(&self, shared: Arc<SharedInputs>) -> bool {
        let previous = lock(&self.trial.step.shared_inputs).replace(shared.clone());
        previous.is_none_or(|previous| previous != shared)
    }

    /// Takes out the inputs that other attempts of the step probably have, too.
    fn split_shared(&self, trace: &mut Trace, last: &SharedInputs) -> Arc<SharedInputs> {
        let is_in_place = self.trial.is_in_place();
        let project = self.trial.project;
        let mut installations = Installations::new(project);
        let has_ignored_paths = !trace.ignored.patterns.is_empty();
        let updated: SortedSet<TracedPath> = trace.updated_paths().cloned().collect();
        let is_shareable = |input: &mut Input| {
            // A lookup must be able to skip the content that a file had before its update.
            if updated.contains(&input.path) {
                return false;
            }
            // Such a listing can be compared only with the patterns of its own trace.
            if has_ignored_paths && matches!(input.observed, Observation::Listing(_)) {
                return false;
            }
            // Python looks for every library in the project first, so all attempts find the same
            // project paths absent.
            let is_absent = input.observed == Observation::State(FileState::Absent);
            !input.path.is_in_project()
                || (is_in_place && (is_absent || installations.contains(&input.path)))
        };

        let shareable = trace.inputs.extract_if(.., is_shareable).collect();
        let (mut shared, own) = share(shareable, last);
        trace.inputs.extend(own);
        trace.inputs.sort_unstable();

        // The step's memo keeps these inputs longer than the trace, so their memory stays charged.
        shared.charge = trace.charge.clone();
        Arc::new(shared)
    }
}

/// Divides sorted inputs into shared ones and the rest. The shared set shrinks to what attempts
/// have in common, and starts anew when that is too little.
pub(super) fn share(inputs: Vec<Input>, last: &SharedInputs) -> (SharedInputs, Vec<Input>) {
    let is_common = |input: &Input| last.inputs.binary_search(input).is_ok();
    // Start anew if less than three quarters are in common, as after an upgrade of packages.
    if inputs.iter().filter(|input| is_common(input)).count() * 4 < inputs.len() * 3 {
        return (SharedInputs::new(inputs), Vec::new());
    }
    let (common, own) = inputs.into_iter().partition(is_common);
    (SharedInputs::new(common), own)
}

fn put_bytes(writer: &mut OutputWriter<'_>, bytes: Vec<u8>) -> Result<Digest, Error> {
    let blob = Digest::of(&bytes);
    writer.blobs()?.put_bytes(blob, bytes)?;
    Ok(blob)
}

/// Masks and shortens a reason for the run log.
fn display_reason(reason: &str, masks: Option<&Masks>) -> String {
    let text = mask_text(masks, reason);
    text.chars().take(REASON_CHARS_MAX).collect()
}

fn failure_text(context: &str, result: Result<(), Error>) -> Option<String> {
    result.err().map(|error| error_text(context, &error))
}

fn not_traced(reason: impl Into<String>) -> Observed {
    let doubts = vec![Doubt::NotTraced(reason.into())];
    Observed {
        doubts,
        report: Report {
            saw_all_values: true,
            ..Report::default()
        },
        ..Observed::default()
    }
}
