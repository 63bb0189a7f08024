//! Lineage: from a file back to its raw inputs and code, or forward to every result that used it.
//!
//! There is no index. A search is one pass over the steps of all runs, in causal order or against
//! it, with the set of contents that it is following.

mod backward;
pub(crate) mod build_graph;
mod forward;
pub(crate) mod provenance;
mod references;
pub mod removed_builds;
pub(crate) mod run_links;
mod step_io;

use std::path::Path;

use dagmar_api::{RunLog, RunService};
use dagmar_diff::recorded_run::{RecordedRun, recorded_inputs};
use dagmar_proto::v1;
use dagmar_run_log::NodeRecord;
use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_storage::BlobSource;
use dagmar_storage::trace::Trace;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::step_path::format_step_path;
use step_io::{Origin, Reader, artifact_producers, step_reference};

/// A shorter prefix would match unrelated files.
const PREFIX_DIGITS_MIN: usize = 6;
const RUNS_MAX: usize = 1_000;
const RUNS_PER_PAGE: usize = 200;
const STEPS_MAX: usize = 1_000;
/// The limits of the inputs and outputs in a response: in one list of a step, and in total. The
/// search still follows those that are left out.
const ITEMS_PER_LIST_MAX: usize = 100;
const ITEMS_MAX: usize = 10_000;
const PRODUCERS_MAX: usize = 10;

pub(crate) fn search(
    service: &dyn RunService,
    source: &dyn BlobSource,
    request: &v1::GetLineageRequest,
) -> Result<v1::GetLineageResponse, Error> {
    let has_only_path =
        request.forward && request.sha256_prefix.is_empty() && !request.path.is_empty();
    let prefix = if has_only_path {
        None
    } else {
        Some(parse_prefix(&request.sha256_prefix)?)
    };
    let (runs, next_page_token) = list_runs(service, &request.page_token)?;
    let response = v1::GetLineageResponse {
        next_page_token,
        ..Default::default()
    };
    let reader = Reader::new(source);
    let mut search = Search {
        service,
        reader,
        prefix,
        response,
        listed_items: 0,
    };
    if request.forward {
        forward::search(&mut search, &runs, Path::new(&request.path))?;
    } else {
        backward::search(&mut search, &runs, &request.run_id)?;
    }
    Ok(search.response)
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

/// Returns the runs to search, newest first, and the page token for the older runs.
fn list_runs(service: &dyn RunService, token: &str) -> Result<(Vec<RunId>, String), Error> {
    let mut runs = Vec::new();
    let mut page_token = token.to_owned();
    loop {
        let query = ListRunsQuery {
            limit: RUNS_PER_PAGE,
            page_token,
            ..Default::default()
        };
        let page = service.list(&query)?;
        runs.extend(page.runs.into_iter().map(|run| run.run_id));
        page_token = page.next_page_token;
        if page_token.is_empty() || runs.len() >= RUNS_MAX {
            return Ok((runs, page_token));
        }
    }
}

/// The state that the forward and the backward search have in common.
struct Search<'a> {
    service: &'a dyn RunService,
    reader: Reader<'a>,
    /// The start of the searched hash, with one hexadecimal digit (0 to 15) in each element. None if
    /// only a path is searched.
    prefix: Option<Vec<u8>>,
    response: v1::GetLineageResponse,
    listed_items: usize,
}

impl<'a> Search<'a> {
    fn is_searched(&self, hash: Digest) -> bool {
        self.prefix
            .as_ref()
            .is_some_and(|prefix| has_prefix(hash, prefix))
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
        let run_log = match self.service.run_log(run) {
            Err(error) if error.code == Code::NotFound => return Ok(None),
            run_log => run_log?,
        };
        let run = self.reader.load(run_log)?;
        self.response.truncated |= run.is_none();
        Ok(run)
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

fn add_producer(item: &mut v1::LineageItem, producer: &str) {
    if item.producers.len() < PRODUCERS_MAX && !item.producers.iter().any(|known| known == producer)
    {
        item.producers.push(producer.to_owned());
    }
}

fn has_prefix(hash: Digest, prefix: &[u8]) -> bool {
    let digits = hash.0.into_iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
    digits.take(prefix.len()).eq(prefix.iter().copied())
}

fn parse_prefix(text: &str) -> Result<Vec<u8>, Error> {
    let digits: Option<Vec<u8>> = text
        .chars()
        .map(|digit| Some(digit.to_digit(16)? as u8))
        .collect();
    digits
        .filter(|digits| digits.len() >= PREFIX_DIGITS_MIN)
        .ok_or_else(|| {
            let detail =
                format!("a hash prefix needs at least {PREFIX_DIGITS_MIN} hexadecimal digits");
            Error::new(
                Code::NotFound,
                format!("{} is neither a file nor a hash", sanitize(text)),
            )
            .with_detail(detail)
            .with_help("dagmar catalog lineage RUN:PATH")
        })
}
