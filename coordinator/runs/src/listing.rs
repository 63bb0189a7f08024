//! Builds one page of the list of runs, for `dagmar ls` and the web UI.
//!
//! `paging` merges the live runs with the index of ended ones. This module adds what neither has:
//! the values of the runs' initial parameters, and whether their results are invalidated or stale.

use std::collections::HashMap;
use std::sync::Arc;

use dagmar_history::store::parameters::{ParameterFilter, ParameterHashes, for_display};
use dagmar_history::store::{RunHistory, query_index};
use dagmar_run_log::run_filter::{ListRunsQuery, RunPage};
use dagmar_run_log::{RunState, RunStatus, RunSummary};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunId;
use dagmar_types::parameter;
use dagmar_types::scope::Scope;
use dagmar_types::value::Value;

use crate::RunBackend;
use crate::paging::PendingPage;
use crate::results::marks;

const PARAMETERS_MAX: usize = 20;

pub(crate) fn list(backend: &impl RunBackend, query: &ListRunsQuery) -> Result<RunPage, Error> {
    // No index has this state, so a page could take a scan of the whole history.
    if query.states.contains(&RunState::Stale) {
        return Err(
            Error::new(Code::Usage, "runs cannot be filtered by the state `stale`")
                .with_help("filter by `succeeded`, which includes the stale runs"),
        );
    }
    let live = backend.live()?;
    let filter = |runs| filter_by_parameters(backend, query, runs);
    let pending = PendingPage::read_live(&*live, query, &filter)?;

    let history = backend.available_history()?;
    let registry = backend.registry()?;
    let (mut page, unreadable) = query_index(&*history, |indexed| {
        // The index has the status with which an invalidated run ended. For a filter by status, such
        // a run must take the place of its row.
        let mut corrected = Vec::new();
        if !query.statuses.is_empty() || !query.states.is_empty() {
            corrected = marks::invalidated_runs(&registry, &indexed.index)?;
        }
        let mut page = pending.finish(&indexed.index, corrected)?;
        marks::show_in_summaries(backend, Some(&indexed.index), &mut page.runs)?;
        Ok((page, indexed.unreadable))
    })?;

    if query.include_parameters {
        let reader = ParameterReader::new(backend, history, &page.runs)?;
        for run in &page.runs {
            let values = reader
                .read(run)
                .into_iter()
                .filter(|(name, _)| !parameter::is_hidden(name))
                .take(PARAMETERS_MAX)
                .map(|(name, value)| (name, for_display(&value)));
            page.parameters.insert(run.run_id.clone(), values.collect());
        }
    }
    backend.annotate_list(&mut page.runs, &unreadable);
    Ok(page)
}

fn filter_by_parameters(
    backend: &impl RunBackend,
    query: &ListRunsQuery,
    mut runs: Vec<RunSummary>,
) -> Result<Vec<RunSummary>, Error> {
    if query.parameters.is_empty() || runs.is_empty() {
        return Ok(runs);
    }
    let filter = ParameterFilter::new(&query.parameters);
    let reader = ParameterReader::new(backend, backend.available_history()?, &runs)?;
    runs.retain(|run| filter.matches(&ParameterHashes::of(&reader.read(run))));
    Ok(runs)
}

/// Reads the initial parameters of listed runs.
struct ParameterReader<'a, B> {
    backend: &'a B,
    history: Arc<dyn RunHistory>,
    loaded: HashMap<RunId, Arc<Scope>>,
}

impl<'a, B: RunBackend> ParameterReader<'a, B> {
    fn new(
        backend: &'a B,
        history: Arc<dyn RunHistory>,
        runs: &[RunSummary],
    ) -> Result<Self, Error> {
        let running: Vec<RunId> = runs
            .iter()
            .filter(|run| run.status == RunStatus::Running)
            .map(|run| run.run_id.clone())
            .collect();
        Ok(ParameterReader {
            backend,
            history,
            loaded: backend.loaded_parameters(&running)?,
        })
    }

    /// Empty if the run cannot be read, so that it does not keep other runs from being listed.
    fn read(&self, run: &RunSummary) -> Vec<(Arc<str>, Value)> {
        let id = &run.run_id;
        if let Some(scope) = self.loaded.get(id) {
            return scope.flatten().into_iter().collect();
        }
        if run.status != RunStatus::Running
            && let Ok(archive) = self.history.open(id, run.generation)
        {
            return archive.manifest.record.initial_parameters;
        }
        self.backend
            .with_run(id, |access| access.initial_parameters(id))
            .unwrap_or_default()
    }
}
