//! Passes the files that each traced step in place has used to the race detector, and acts on what
//! it finds: the races go into the step's outcome, and the affected results leave the cache.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock};

use dagmar_cache::races::{Conflict, RaceDetector, Severity};
use dagmar_cache::{CacheEntry, ResultCache};
use dagmar_daemon::clock;
use dagmar_environment::host::error_text::error_text;
use dagmar_storage::trace::{Content, FileRole, FileUse, Trace, TracedPath, UseTiming};
use dagmar_supervisor::masks::Masks;
use dagmar_supervisor::sync::lock;
use dagmar_types::artifact::PathPattern;
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::lease::{Outcome, TrialStatus};
use dagmar_types::race::Race;
use dagmar_types::time::WallTime;
use tracing::warn;

use super::add_metadata;
use super::contents::Installations;
use super::key::Trial;
use crate::Stages;
use crate::workspaces::Workspaces;

/// An outcome has at most this many races.
const RACES_MAX: usize = 64;

/// What the coordinator of a local run knows about its steps. The methods may block.
pub trait RunSteps: Send + Sync {
    /// Those of the steps at some dot paths that neither precede nor follow a running trial. All of
    /// them if it was abandoned, since a needless run is better than a wrong hit.
    fn unordered_with(&self, fence: Fence, steps: SortedSet<Arc<str>>) -> SortedSet<Arc<str>>;

    /// The steps that have results from before a retry or a resumption, with their traces.
    fn earlier_traces(&self) -> Vec<(Arc<str>, Digest)>;
}

#[derive(Default)]
pub(super) struct Races {
    steps: OnceLock<Box<dyn RunSteps>>,
    detector: OnceLock<Mutex<RaceDetector>>,
    /// By the dot path of the step.
    results: Mutex<HashMap<Arc<str>, ResultState>>,
}

/// What has become of the result of a step's latest attempt.
enum ResultState {
    Cached { trace: Digest, entries: Vec<Digest> },
    Withdrawn(Race),
}

impl Stages {
    /// Turns on the race detector. Only the first call has an effect.
    pub fn detect_races(&self, steps: Box<dyn RunSteps>) {
        self.workspaces.cache.races.steps.get_or_init(|| steps);
    }
}

impl Workspaces {
    fn race_detector(&self, steps: &dyn RunSteps) -> &Mutex<RaceDetector> {
        self.cache.races.detector.get_or_init(|| {
            let mut detector = RaceDetector::default();
            for (step, blob) in steps.earlier_traces() {
                // A run can be retried without its traces, as after an import.
                if let Ok(trace) = Trace::load(self, blob) {
                    let uses =
                        repeated_uses(trace.uses, WallTime(0), WallTime(0), &SortedSet::new());
                    detector.add(step, true, uses);
                }
            }
            Mutex::new(detector)
        })
    }

    /// Takes the result that a race has affected out of the cache, or keeps it from getting there.
    fn withdraw_result(&self, race: &Race) {
        let mut results = lock(&self.cache.races.results);
        let withdrawn = ResultState::Withdrawn(race.clone());
        if let Some(ResultState::Cached { trace, entries }) =
            results.insert(race.step.clone(), withdrawn)
            && let Err(error) = ResultCache::next_to(&self.blobs).withdraw(&entries, trace)
        {
            warn!("{}", error_text("cannot write to the cache", &error));
        }
    }
}

