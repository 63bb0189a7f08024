//! Summaries across all runs and pipelines. The web UI polls them, so whatever is expensive and
//! cannot change is kept between calls.

mod attention;

use std::cmp::Reverse;
use std::sync::Arc;

use dagmar_history::store::index::{RunIndex, SortKey};
use dagmar_proto::v1;
use dagmar_run_log::RunSummary;
use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::Error;
use dagmar_types::ids::RunId;
use dagmar_types::time::WallTime;
use parking_lot::Mutex;

use self::attention::RunFacts;
use crate::RunBackend;
use crate::live_list::LiveList;
use crate::results::marks;

const RUNS_PER_PIPELINE: usize = 30;
const PAGE_SIZE_DEFAULT: usize = 50;
const PAGE_SIZE_MAX: usize = 200;

/// The deployed pipelines of a cluster.
pub trait DeployedPipelines: Send + Sync {
    fn names(&self) -> Result<Vec<Arc<str>>, Error>;

    /// Leaves out the names that are not deployed.
    fn summaries(&self, names: Vec<String>) -> Result<Vec<v1::PipelineSummary>, Error>;

    /// The counts of every pipeline that has partitions, by its name.
    fn partition_counts(&self) -> Result<SortedMap<String, v1::PartitionCounts>, Error>;

    /// Why the pipeline cannot start its runs at the moment.
    fn start_error(&self, name: &str) -> Option<String>;
}

/// The operations of `dagmar.v1.OverviewService`.
pub struct Overview<B> {
    backend: B,
    deployed: Option<Arc<dyn DeployedPipelines>>,
    facts: Mutex<RunFacts>,
}

impl<B: RunBackend> Overview<B> {
    pub fn new(backend: B, deployed: Option<Arc<dyn DeployedPipelines>>) -> Self {
        Overview {
            backend,
            deployed,
            facts: Mutex::default(),
        }
    }

    /// Returns one page of all known pipelines, sorted by name, each with its latest runs.
    pub fn pipelines(
        &self,
        request: &v1::ListPipelineOverviewsRequest,
    ) -> Result<v1::ListPipelineOverviewsResponse, Error> {
        let size = match request.page_size {
            0 => PAGE_SIZE_DEFAULT,
            size => PAGE_SIZE_MAX.min(size as usize),
        };
        let deployed_names = self.deployed_names()?;

        // Live runs first, so that a run that ends in between is found twice instead of missed.
        let live = self.backend.live()?;
        let live_names = live.pipelines()?;
        let archived_names = self.index()?.pipelines()?;

        let search = request.search.to_lowercase();
        let names: SortedSet<&str> = (archived_names.iter().map(String::as_str))
            .chain(live_names.iter().map(|name| &**name))
            .chain(deployed_names.iter().map(|name| &**name))
            .filter(|name| !name.is_empty() && name.to_lowercase().contains(&search))
            .collect();
        let total_size = names.len() as u64;
        // The page token is the last name of the previous page.
        let mut following = names
            .into_iter()
            .filter(|name| **name > *request.page_token);
        let mut page: SortedMap<String, Vec<RunSummary>> = SortedMap::new();
        for name in following.by_ref().take(size) {
            let runs = page.entry(name.to_owned()).or_default();
            if live_names.contains(name) {
                *runs = latest_live_runs(&*live, name)?;
            }
        }
        let has_more = following.count() > 0;
        let next_page_token = if has_more {
            page.keys().next_back().cloned()
        } else {
            None
        };

        self.add_archived_runs(&mut page)?;
        let runs = page.values_mut().flatten();
        marks::show_in_summaries(&self.backend, Some(&self.index()?), runs)?;

        let mut summaries = self.deployed_summaries(page.keys().cloned().collect())?;
        let pipelines = page.into_iter().map(|(name, runs)| v1::PipelineOverview {
            deployment: summaries.remove(&name),
            runs: runs.iter().map(Into::into).collect(),
            name,
        });
        Ok(v1::ListPipelineOverviewsResponse {
            pipelines: pipelines.collect(),
            next_page_token: next_page_token.unwrap_or_default(),
            total_size,
        })
    }

    /// Merges the newest archived runs of each pipeline into its list of live runs.
    fn add_archived_runs(
        &self,
        page: &mut SortedMap<String, Vec<RunSummary>>,
    ) -> Result<(), Error> {
        // The index is fetched again, so that it has the runs that were archived in the meantime.
        let index = self.index()?;
        for (name, runs) in page {
            let live_runs = std::mem::take(runs);
            let archived = index.latest_of(name, RUNS_PER_PIPELINE)?;
            // Live runs come last, so that a running retry replaces its archived generation.
            for run in archived.into_iter().chain(live_runs) {
                insert_run(runs, run);
            }
        }
        Ok(())
    }

    fn deployed_summaries(
        &self,
        names: Vec<String>,
    ) -> Result<SortedMap<String, v1::PipelineSummary>, Error> {
        let mut by_name = SortedMap::new();
        if let Some(deployed) = &self.deployed {
            for summary in deployed.summaries(names)? {
                by_name.insert(summary.name.clone(), summary);
            }
        }
        Ok(by_name)
    }

    fn deployed_names(&self) -> Result<Vec<Arc<str>>, Error> {
        self.deployed
            .as_ref()
            .map_or(Ok(Vec::new()), |deployed| deployed.names())
    }

    fn index(&self) -> Result<RunIndex, Error> {
        Ok(self.backend.available_history()?.indexed()?.index)
    }
}

/// The live runs of a pipeline that were first submitted most recently.
fn latest_live_runs(live: &dyn LiveList, pipeline: &str) -> Result<Vec<RunSummary>, Error> {
    let query = ListRunsQuery {
        pipeline: pipeline.to_owned(),
        ..ListRunsQuery::default()
    };
    let mut latest = Vec::new();
    let mut before = None;
    // The list is ordered by the latest submission, so a retried run comes too early in it. Only the
    // runs that were never retried are certain to be newer than all that follow.
    let mut missing = RUNS_PER_PIPELINE;
    while missing > 0 {
        let runs = live.newest(&query, before.as_ref(), RUNS_PER_PIPELINE)?;
        let is_exhausted = runs.len() < RUNS_PER_PIPELINE;
        before = runs.last().map(SortKey::of);
        for run in runs {
            if run.first_submitted_at.is_none() {
                missing = missing.saturating_sub(1);
            }
            insert_run(&mut latest, run);
        }
        if is_exhausted {
            break;
        }
    }
    Ok(latest)
}

/// Adds or replaces a run among the newest of a pipeline. A retried run keeps its place.
fn insert_run(runs: &mut Vec<RunSummary>, run: RunSummary) {
    fn key(run: &RunSummary) -> Reverse<(WallTime, &RunId)> {
        Reverse((
            run.first_submitted_at.unwrap_or(run.submitted_at),
            &run.run_id,
        ))
    }
    runs.retain(|known| known.run_id != run.run_id);
    let place = runs.partition_point(|known| key(known) < key(&run));
    runs.insert(place, run);
    runs.truncate(RUNS_PER_PIPELINE);
}
