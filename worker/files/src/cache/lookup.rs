//! Looks a step up in the cache, and restores its files, outputs and log on a hit.
//!
//! A `Selector` lists what an earlier attempt turned out to use, such as the parameters `lr` and
//! `seed`. Many traces share a part of their inputs, such as the files of Python itself.
//!
//! A lookup reads the selectors that are stored for the step's command. For each, it completes the
//! key with the current values of what the selector lists, and reads the traces stored under that
//! key. The newest trace whose inputs are unchanged and whose writes can be repeated is a hit.
//! [`OwnFiles`] has the rules for the paths that a step both looked at and changed.

use std::cell::{Cell, OnceCell};
use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use dagmar_cache::{CachedResult, Conflict, OwnFiles, Restoration, ReuseSite, Selector};
use dagmar_daemon::clock;
use dagmar_environment::task::start_failure::spawn_failure_outcome;
use dagmar_inputs::{Comparison, FileView, passes_test, without_ignored};
use dagmar_storage::BlobSource;
use dagmar_storage::references::{BlobUse, References};
use dagmar_storage::trace::{FileState, Input, SharedInputs, StepKey, Trace, TracedPath, Write};
use dagmar_storage::tree::{ContentReader, StoredContents, Tree};
use dagmar_supervisor::sync::lock;
use dagmar_types::cache_status::CacheStatus;
use dagmar_types::collections::SortedSet;
use dagmar_types::data::FileContent;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::Task;
use dagmar_types::ids::Digest;
use dagmar_types::ignored_paths::IgnoredPaths;
use dagmar_types::inputs::{InputChange, StepInput};
use dagmar_types::large_value;
use dagmar_types::lease::{AddedWork, Outcome, Reuse, StartTrial, TrialStatus};
use dagmar_types::output::OutputValue;
use dagmar_types::step_path::wildcard_path;
use dagmar_types::time::WallTime;
use tracing::warn;

use super::key::{FixedKey, Trial, returns_by_position};
use super::memo::{Fresh, Verdict};
use super::miss_reason::MissReason;
use super::view::StepView;
use super::{add_metadata, log, races, side_by_side};
use crate::RemoteStore;
use crate::changed_files::Changes;
use crate::workspaces::Workspaces;

/// A miss names this many reasons.
const REASONS_MAX: usize = 20;
/// A step remembers the verdicts on this many sets of shared inputs.
const VERDICTS_MAX: usize = 16;
/// A step that is up to date names this many of the files that it updates.
const UPDATED_FILES_MAX: usize = 3;
const NOT_RESTORED: &str = "the result cannot be restored";

/// Why a trial runs, and what is needed to record it afterwards.
#[derive(Default)]
pub struct Miss {
    /// The earlier result to which the reasons refer.
    pub(super) since: Option<CachedResult>,
    pub(super) reasons: Vec<MissReason>,
    /// A result is valid, but would overwrite a file that the catalog does not have.
    pub(super) would_lose_file: bool,
    /// The digest of the fixed key, which must be the same when the step has ended.
    pub(super) fixed_key: Option<Digest>,
}

impl Miss {
    fn because(reason: MissReason) -> Miss {
        Miss {
            reasons: vec![reason],
            ..Miss::default()
        }
    }
}

/// A result that is valid for a trial.
pub struct Hit {
    result: CachedResult,
    pub(crate) trace: Trace,
    plan: HitPlan,
}

struct HitPlan {
    restoration: Restoration,
    /// Some of the files that the step would update. If there are any, nothing is restored.
    up_to_date: Vec<String>,
}

pub enum Lookup {
    Hit(Box<Hit>),
    Miss(Box<Miss>),
}

/// The result of a lookup, after a hit has been restored.
enum CacheDecision {
    Reuse(Outcome),
    Run(Box<Miss>),
}

/// Why a result is not valid.
type Reasons = Vec<MissReason>;

/// The results with a matching key that a lookup has rejected, as far as they explain its miss.
#[derive(Default)]
struct RejectedResults {
    traces: SortedSet<Digest>,
    /// The result with the fewest reasons against it.
    closest: Option<(CachedResult, Reasons)>,
    /// The newest result that only a conflict with its own files rules out.
    conflicting: Option<(CachedResult, Conflict)>,
}

impl RejectedResults {
    fn add(&mut self, result: &CachedResult, reasons: Reasons) {
        if let [MissReason::Conflict(conflict)] = &reasons[..] {
            self.conflicting
                .get_or_insert_with(|| (result.clone(), conflict.clone()));
        }
        let is_closer = self
            .closest
            .as_ref()
            .is_none_or(|(_, fewest)| reasons.len() < fewest.len());
        if is_closer {
            self.closest = Some((result.clone(), reasons));
        }
    }
}

