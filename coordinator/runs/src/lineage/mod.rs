//! Lineage: from a file back to its raw inputs and code, or forward to every result that used it.
//!
//! The [index](dagmar_history::store::lineage_index) says which runs have used or made something,
//! so a search reads only those. `backward` and `forward` go through their steps, in causal order or
//! against it, with the set of contents that they are following. `build_graph` follows the links
//! between whole runs, which is all that an invalidation needs.

mod backward;
pub(crate) mod build_graph;
mod file_links;
mod forward;
pub(crate) mod provenance;
mod references;
pub mod removed_builds;
mod run_links;
mod step_io;
mod step_order;

use std::collections::HashSet;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;

use dagmar_api::{RunLog, RunService};
use dagmar_diff::recorded_run::{RecordedRun, recorded_inputs};
use dagmar_history::Archive;
use dagmar_history::store::RunHistory;
use dagmar_history::store::index::SortKey;
use dagmar_history::store::lineage_index::{LineageIndex, Relation};
use dagmar_proto::v1;
use dagmar_run_log::{NodeRecord, RunRecord};
use dagmar_storage::BlobSource;
use dagmar_storage::trace::Trace;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::step_path::format_step_path;
use dagmar_types::time::WallTime;
use step_io::{Origin, Reader, WORK_PER_ENTRY, WORK_PER_RUN, artifact_producers, step_reference};

use crate::RunBackend;

/// A shorter prefix would match unrelated files.
const PREFIX_DIGITS_MIN: usize = 6;
/// The runs in one answer of the index. A search runs out of work before it has read as many.
const RUNS_MAX: u32 = 10_000;
const START_OF_TIME: WallTime = WallTime(i64::MIN);
const END_OF_TIME: WallTime = WallTime(i64::MAX);
const ALL_TIME: RangeInclusive<WallTime> = START_OF_TIME..=END_OF_TIME;
const STEPS_MAX: usize = 1_000;
/// The limits of the inputs and outputs in a response: in one list of a step, and in total. The
/// search still follows those that are left out.
const ITEMS_PER_LIST_MAX: usize = 100;
const ITEMS_MAX: usize = 10_000;
const PRODUCERS_MAX: usize = 10;

pub(crate) fn search(
    service: &dyn RunService,
    backend: &impl RunBackend,
    request: &v1::GetLineageRequest,
) -> Result<v1::GetLineageResponse, Error> {
    let has_only_path =
        request.forward && request.sha256_prefix.is_empty() && !request.path.is_empty();
    let searched = if has_only_path {
        None
    } else {
        Some(parse_prefix(&request.sha256_prefix)?)
    };

    // Live runs come first, so that one that ends meanwhile is not missed.
    let mut unindexed = Vec::from_iter(backend.live_outlines()?.iter().map(SortKey::of));
    let history = backend.history()?;
    let runs = history.indexed()?.index;
    let index = LineageIndex::new(runs.clone(), START_OF_TIME)?;
    let (left_out, is_behind) = file_links::update(&index, &*history, backend)?;
    unindexed.extend(left_out);
    // A run that is being retried is both live and archived.
    let mut unindexed_ids = HashSet::new();
    unindexed.retain(|run| unindexed_ids.insert(run.run_id.clone()));

    let mut search = Search {
        service,
        reader: Reader::new(backend),
        history,
        index,
        unindexed_ids,
        searched,
        retried_at: Vec::new(),
        first_generations: SortedMap::new(),
        response: v1::GetLineageResponse::default(),
        listed_items: 0,
    };
    if request.forward {
        forward::search(&mut search, unindexed, Path::new(&request.path))?;
    } else {
        let start_run = RunId::new(&request.run_id);
        let archived = runs.get(&start_run)?.as_ref().map(SortKey::of);
        let start = unindexed
            .iter()
            .find(|run| run.run_id == start_run)
            .cloned();
        backward::search(&mut search, unindexed, start.or(archived))?;
    }

    let mut lineage = search.response;
    lineage.truncated |= is_behind;
    run_links::add_to(
        &mut lineage,
        backend,
        &search.first_generations,
        request.forward,
    )?;
    Ok(lineage)
}

