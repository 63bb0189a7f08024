//! Lists of runs with their initial parameters, which the index does not have.

use std::sync::Arc;

use dagmar_common::error::Error;
use dagmar_common::record::display::describe_references;
use dagmar_common::record::run_filter::{ListRunsQuery, RunPage};
use dagmar_common::record::{RunStatus, RunSummary};
use dagmar_common::value::Value;
use dagmar_common::{large_value, parameter};

use crate::archive::Archive;
use crate::{RunBackend, RunHistory};

const PARAMETERS_MAX: usize = 20;
const VALUE_CHARS_MAX: usize = 200;

pub(crate) fn list(backend: &impl RunBackend, query: &ListRunsQuery) -> Result<RunPage, Error> {
    if query.parameters.is_empty() && !query.include_parameters {
        return backend.list(query, &|_| true);
    }
    let history = backend.available_history()?;
    let read = |run: &RunSummary| parameters(backend, &history, run);
    // A filter can also name a value as a list displays it, such as a file by its name.
    let matches = |run: &RunSummary| {
        let mut values = read(run);
        let displayed = values.iter().map(|(name, value)| (name.clone(), for_display(value)));
        values.extend(displayed.collect::<Vec<_>>());
        query.matches_parameters(&values)
    };
    let mut page = backend.list(query, &matches)?;
    for run in page.runs.iter().filter(|_| query.include_parameters) {
        let values = read(run).into_iter().take(PARAMETERS_MAX);
        let values = values.map(|(name, value)| (name, for_display(&value)));
        page.parameters.insert(run.run_id.clone(), values.collect());
    }
    Ok(page)
}

/// A run that cannot be read has none: it must not keep the others from being listed.
fn parameters(
    backend: &impl RunBackend,
    history: &RunHistory,
    run: &RunSummary,
) -> Vec<(Arc<str>, Value)> {
    let id = &run.run_id;
    let archive = (run.status != RunStatus::Running).then(|| Archive::newest(history, id).ok());
    let record = archive.flatten().flatten().map(|archive| archive.manifest.record);
    let mut values = match record.filter(|record| record.generation == run.generation) {
        Some(record) => record.initial_parameters,
        None => backend.with_run(id, |access| access.initial_parameters(id)).unwrap_or_default(),
    };
    values.retain(|(name, _)| !parameter::is_hidden(name));
    values
}

fn for_display(value: &Value) -> Value {
    if large_value::as_reference(value).is_some() {
        return Value::text("(a large value)");
    }
    let value = describe_references(value);
    let text = value.unquoted();
    match text.char_indices().nth(VALUE_CHARS_MAX) {
        Some((end, _)) => Value::text(&format!("{}…", &text[..end])),
        None => value,
    }
}