impl Workspaces {
    /// On a cache hit, restores the step's files and returns its outcome. `project` is the
    /// directory in which it would run.
    ///
    /// Fails only if the store is unavailable. That is not a miss: the step may have a result, and
    /// running it again could take hours or repeat its side effects.
    pub fn cached_outcome(
        &self,
        start: &StartTrial,
        project: &Path,
    ) -> Result<Option<Outcome>, Error> {
        let may_keep_own = allows_own_result(start.reuse) && start.task.is_traced();
        if start.task.cache.is_none() && !may_keep_own {
            return Ok(None);
        }
        let started_at = Instant::now();
        let found = Trial::new(self, start, project).and_then(|trial| trial.hit_or_miss());
        self.file_hashes().save();
        let miss = match found {
            Ok(CacheDecision::Reuse(outcome)) => return Ok(Some(outcome)),
            Ok(CacheDecision::Run(miss)) => *miss,
            Err(error) if self.must_await_store(&error) => return Err(error),
            Err(error) => {
                // A broken cache must not fail the step, which can simply run.
                let reason = MissReason::failed("the cache lookup failed", &error);
                warn!("{reason}");
                Miss::because(reason)
            }
        };
        // The comparison takes a part of a result that it cannot download as a reason for a miss.
        self.store_waits.check_available_since(started_at)?;
        self.begin_execution(start);
        *lock(&self.attempts.register(start).cache_miss) = Some(miss);
        Ok(None)
    }
}