/// Returns up to `limit` inputs of the step at a dot path, and the number of omitted inputs. Values
/// come before files. Producers are looked for only within this run.
pub(crate) fn inputs_of(
    source: &dyn BlobSource,
    run_log: RunLog,
    path: &str,
    trace: Option<&Trace>,
    limit: usize,
) -> Result<(Vec<v1::LineageItem>, usize), Error> {
    let mut reader = Reader::new(source);
    let Some(run) = reader.load(run_log)? else {
        return Ok(Default::default());
    };
    let steps = run.steps()?;
    let Some(index) = steps.iter().position(|step| *step.path == *path) else {
        return Ok(Default::default());
    };

    let inputs = reader.inputs(&run, index, trace)?;
    let mut inputs = reader.describe(&run, index, inputs, trace)?;
    inputs.sort_by_key(|(_, origin)| !matches!(origin, Origin::Parameter(_)));
    let omitted = inputs.len().saturating_sub(limit);
    let artifacts = artifact_producers(&steps[..index]);
    let items = inputs.into_iter().take(limit).map(|(mut item, origin)| {
        let producer = match origin {
            Origin::Data(data) if data.kind == v1::LineageItemKind::Artifact => artifacts
                .get(&(data.layer.path.clone(), data.hash()))
                .copied(),
            Origin::Data(data) => data.provider,
            Origin::Parameter(parameter) => parameter.provider,
            Origin::Outside => None,
        };
        item.producers
            .extend(producer.map(|index| step_reference(&run, &steps[index])));
        item
    });
    Ok((items.collect(), omitted))
}

/// The state that the forward and the backward search have in common.
struct Search<'a> {
    service: &'a dyn RunService,
    reader: Reader<'a>,
    history: Arc<dyn RunHistory>,
    index: LineageIndex,
    /// The runs of which the index says nothing, such as live ones. Every search visits them.
    unindexed_ids: HashSet<RunId>,
    /// The hashes that have the searched prefix. None if only a path is searched.
    searched: Option<RangeInclusive<Digest>>,
    /// When each later generation of the current run was submitted.
    retried_at: Vec<(u32, WallTime)>,
    /// For each run in the response, the first generation that had the result of a listed step.
    first_generations: SortedMap<RunId, u32>,
    response: v1::GetLineageResponse,
    listed_items: usize,
}

impl<'a> Search<'a> {
    fn is_searched(&self, hash: Digest) -> bool {
        self.searched
            .as_ref()
            .is_some_and(|hashes| hashes.contains(&hash))
    }

    /// The indexed runs that have a link to one of the keys, and may have run a step during `period`.
    fn find_runs(
        &mut self,
        relation: Relation,
        keys: &RangeInclusive<Digest>,
        period: RangeInclusive<WallTime>,
    ) -> Result<Vec<SortKey>, Error> {
        if self.stop_if_over_limit() {
            return Ok(Vec::new());
        }
        let mut runs = self.index.find(relation, keys, period, RUNS_MAX)?;
        self.reader.charge((runs.len() + 1) * WORK_PER_ENTRY);
        runs.retain(|run| !self.unindexed_ids.contains(&run.run_id));
        Ok(runs)
    }

    /// Like [`Self::find_runs`], for the searched content.
    fn find_searched(
        &mut self,
        relation: Relation,
        period: RangeInclusive<WallTime>,
    ) -> Result<Vec<SortKey>, Error> {
        match self.searched.clone() {
            Some(hashes) => self.find_runs(relation, &hashes, period),
            None => Ok(Vec::new()),
        }
    }

    /// If the search has reached a limit, marks the response as truncated and returns true. Call
    /// this only when there is more to look at.
    fn stop_if_over_limit(&mut self) -> bool {
        let is_over = self.reader.is_exhausted() || self.response.steps.len() >= STEPS_MAX;
        self.response.truncated |= is_over;
        is_over
    }