impl Trial<'_> {
    /// Prepares what the tracer has observed for the step's trace and the race detector.
    pub(super) fn comparable_uses(
        &self,
        mut uses: Vec<(FileUse, UseTiming)>,
        outcome: &Outcome,
        masks: Option<&Masks>,
    ) -> Vec<(FileUse, UseTiming)> {
        // With `concurrency`, the tracer cannot tell which item has used a file.
        if !self.is_in_place() || self.start.task.concurrency().is_some() {
            return Vec::new();
        }
        let mut installations = Installations::new(self.project);
        uses.retain(|(used, _)| {
            let name = used.path.as_path().as_os_str().as_encoded_bytes();
            let has_secret = masks.is_some_and(|masks| masks.mask_bytes(name) != name);
            !has_secret && !installations.contains(&used.path)
        });

        let catalog = &self.start.task.catalog;
        let declared = catalog.get.iter().chain(&catalog.put);
        let names = declared.chain(&outcome.metadata.requested_files);
        let artifacts = Vec::from_iter(names.flat_map(|name| PathPattern::new(name)));
        let directory = self.traced_directory();
        for (used, _) in &mut uses {
            if used.path.is_in_project()
                && let Ok(name) = used.path.as_path().strip_prefix(directory.as_path())
                && artifacts.iter().any(|pattern| pattern.matches(name))
            {
                used.role = FileRole::Artifact;
            }
            if let Content::Hash(hash) = &mut used.content {
                *hash = self.salt.hash(&hash.0);
            }
        }
        uses
    }

    /// Adds the entries for a trace to the local cache. Returns the race that forbids that, if any.
    pub(super) fn cache_unless_raced(
        &self,
        trace: Digest,
        entries: Vec<(Digest, CacheEntry)>,
    ) -> Result<Option<Race>, Error> {
        let step = &self.start.name.path;
        // The lock is held to the end, so that no result is entered after it was withdrawn.
        let mut results = lock(&self.workspaces.cache.races.results);
        if let Some(ResultState::Withdrawn(race)) = results.get(step) {
            return Ok(Some(race.clone()));
        }
        let cached = ResultState::Cached {
            trace,
            entries: entries.iter().map(|(key, _)| *key).collect(),
        };
        results.insert(step.clone(), cached);
        ResultCache::next_to(&self.workspaces.blobs).add(entries)?;
        Ok(None)
    }

    /// Like [`Self::find_races`], for a hit that was looked up `since` then.
    pub(super) fn find_races_of_hit(
        &self,
        uses: Vec<FileUse>,
        since: WallTime,
        restored: &SortedSet<TracedPath>,
        outcome: &Outcome,
    ) -> Vec<Race> {
        self.find_races(repeated_uses(uses, since, clock::wall(), restored), outcome)
    }

    /// Compares an ended attempt with the other steps of its run. Returns the worst race of each
    /// pair of tasks, errors first.
    pub(super) fn find_races(
        &self,
        uses: Vec<(FileUse, UseTiming)>,
        outcome: &Outcome,
    ) -> Vec<Race> {
        let races = &self.workspaces.cache.races;
        let Some(steps) = races.steps.get() else {
            return Vec::new();
        };
        let own = &self.start.name.path;
        lock(&races.results).remove(own);

        let has_succeeded = outcome.status == TrialStatus::Succeeded;
        let detector = self.workspaces.race_detector(&**steps);
        let mut conflicts = lock(detector).add(own.clone(), has_succeeded, uses);
        if conflicts.is_empty() {
            return Vec::new();
        }

        let partner = |Conflict { race, .. }: &Conflict| {
            if race.step == *own {
                race.other.clone()
            } else {
                race.step.clone()
            }
        };
        let unordered =
            steps.unordered_with(outcome.fence, conflicts.iter().map(partner).collect());
        conflicts.retain(|conflict| unordered.contains(&partner(conflict)));

        for Conflict { race, severity } in &conflicts {
            if *severity >= Severity::Uncacheable {
                self.workspaces.withdraw_result(race);
            }
        }

        conflicts.sort_by_key(|conflict| Reverse(conflict.severity));
        let mut reported = SortedSet::new();
        conflicts.retain(|Conflict { race, .. }| {
            let mut tasks = race.tasks();
            // A retry must know each affected task, whereas a warning serves for both.
            if !race.is_error {
                tasks.sort();
            }
            reported.insert(tasks)
        });
        conflicts
            .into_iter()
            .map(|conflict| conflict.race)
            .collect()
    }
}

/// The uses of a step that has not run, and so has changed only the `restored` files.
fn repeated_uses(
    uses: Vec<FileUse>,
    since: WallTime,
    restored_at: WallTime,
    restored: &SortedSet<TracedPath>,
) -> Vec<(FileUse, UseTiming)> {
    let with_timing = |used: FileUse| {
        let timing = UseTiming {
            since,
            // It keeps no file open and records none, so no other writer can disturb it.
            until: WallTime(0),
            changed_until: restored.contains(&used.path).then_some(restored_at),
            needs_exclusive_use: false,
            is_duplicate: false,
        };
        (used, timing)
    };
    uses.into_iter().map(with_timing).collect()
}

pub(super) fn add_to_outcome(races: Vec<Race>, outcome: &mut Outcome) {
    for race in races.into_iter().take(RACES_MAX) {
        let fits = add_metadata(outcome, |metadata| metadata.races.push(race.clone()));
        // The run must fail, even if the step's outputs leave no room for the reason.
        if !fits && race.is_error && outcome.metadata.races.is_empty() {
            *outcome = outcome.clone().with_invalid_outputs(&race.to_string());
            outcome.metadata.races.push(race);
        }
    }
}