impl Trial<'_> {
    fn hit_or_miss(&self) -> Result<CacheDecision, Error> {
        let started_at = clock::wall();
        let task = &self.start.task;
        let reuse = match self.start.added_work {
            // A stored result would generate a section, which cannot follow calls.
            Some(AddedWork::Calls {
                has_earlier_calls: true,
            }) => Reuse::Nothing,
            _ => self.start.reuse,
        };
        let fixed = self.fixed_key()?;
        let view = StepView::of(self, None);
        let own = if allows_own_result(reuse) {
            self.own_result(&fixed, &view)?
        } else {
            None
        };

        let found = match own {
            Some(hit) => Lookup::Hit(Box::new(hit)),
            None if reuse == Reuse::Nothing || task.cache.is_none() => {
                Lookup::Miss(Box::new(Miss::because(MissReason::Forced)))
            }
            None => self.look_up(&fixed, &view)?,
        };

        let mut miss = match found {
            Lookup::Miss(miss) => miss,
            Lookup::Hit(hit) => {
                let since = Some(hit.result.clone());
                let reason = match self.restore_hit(*hit, started_at) {
                    Ok(outcome) => return Ok(CacheDecision::Reuse(outcome)),
                    Err(error) if self.workspaces.must_await_store(&error) => return Err(error),
                    Err(error) => MissReason::failed(NOT_RESTORED, &error),
                };
                let miss = Miss::because(reason);
                Box::new(Miss { since, ..miss })
            }
        };

        miss.fixed_key = Some(fixed.digest);
        Ok(CacheDecision::Run(miss))
    }

    /// The result that the step had before a retry, or in the run that `--use-cached` names, if its
    /// inputs are unchanged.
    ///
    /// This is laxer than a cache lookup, because running the step again would repeat its side
    /// effects. Use of the network, the `ttl`, and changed circumstances, such as variables and
    /// secrets, do not invalidate the result. `--use-cached` has checked the last two already.
    fn own_result(&self, fixed: &FixedKey, view: &StepView<'_>) -> Result<Option<Hit>, Error> {
        let name = &self.start.name;
        let results = self
            .workspaces
            .read_entry(self.history_entry(&name.path))?
            .results;
        let is_own = |result: &&CachedResult| match self.start.reuse {
            Reuse::ResultWithTrace(trace) => result.trace == trace,
            _ => result.run == name.run_id,
        };
        let Some(result) = results.iter().find(is_own) else {
            return Ok(None);
        };
        let Some(trace) = self
            .load_trace(result)?
            .filter(|trace| trace.doubts.is_empty())
        else {
            return Ok(None);
        };

        let key = self.key_like(fixed, &trace)?;
        let changes = trace.key.changes(&key);
        if changes.iter().any(|change| !change.input.is_circumstance()) {
            return Ok(None);
        }
        self.check_allowed(&key)?;
        let catalog = CatalogContents {
            trial: self,
            results: &results,
            written: OnceCell::new(),
            would_lose_file: &Cell::new(false),
        };
        let site = ReuseSite {
            view,
            salt: Some(&self.salt),
            is_in_place: self.is_in_place(),
            // A retry continues its own run, whatever other runs have executed since.
            is_latest_execution: true,
            is_left_by_other: false,
        };
        let plan = self.plan_hit(&trace, site, view, &catalog).ok();
        Ok(plan.map(|plan| Hit {
            result: result.clone(),
            trace,
            plan,
        }))
    }

    /// The trial's key, with the parts that a trace has selected.
    fn key_like(&self, fixed: &FixedKey, trace: &Trace) -> Result<StepKey, Error> {
        let selected = trace.key.parts.keys().filter(|part| {
            matches!(
                part,
                StepInput::Parameter(_)
                    | StepInput::ParameterNames
                    | StepInput::Artifact(_)
                    | StepInput::Image
            )
        });
        let selector = Selector(selected.cloned().collect());
        let selected = self.select(&selector, None)?;
        Ok(self.whole_key(fixed, selected, outputs_of(trace)))
    }

    /// Searches for a valid result, without restoring it.
    pub fn look_up(&self, fixed: &FixedKey, view: &StepView<'_>) -> Result<Lookup, Error> {
        // A miss is explained by the step's history, and then added to it.
        if let Some(remote) = &self.workspaces.remote {
            let path = &self.start.name.path;
            let any_item = self.history_entry(&wildcard_path(path));
            remote.prefetch_cache_entries(&[self.history_entry(path), any_item]);
        }

        let mut rejected = RejectedResults::default();
        let would_lose_file = Cell::new(false);
        for selector in self.selectors(fixed)?.iter() {
            let selected = self.select(selector, None)?;
            for entry in self.results_entries(fixed, &selected) {
                let results = self.workspaces.read_entry(entry)?.results;
                let catalog = CatalogContents {
                    trial: self,
                    results: &results,
                    written: OnceCell::new(),
                    would_lose_file: &would_lose_file,
                };
                if let Some(hit) = self.first_valid(&catalog, view, &mut rejected)? {
                    self.check_allowed(&selected)?;
                    return Ok(Lookup::Hit(Box::new(hit)));
                }
            }
        }

        let mut miss = self.explain_miss(fixed, view, rejected)?;
        miss.would_lose_file = would_lose_file.get();
        Ok(Lookup::Miss(Box::new(miss)))
    }

    /// The newest valid result among those of one entry.
    fn first_valid(
        &self,
        catalog: &CatalogContents<'_>,
        view: &StepView<'_>,
        rejected: &mut RejectedResults,
    ) -> Result<Option<Hit>, Error> {
        for result in catalog.results {
            // A result can be in several of the entries.
            if !rejected.traces.insert(result.trace) {
                continue;
            }
            let Some(trace) = self.load_trace(result)? else {
                continue;
            };
            match self.validate(result, &trace, view, catalog) {
                Ok(plan) => {
                    let result = result.clone();
                    return Ok(Some(Hit {
                        result,
                        trace,
                        plan,
                    }));
                }
                Err(reasons) => rejected.add(result, reasons),
            }
        }
        Ok(None)
    }

    fn explain_miss(
        &self,
        fixed: &FixedKey,
        view: &StepView<'_>,
        rejected: RejectedResults,
    ) -> Result<Miss, Error> {
        // Prefer to explain the miss by what has changed since the step's last result. That is the
        // one that the user has in mind, even if an older one has the same key.
        let explained = self
            .compare_with_latest(fixed, view, rejected.closest.is_some())?
            .or(rejected.closest);
        let (since, reasons) = explained.unzip();
        let mut reasons = reasons.unwrap_or_default();
        // A user who has undone an edit expects the result from before it.
        if let Some((result, conflict)) = rejected.conflicting
            && since.as_ref() != Some(&result)
        {
            reasons.push(MissReason::OlderResult(result.reference(), conflict));
        }
        reasons.truncate(REASONS_MAX);
        Ok(Miss {
            since,
            reasons,
            ..Miss::default()
        })
    }

    pub fn selectors(&self, fixed: &FixedKey) -> Result<Arc<[Selector]>, Error> {
        let key = fixed.selectors_entry;
        let now = self.workspaces.cache.memos.now();
        let known = lock(&self.step.selectors)
            .as_ref()
            .and_then(|memo| memo.get(now))
            .cloned();
        if let Some((_, selectors)) = known.filter(|(entry_key, _)| *entry_key == key) {
            return Ok(selectors);
        }
        let selectors: Arc<[Selector]> = self.workspaces.read_entry(key)?.selectors.into();
        *lock(&self.step.selectors) = Some(Fresh::new((key, selectors.clone()), now));
        Ok(selectors)
    }

    /// None if the trace was removed with its run, is damaged, or has another version.
    fn load_trace(&self, result: &CachedResult) -> Result<Option<Trace>, Error> {
        match Trace::load(self.workspaces, result.trace) {
            Err(error)
                if matches!(
                    error.code,
                    Code::NotFound | Code::Damaged | Code::BadProject | Code::Older | Code::Newer
                ) =>
            {
                Ok(None)
            }
            loaded => Ok(Some(with_return_names(loaded?, &self.start.task))),
        }
    }

    /// The last result of the step at a path.
    pub fn latest(&self, path: &str) -> Result<Option<(CachedResult, Trace)>, Error> {
        let history = self.workspaces.read_entry(self.history_entry(path))?;
        for result in history.results {
            if let Some(trace) = self.load_trace(&result)? {
                return Ok(Some((result, trace)));
            }
        }
        Ok(None)
    }

    /// What has changed since the last result of this step, or else of another item of its map.
    ///
    /// `has_candidate` says that the caller has rejected a result with a matching key. Returns None
    /// if that candidate explains the miss better, or if there is no last result.
    fn compare_with_latest(
        &self,
        fixed: &FixedKey,
        view: &StepView<'_>,
        has_candidate: bool,
    ) -> Result<Option<(CachedResult, Reasons)>, Error> {
        let path = &*self.start.name.path;
        let any_item = wildcard_path(&self.start.name.path);
        let is_in_map = any_item != path;
        // In a map, prefer the candidate: the last result at this index may be for another item.
        if has_candidate && is_in_map {
            return Ok(None);
        }

        let mut latest = self.latest(path)?;
        if latest.is_none() && is_in_map {
            latest = self.latest(&any_item)?;
        }
        let Some((result, trace)) = latest else {
            return Ok(None);
        };

        let key = self.key_like(fixed, &trace)?;
        let mut reasons = Reasons::new();
        let mut is_other_call = false;
        for change in trace.key.changes(&key) {
            match change.input {
                // An added or removed parameter is reported by its own name.
                StepInput::ParameterNames => {}
                StepInput::Occurrence => is_other_call = true,
                _ => reasons.push(MissReason::Changed(change)),
            }
        }
        if let Err(changes) = self.check_inputs_unchanged(&trace, view) {
            reasons.extend(changes);
            reasons.extend(self.changed_updates(&trace, view));
        }
        // The last result may be from before the user ignored a file.
        if let Some(policy) = &self.start.task.cache
            && policy.ignored_paths != trace.ignored.declared
        {
            let ignored = IgnoredPaths::new(&policy.ignored_paths);
            reasons.retain(|reason| !is_about_ignored_file(reason, &ignored));
        }
        if reasons.is_empty() && has_candidate {
            return Ok(None);
        }

        // Another item has another occurrence too, so that is a reason only if there is no other.
        if reasons.is_empty() {
            reasons.push(match not_cacheable(&self.start.task, &trace) {
                None if is_other_call => MissReason::OtherCall,
                None => MissReason::NotCached,
                Some(cause) => MissReason::NotCacheable(Box::new(cause)),
            });
        }
        Ok(Some((result, reasons)))
    }

    /// The files that a step has updated in place, and that are no longer as it left them.
    fn changed_updates(&self, trace: &Trace, view: &StepView<'_>) -> Reasons {
        let has_changed = |path: &&TracedPath| {
            let states = trace.written_state(path).zip(view.state(path));
            states.is_some_and(|(left, now)| left.matches(&now, Some(&self.salt)) == Some(false))
        };
        trace
            .updated_paths()
            .filter(|path| self.is_in_place() && trace.has_updated(path) && has_changed(path))
            .map(|path| MissReason::Conflict(Conflict::Updated(path.clone())))
            .collect()
    }

    /// Fails if one of the newer `results` has left its output under another name. Such a step may
    /// name its files after the time, and whoever loads the latest one would get the wrong file.
    fn check_not_superseded(
        &self,
        result: &CachedResult,
        trace: &Trace,
        results: &[CachedResult],
        view: &StepView<'_>,
    ) -> Result<(), Reasons> {
        let newer_results = results
            .iter()
            .take_while(|newer| newer.trace != result.trace);
        for newer in newer_results {
            if let Ok(Some(newer)) = self.load_trace(newer)
                && files_only_in(trace, &newer).next().is_some()
                && let Some(path) = files_only_in(&newer, trace)
                    .find(|path| view.state(path) != Some(FileState::Absent))
            {
                return Err(vec![MissReason::Superseded(path.clone())]);
            }
        }
        Ok(())
    }

    fn validate(
        &self,
        result: &CachedResult,
        trace: &Trace,
        view: &StepView<'_>,
        catalog: &CatalogContents<'_>,
    ) -> Result<HitPlan, Reasons> {
        let task = &self.start.task;
        // The policy may have been laxer when the result was stored.
        if let Some(reason) = not_cacheable(task, trace) {
            return Err(vec![reason]);
        }

        if let Some(ttl) = task.cache.as_ref().and_then(|policy| policy.ttl)
            && clock::wall().since(result.started_at) > ttl
        {
            return Err(vec![MissReason::Expired]);
        }

        let mut types = self.output_types(outputs_of(trace));
        if let Some((part, _)) =
            types.find(|(part, hash)| trace.key.parts.get(part) != hash.as_ref())
        {
            return Err(vec![MissReason::Changed(InputChange::modified(part))]);
        }

        // Most results have no updates, and need not read the entry of the latest execution.
        let may_be_up_to_date = self.is_in_place() && trace.has_updates();
        let site = ReuseSite {
            view,
            salt: Some(&self.salt),
            is_in_place: self.is_in_place(),
            is_latest_execution: may_be_up_to_date
                && self
                    .workspaces
                    .is_latest_execution(self.start, result.trace),
            is_left_by_other: self.is_left_by_other(result, trace, view),
        };
        let plan = self.plan_hit(trace, site, view, catalog)?;
        self.check_not_superseded(result, trace, catalog.results, view)?;
        Ok(plan)
    }

    /// Fails if an input has changed, or if the result does not fit the paths that it has written.
    fn plan_hit(
        &self,
        trace: &Trace,
        site: ReuseSite<'_>,
        view: &StepView<'_>,
        catalog: &CatalogContents<'_>,
    ) -> Result<HitPlan, Reasons> {
        self.check_inputs_unchanged(trace, view)?;
        let own = OwnFiles::check(trace, site).map_err(conflict_reasons)?;
        let restoration = self.plan_restoration(trace, view, catalog)?;
        own.check_restoring(
            &Vec::from_iter(restoration.paths()),
            trace,
            &without_ignored(&trace.ignored, view),
        )
        .map_err(conflict_reasons)?;

        // The step would change such a file under all its names, whereas a hit replaces only one.
        if let Some(path) = restoration.paths().find(|path| view.has_hard_links(path)) {
            return Err(vec![MissReason::HardLinked(path.clone())]);
        }

        let named = own.updated.iter().take(UPDATED_FILES_MAX);
        Ok(HitPlan {
            restoration,
            up_to_date: named.map(ToString::to_string).collect(),
        })
    }

    /// Fails if a write cannot be repeated.
    fn plan_restoration(
        &self,
        trace: &Trace,
        view: &StepView<'_>,
        catalog: &CatalogContents<'_>,
    ) -> Result<Restoration, Reasons> {
        let is_in_catalog = |path: &TracedPath, hash| catalog.contains(path, hash);
        let plan = |writes: &[Write], stored: &Tree| {
            Restoration::plan(writes, stored, view, Some(&self.salt), &is_in_catalog)
        };
        let planned = if self.is_in_place() {
            // Most hits find their files in place. So first plan as if no file were stored, and
            // load the listing of the stored files only if one is needed.
            match plan(&trace.writes, &Tree::default()) {
                Err(Conflict::NotStored(_)) if trace.written_files.is_some() => {
                    let stored = trace
                        .load_written_files(self.workspaces)
                        .map_err(|error| vec![MissReason::failed(NOT_RESTORED, &error)])?;
                    plan(&trace.writes, &stored)
                }
                planned => planned,
            }
        } else {
            // Only writes outside the project count, because the workspace is discarded anyway.
            let outside = trace
                .writes
                .iter()
                .filter(|write| !write.path.is_in_project());
            plan(&outside.cloned().collect::<Vec<_>>(), &Tree::default())
        };
        planned.map_err(conflict_reasons)
    }

    /// Fails with the changes to the files that a trace has read.
    fn check_inputs_unchanged(&self, trace: &Trace, view: &StepView<'_>) -> Result<(), Reasons> {
        // In place, the content before an update is gone. `OwnFiles` checks the content after it.
        let is_updated = |input: &Input| self.is_in_place() && trace.has_updated(&input.path);
        let counts = |input: &&Input| !is_updated(input) && !passes_test(trace, input, view);
        let inputs = trace.inputs.iter().filter(counts);
        let mut comparison = Comparison::with_code(
            inputs,
            &trace.code,
            &without_ignored(&trace.ignored, view),
            Some(&self.salt),
        );
        let mut shared = Arc::default();
        if let Some(blob) = trace.shared_inputs {
            let verdict = self
                .compare_shared(blob, view)
                .map_err(|error| vec![MissReason::failed("the trace is incomplete", &error)])?;
            comparison.merge(verdict.comparison);
            shared = verdict.shared;
        }

        let added = self.added_matches(view, &[&trace.inputs, &shared.inputs], &trace.writes);
        comparison.merge(Comparison {
            changes: added.take(REASONS_MAX).collect(),
            unknown: None,
        });
        if comparison.is_unchanged() {
            return Ok(());
        }

        let changes = comparison.changes.into_iter().map(MissReason::Changed);
        let unknown = comparison.unknown.map(Conflict::Unknown);
        Err(changes.chain(unknown.map(MissReason::Conflict)).collect())
    }

    /// Compares the shared inputs in a blob with the files. The lock makes concurrent items wait
    /// for one comparison.
    fn compare_shared(&self, blob: Digest, view: &StepView<'_>) -> Result<Verdict, Error> {
        let mut verdicts = lock(&self.step.verdicts);
        let now = self.workspaces.cache.memos.now();
        let shared = match verdicts.get(&blob) {
            Some(known) if known.get(now).is_some() => return Ok(known.value.clone()),
            // The comparison is out of date, but the list of inputs need not be loaded again.
            Some(known) => known.value.shared.clone(),
            None => {
                let shared = SharedInputs::load(self.workspaces, blob)?;
                let paths = shared.inputs.iter().map(|input| &input.path);
                lock(&self.run.shared_paths)
                    .extend(paths.filter(|path| path.is_in_project()).cloned());
                Arc::new(shared)
            }
        };

        let comparison = Comparison::of(&shared.inputs, view, Some(&self.salt));
        if verdicts.len() >= VERDICTS_MAX {
            verdicts.clear();
        }

        // A verdict on project files is not kept for a workspace: the next one has other files.
        let is_reusable =
            self.is_in_place() || !shared.inputs.iter().any(|input| input.path.is_in_project());
        let verdict = Verdict { shared, comparison };
        if is_reusable {
            verdicts.insert(blob, Fresh::new(verdict.clone(), now));
        }
        Ok(verdict)
    }

    /// Fails if a parameter in the key refers to data that this worker may not read, which a cached
    /// result could reveal.
    fn check_allowed(&self, selected: &StepKey) -> Result<(), Error> {
        let workspaces = self.workspaces;
        if workspaces.remote.is_none() {
            return Ok(());
        }
        for (part, hash) in &selected.parts {
            let is_checked = lock(&self.step.allowed_values).contains(hash);
            if !is_checked
                && let StepInput::Parameter(name) = part
                && let Some(value) = self.start.scope.get(name)
            {
                workspaces.prefetch(&large_value::references_in(value))?;
                for list in workspaces.value_reader(self.start).data_lists(value) {
                    for reference in &list?.references {
                        workspaces.check_allowed(reference)?;
                    }
                }
                lock(&self.step.allowed_values).insert(*hash);
            }
        }
        Ok(())
    }

    /// Restores the files and the log of a result, whose lookup has begun at `started_at`.
    fn restore_hit(&self, hit: Hit, started_at: WallTime) -> Result<Outcome, Error> {
        let workspaces = self.workspaces;
        // First make sure that all blobs still exist, before any file of the project is changed.
        match &workspaces.remote {
            Some(remote) => self.pin(&**remote, &hit)?,
            None => self.renew(self.blobs_of(&hit)?)?,
        }
        let Hit {
            result,
            trace,
            plan,
        } = hit;
        let HitPlan {
            restoration,
            up_to_date,
        } = plan;
        let traced = trace.result.unwrap_or_default();
        let log = traced
            .log
            .map(|blob| log::load(workspaces, blob))
            .transpose()?;
        let restored = SortedSet::from_iter(restoration.paths().cloned());
        let changes_shared_input = restored
            .iter()
            .any(|path| lock(&self.run.shared_paths).contains(path));
        let applied = restoration.apply(workspaces, self.project);
        // Invalidate the verdicts on shared inputs even after an error, since some of the files may
        // have been written.
        if changes_shared_input {
            workspaces.cache.memos.note_host_change();
        }

        applied?;
        let mut changed = None;
        if let Some(code) = self.start.code_snapshot {
            let snapshot = workspaces.project(code)?;
            changed = Some(Changes::in_writes(self.start, snapshot, &trace.writes));
        }
        if self.is_in_place() {
            lock(&self.run.written).extend(trace.writes.into_iter().map(|write| write.path));
        }

        // Used only as a blank outcome, for a trial that had no process.
        let mut outcome = spawn_failure_outcome(self.start.fence, "", 0);
        outcome.status = TrialStatus::Succeeded;
        outcome.outputs = traced.outputs;
        outcome.artifacts = traced.artifacts;
        outcome.metadata = traced.metadata;
        if let Some(changed) = changed {
            changed.report(&mut outcome, &self.start.task);
        }
        // A hit starts no interpreter.
        outcome.metadata.cold_start = None;
        if self.is_in_place() {
            outcome.metadata.unstored_files = None;
        }

        add_metadata(&mut outcome, |metadata| metadata.trace = Some(result.trace));
        // The outputs of the step may leave no room for the names of files.
        for up_to_date in [up_to_date, Vec::new()] {
            let from = result.reference();
            let status = Box::new(CacheStatus::Hit { from, up_to_date });
            if add_metadata(&mut outcome, |metadata| metadata.cache = Some(status)) {
                break;
            }
        }
        if let Some((logs, log)) = workspaces.logs().zip(log) {
            outcome.log = log::replay(logs, &self.start.name.namespace, outcome.fence, &log)?;
        }
        if self.is_in_place() {
            let races = self.find_races_of_hit(trace.uses, started_at, &restored, &outcome);
            races::add_to_outcome(races, &mut outcome);
        }
        Ok(outcome)
    }

    /// The blobs that the run would name after a hit, except those that it has renewed already.
    pub fn blobs_of(&self, hit: &Hit) -> Result<Vec<Digest>, Error> {
        self.blobs_found_in(self.workspaces, hit)
    }

    /// Like [`Self::blobs_of`], but without the files of the listings that `source` lacks.
    fn blobs_found_in(
        &self,
        source: &dyn BlobSource,
        Hit { result, trace, .. }: &Hit,
    ) -> Result<Vec<Digest>, Error> {
        let is_new = |blob: &Digest| !lock(&self.run.renewed).contains(blob);
        let log = trace.result.as_ref().and_then(|result| result.log);
        let mut blobs: SortedSet<Digest> = [Some(result.trace), trace.shared_inputs, log]
            .into_iter()
            .flatten()
            .collect();
        let mut add = |used: BlobUse| {
            blobs.insert(used.blob());
        };
        let mut references = References::new(source, &mut add);
        references.defer_reads();
        let trees = trace.written_files.into_iter().chain(trace.input_files);
        for root in trees.filter(is_new) {
            references.tree(root)?;
        }
        for output in outputs_of(trace) {
            references.value(&output.value)?;
        }
        if let Some(result) = &trace.result {
            references.artifacts(&result.artifacts)?;
            references.metadata(&result.metadata)?;
        }
        references.finish()?;
        Ok(blobs.into_iter().filter(is_new).collect())
    }

    /// Pins the blobs of a result, and fails if one is gone. Otherwise, removing the run that stored
    /// them could delete them before the log of this run refers to them. No output is downloaded.
    fn pin(&self, remote: &dyn RemoteStore, hit: &Hit) -> Result<(), Error> {
        let workspaces = self.workspaces;
        let fence = self.start.fence;
        let trace = &hit.trace;
        let log = trace.result.as_ref().and_then(|result| result.log);
        let needed = log.into_iter().chain(trace.written_files);

        let pin = |blobs: &[Digest]| {
            let pinned = remote.pin(fence, blobs);
            pinned.map_err(|error| workspaces.store_waits.note_read_error(error))
        };

        // Most blobs are known without any listing, so they are pinned during the downloads. A
        // damaged local copy of a listing only leaves more for the second call.
        let known = self.blobs_found_in(workspaces.store()?, hit);
        let known = known.unwrap_or_default();
        let (fetched, pinned) = side_by_side(|| workspaces.ensure_local(needed), || pin(&known));
        let mut missing = pinned.unwrap_or_else(|| pin(&known))?;
        if missing.is_empty() {
            fetched?;
            let mut others = self.blobs_of(hit)?;
            others.retain(|blob| known.binary_search(blob).is_err());
            missing = pin(&others)?;
        }
        match missing.first() {
            Some(blob) => Err(removed_error(*blob)),
            None => Ok(()),
        }
    }

    /// Like [`Self::pin`], for a project's catalog, which protects recently used blobs.
    fn renew(&self, blobs: Vec<Digest>) -> Result<(), Error> {
        let store = self.workspaces.store()?;
        if let Some(blob) = blobs.iter().find(|blob| !store.renew(**blob)) {
            return Err(removed_error(*blob));
        }
        lock(&self.run.renewed).extend(blobs);
        Ok(())
    }

    /// The project of a run in place at its submission; empty if it was not stored.
    pub fn snapshot(&self) -> &Tree {
        self.run.snapshot.get_or_init(|| {
            let root = self.start.in_place_snapshot;
            root.and_then(|root| Tree::load_root(self.workspaces, root).ok())
                .unwrap_or_default()
        })
    }
}