    /// None for a run that was removed after it had been listed, or that cannot be searched.
    fn load(&mut self, run: &RunId) -> Result<Option<RecordedRun<'a>>, Error> {
        self.reader.charge(WORK_PER_RUN);
        let loaded = self.service.run_log(run).and_then(|run_log| {
            self.retried_at = retry_times(&*self.history, &run_log.record)?;
            self.reader.load(run_log)
        });
        let run = match loaded {
            Err(error) if error.code == Code::NotFound => return Ok(None),
            Err(error) if is_unreadable(&error) => None,
            loaded => loaded?,
        };
        self.response.truncated |= run.is_none();
        Ok(run)
    }

    /// The generation of the current run in which a step got its result. Later ones have kept it.
    fn generation_of(&self, run: &RecordedRun<'_>, step: &NodeRecord) -> u32 {
        let started_at = step_order::last_start(&run.record, step);
        let retry = self
            .retried_at
            .iter()
            .rfind(|(_, time)| *time <= started_at);
        retry.map_or(0, |(generation, _)| *generation)
    }

    /// Cuts a list to the room that is left in the response. Returns the number of dropped items.
    fn truncate_items(&mut self, items: &mut Vec<v1::LineageItem>) -> u64 {
        let room = ITEMS_PER_LIST_MAX.min(ITEMS_MAX - self.listed_items);
        let omitted = items.len().saturating_sub(room);
        items.truncate(room);
        items.shrink_to_fit();
        self.listed_items += items.len();
        omitted as u64
    }

    /// Adds a step to the response. If `step` is None, the row stands for the parameters of the run.
    fn add_step(
        &mut self,
        run: &RecordedRun<'_>,
        step: Option<&NodeRecord>,
        trace: Option<&Trace>,
        mut inputs: Vec<v1::LineageItem>,
        mut outputs: Vec<v1::LineageItem>,
    ) {
        let generation = step.map_or(run.record.generation, |step| self.generation_of(run, step));
        let first = self
            .first_generations
            .entry(run.record.run_id.clone())
            .or_insert(generation);
        *first = generation.min(*first);

        let mut omitted_item_count = self.truncate_items(&mut outputs);
        omitted_item_count += self.truncate_items(&mut inputs);
        let commit = recorded_inputs::commit(&run.record, step);
        let snapshot = recorded_inputs::snapshot(&run.record, step);
        let cached_from = step.and_then(|step| step.metadata.cached_from());
        self.response.steps.push(v1::LineageStep {
            run_id: run.record.run_id.to_string(),
            step: step
                .map(|step| format_step_path(&step.path))
                .unwrap_or_default(),
            inputs,
            outputs,
            omitted_item_count,
            traced: trace.is_some_and(Trace::is_complete),
            cached_from: cached_from.unwrap_or_default().to_owned(),
            snapshot: snapshot.map(|root| root.to_string()).unwrap_or_default(),
            commit: commit
                .map(|commit| commit.identifier.clone())
                .unwrap_or_default(),
            uncommitted_changes: commit.is_some_and(|commit| !commit.dependable),
        });
    }
}

/// The generations after the first, up to that of `latest`, each with the time of its submission.
fn retry_times(
    history: &dyn RunHistory,
    latest: &RunRecord,
) -> Result<Vec<(u32, WallTime)>, Error> {
    let mut times = Vec::new();
    if latest.generation == 0 {
        return Ok(times);
    }

    for archive in Archive::all_generations(history, &latest.run_id)? {
        let record = &archive.manifest.record;
        if (1..latest.generation).contains(&record.generation) {
            times.push((record.generation, record.submitted_at));
        }
    }
    times.push((latest.generation, latest.submitted_at));
    times.sort_unstable();
    Ok(times)
}

/// Whether the error is about one run, which must not stop a search. After other errors, a
/// repetition may succeed.
fn is_unreadable(error: &Error) -> bool {
    matches!(
        error.code,
        Code::Damaged | Code::Newer | Code::Older | Code::Internal
    )
}

fn add_producer(item: &mut v1::LineageItem, producer: &str) {
    if item.producers.len() < PRODUCERS_MAX && !item.producers.iter().any(|known| known == producer)
    {
        item.producers.push(producer.to_owned());
    }
}

fn parse_prefix(text: &str) -> Result<RangeInclusive<Digest>, Error> {
    let digits = text.to_ascii_lowercase();
    let first = Digest::from_hex(&format!("{digits:0<64}"));
    let last = Digest::from_hex(&format!("{digits:f<64}"));
    if let (Some(first), Some(last)) = (first, last)
        && text.len() >= PREFIX_DIGITS_MIN
    {
        return Ok(first..=last);
    }
    let message = format!("{} is neither a file nor a hash", sanitize(text));
    let detail = format!("a hash prefix needs at least {PREFIX_DIGITS_MIN} hexadecimal digits");
    Err(Error::new(Code::NotFound, message)
        .with_detail(detail)
        .with_help("dagmar catalog lineage RUN:PATH"))
}
