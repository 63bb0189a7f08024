//! Lists of runs, with their initial parameters.

use std::sync::Arc;

use dagmar_common::error::Error;
use dagmar_common::parameter;
use dagmar_common::record::run_filter::{ListRunsQuery, RunPage};
use dagmar_common::record::{RunStatus, RunSummary};
use dagmar_common::value::Value;

use crate::history::parameters::{ParameterFilter, ParameterHashes, for_display};
use crate::history::query_index;
use crate::results::marks;
use crate::{RunBackend, RunHistory, paging};

const PARAMETERS_MAX: usize = 20;

pub(crate) fn list(backend: &impl RunBackend, query: &ListRunsQuery) -> Result<RunPage, Error> {
    // Live runs first, so that a run that ends in between is found twice instead of missed.
    let live = backend.live()?;
    let history = backend.available_history()?;
    let registry = backend.registry()?;
    let parameters_of = |run: &RunSummary| parameters(backend, &*history, run);
    let filter = ParameterFilter::new(&query.parameters);
    let matches_parameters =
        |run: &RunSummary| filter.matches(&ParameterHashes::of(&parameters_of(run)));
    let (mut page, unreadable) = query_index(&*history, |indexed| {
        // The index has the status with which an invalidated run ended. For a filter by status, such
        // a run must take the place of its row, as a live run does.
        let mut overriding = Vec::new();
        if !query.statuses.is_empty() || !query.states.is_empty() {
            overriding = marks::invalidated_runs(&registry, &indexed.index)?;
            overriding.retain(|ended| live.iter().all(|run| run.run_id != ended.run_id));
        }
        overriding.extend(live.iter().cloned());
        Ok((
            paging::page(overriding, &indexed.index, query, matches_parameters)?,
            indexed.unreadable,
        ))
    })?;

    if query.include_parameters {
        for run in &page.runs {
            let values = parameters_of(run)
                .into_iter()
                .filter(|(name, _)| !parameter::is_hidden(name))
                .take(PARAMETERS_MAX)
                .map(|(name, value)| (name, for_display(&value)));
            page.parameters.insert(run.run_id.clone(), values.collect());
        }
    }
    for run in &mut page.runs {
        marks::show_in_summary(&registry, run);
    }
    backend.annotate_list(&mut page.runs, &unreadable);
    Ok(page)
}

/// The initial parameters of a run. Empty if the run cannot be read, so that it does not keep other
/// runs from being listed.
fn parameters(
    backend: &impl RunBackend,
    history: &dyn RunHistory,
    run: &RunSummary,
) -> Vec<(Arc<str>, Value)> {
    let id = &run.run_id;
    if run.status != RunStatus::Running
        && let Ok(archive) = history.open(id, run.generation)
    {
        return archive.manifest.record.initial_parameters;
    }
    backend
        .with_run(id, |access| access.initial_parameters(id))
        .unwrap_or_default()
}