/// Finds out whether the catalog has a copy of a file's current content. Only then may a hit
/// overwrite the file.
struct CatalogContents<'a> {
    trial: &'a Trial<'a>,
    /// The other results of the step, one of which has probably left the file.
    results: &'a [CachedResult],
    written: OnceCell<HashMap<Digest, FileContent>>,
    /// Set when `contains` finds no copy of a file.
    would_lose_file: &'a Cell<bool>,
}

impl CatalogContents<'_> {
    fn contains(&self, path: &TracedPath, hash: Digest) -> bool {
        let Trial {
            workspaces, run, ..
        } = self.trial;
        let Ok(store) = workspaces.store() else {
            return false;
        };

        let is_intact = |content: Option<&FileContent>| {
            content.is_some_and(|content| {
                content.hash == hash && ContentReader::new(store).read(content).is_ok()
            })
        };

        // Tried last, because it reads every listing in the catalog.
        let packed = || {
            run.packed
                .get_or_init(|| StoredContents::new(store).into_packed())
        };
        let is_in_catalog = hash == Digest::of(b"")
            || store.read(hash).is_ok()
            || is_intact(lock(&run.stored).get(&hash))
            || is_intact(
                self.trial
                    .snapshot()
                    .get(path.as_path())
                    .and_then(|entry| entry.content()),
            )
            || is_intact(self.written_by_step().get(&hash))
            || is_intact(packed().get(&hash));
        if !is_in_catalog {
            self.would_lose_file.set(true);
        }
        is_in_catalog
    }

    /// The stored files of `results` and of the step's last result, by hash.
    fn written_by_step(&self) -> &HashMap<Digest, FileContent> {
        self.written.get_or_init(|| {
            let Trial {
                workspaces, start, ..
            } = self.trial;
            let history = workspaces.read_entry(self.trial.history_entry(&start.name.path));
            let latest = history.unwrap_or_default().results;

            let mut contents = HashMap::new();
            for result in self.results.iter().chain(latest.first()) {
                let written = Trace::load(*workspaces, result.trace)
                    .and_then(|trace| trace.load_written_files(*workspaces));
                let Ok(tree) = written else { continue };
                for (_, content) in tree.files() {
                    contents.insert(content.hash, content.clone());
                }
            }
            contents
        })
    }
}

fn allows_own_result(reuse: Reuse) -> bool {
    matches!(reuse, Reuse::OwnResult | Reuse::ResultWithTrace(_))
}

/// The files that `trace` has written and `other` has not.
fn files_only_in<'t>(trace: &'t Trace, other: &'t Trace) -> impl Iterator<Item = &'t TracedPath> {
    let files = trace
        .writes
        .iter()
        .filter(|write| write.state.hash().is_some());
    files
        .map(|write| &write.path)
        .filter(|path| other.written_state(path).is_none())
}

fn is_about_ignored_file(reason: &MissReason, ignored: &IgnoredPaths) -> bool {
    match reason {
        MissReason::Changed(InputChange {
            input: StepInput::File(path),
            ..
        }) => ignored.matches(path),
        MissReason::Conflict(Conflict::Updated(path)) => ignored.matches(path.as_path()),
        _ => false,
    }
}

fn conflict_reasons(conflict: Conflict) -> Reasons {
    vec![MissReason::Conflict(conflict)]
}

fn removed_error(blob: Digest) -> Error {
    Error::new(Code::NotFound, format!("blob {blob} was removed"))
}

/// Renames the outputs in a trace to the names that `task` has at the same positions. See
/// [`returns_by_position`] for why they can differ.
pub(super) fn with_return_names(mut trace: Trace, task: &Task) -> Trace {
    if let Some(result) = &mut trace.result
        && returns_by_position(task)
    {
        for output in &mut result.outputs {
            let position = result
                .returns
                .iter()
                .position(|returned| **returned == *output.name);
            if let Some(declared) = position.and_then(|position| task.returns.get(position)) {
                output.name = declared.name.as_str().into();
            }
        }
        result.outputs.sort_by(|a, b| a.name.cmp(&b.name));
        result.outputs.dedup_by(|a, b| a.name == b.name);
    }
    trace
}

pub fn outputs_of(trace: &Trace) -> &[OutputValue] {
    trace.result.as_ref().map_or(&[], |result| &result.outputs)
}

/// Why the observations in a trace do not determine the result of a task.
pub fn not_cacheable(task: &Task, trace: &Trace) -> Option<MissReason> {
    if !task.environment.mounts.is_empty() {
        return Some(MissReason::Mounts);
    }
    if let Some(doubt) = trace.doubts.first() {
        return Some(MissReason::Doubt(doubt.clone()));
    }
    let allows_network = task
        .cache
        .as_ref()
        .is_some_and(|policy| policy.allows_network());
    if allows_network {
        return None;
    }
    trace.connections.first().cloned().map(MissReason::Network)
}
