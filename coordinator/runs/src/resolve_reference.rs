//! Finds the run that a user means by an argument such as `train-7`, `tra`, `@latest`, `@failed` or
//! `orders@2026-01-02`.
//!
//! An exact id wins over a prefix. If no run or several runs match, the error suggests what to type
//! instead. References in parameters, which name results, are in the `references` module.

use std::collections::HashSet;

use dagmar_history::store::index::SortKey;
use dagmar_history::store::query_index;
use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_run_log::{RunStatus, RunSummary};
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::ids::{RunId, check_run_id};
use dagmar_types::partition::{PartitionId, PartitionKey};

use crate::RunBackend;

/// How many matching runs the error for an ambiguous prefix lists.
const LISTED_MATCHES_MAX: usize = 5;
/// How many ended runs, and how many live ones, are compared with a reference.
const CANDIDATES_MAX: usize = 1_000;
/// The search for similar names takes time in proportion to the length of the reference.
const REFERENCE_BYTES_MAX: usize = 1_024;

pub fn resolve(backend: &impl RunBackend, reference: &str) -> Result<RunId, Error> {
    if reference.is_empty() || reference.len() > REFERENCE_BYTES_MAX {
        return check_run_id(reference);
    }
    if let Some((pipeline, partition)) = reference.split_once('@')
        && !pipeline.is_empty()
    {
        return latest_build(backend, pipeline, partition);
    }
    // An exact name needs no list of all runs.
    if let Ok(run) = check_run_id(reference)
        && backend.contains(&run)?
    {
        return Ok(run);
    }
    choose(reference, &candidates(backend, reference)?)
}

/// The latest build of the partition `PERIOD` or `PERIOD,KEY`, whatever its outcome.
fn latest_build(backend: &impl RunBackend, name: &str, partition: &str) -> Result<RunId, Error> {
    let not_found = |problem: &str| {
        let name = sanitize(name);
        let message = format!("{name}@{} names no run: {problem}", sanitize(partition));
        Error::new(Code::NotFound, message)
            .with_help("PIPELINE@PERIOD, or with a key PIPELINE@PERIOD,KEY")
            .with_help(format!("dagmar pipeline show {name}"))
    };
    let pipeline = backend.deployed_pipeline(name)?;
    let pipeline = pipeline.ok_or_else(|| not_found("the pipeline is not deployed"))?;
    let calendar = pipeline.settings.calendar()?;
    let calendar = calendar.ok_or_else(|| not_found("the pipeline has no partitions"))?;

    let (period, key) = partition.split_once(',').unwrap_or((partition, ""));
    let id = PartitionId {
        number: calendar.parse_exact(period)?,
        key: PartitionKey::new(key),
    };
    match pipeline.partitions.build(&id) {
        Some(build) if !build.is_removed => Ok(build.run.clone()),
        Some(_) => Err(not_found("the run of that partition was removed")),
        None => Err(not_found("no run has built that partition")),
    }
}

/// The live and the ended runs that a reference may mean or resemble; the newest last.
fn candidates(backend: &impl RunBackend, reference: &str) -> Result<Vec<RunSummary>, Error> {
    let mut runs = backend.live_candidates(reference, CANDIDATES_MAX)?;
    let ended = query_index(&*backend.available_history()?, |indexed| {
        let matching = indexed
            .index
            .with_prefix(reference, CANDIDATES_MAX as u32)?;
        if !matching.is_empty() {
            return Ok(matching);
        }
        // No id has this prefix. Take the newest runs, for `@latest`, `@failed` or a spelling
        // suggestion.
        let statuses = if reference == "@failed" {
            vec![RunStatus::Failed]
        } else {
            Vec::new()
        };
        let query = ListRunsQuery {
            statuses,
            ..ListRunsQuery::default()
        };
        Ok(indexed.index.scan(&query, None, CANDIDATES_MAX)?.runs)
    })?;
    let mut live: HashSet<RunId> = runs.iter().map(|run| run.run_id.clone()).collect();
    if reference == "@failed" {
        // The index still lists a run as failed while its retry is running.
        let failed = ended.iter().map(|run| run.run_id.clone()).collect();
        let retried = backend.live()?.find(failed)?.into_iter();
        let retried = retried.filter(|run| run.status != RunStatus::Failed);
        live.extend(retried.map(|run| run.run_id));
    }
    runs.extend(ended.into_iter().filter(|run| !live.contains(&run.run_id)));
    runs.sort_by_cached_key(SortKey::of);
    Ok(runs)
}

/// `runs` has the newest last.
fn choose(reference: &str, runs: &[RunSummary]) -> Result<RunId, Error> {
    match reference {
        "@latest" => runs.last().map(|run| run.run_id.clone()).ok_or_else(|| {
            Error::new(Code::NotFound, "no runs found").with_help("dagmar run FILE")
        }),
        "@failed" => {
            let failed = runs.iter().rfind(|run| run.status == RunStatus::Failed);
            failed.map(|run| run.run_id.clone()).ok_or_else(|| {
                Error::new(Code::NotFound, "no failed runs found").with_help("dagmar ls")
            })
        }
        name => by_name(name, runs),
    }
}

fn by_name(name: &str, runs: &[RunSummary]) -> Result<RunId, Error> {
    if let Some(exact) = runs.iter().find(|run| run.run_id.as_str() == name) {
        return Ok(exact.run_id.clone());
    }
    let by_prefix = runs
        .iter()
        .rev()
        .filter(|run| run.run_id.as_str().starts_with(name));
    let matches: Vec<&RunSummary> = by_prefix.collect();
    match matches.as_slice() {
        [run] => Ok(run.run_id.clone()),
        [] => Err(not_found_error(name, runs)),
        candidates => Err(ambiguous_error(name, candidates)),
    }
}

fn not_found_error(name: &str, runs: &[RunSummary]) -> Error {
    let mut error = Error::new(
        Code::NotFound,
        format!("run \"{}\" not found", sanitize(name)),
    );
    if matches!(name, "latest" | "failed") {
        return error
            .with_detail(format!("did you mean @{name}?"))
            .with_help("@latest for the newest run, or @failed for the newest failed run");
    }

    let similar = runs
        .iter()
        .map(|run| run.run_id.as_str())
        .filter_map(|run| {
            let distance = strsim::damerau_levenshtein(run, name);
            (distance <= 1 + name.len() / 4).then_some((distance, run))
        });
    if let Some((_, run)) = similar.min() {
        error = error.with_detail(format!("did you mean {run}?"));
    }
    error.with_help("dagmar ls --all")
}

fn ambiguous_error(name: &str, candidates: &[&RunSummary]) -> Error {
    let names: Vec<&str> = candidates
        .iter()
        .take(LISTED_MATCHES_MAX)
        .map(|run| run.run_id.as_str())
        .collect();
    let more = if candidates.len() > LISTED_MATCHES_MAX {
        ", …"
    } else {
        ""
    };

    let count = match candidates.len() {
        CANDIDATES_MAX.. => format!("at least {CANDIDATES_MAX}"),
        count => count.to_string(),
    };
    let message = format!("{name:?} matches {count} runs: {}{more}", names.join(", "));
    Error::new(Code::Ambiguous, message).with_help("use a longer prefix, or @latest")
}

#[cfg(test)]
mod tests {
    use dagmar_fixtures::summary;

    use super::*;

    #[test]
    fn a_run_is_found_by_name_prefix_or_keyword() {
        let runs = [
            summary("etl-2041", RunStatus::Failed),
            summary("etl-2042", RunStatus::Succeeded),
            summary("etl", RunStatus::Succeeded),
            summary("train-1", RunStatus::Cancelled),
        ];
        let choose = |name: &str| {
            let chosen = choose(name, &runs);
            chosen
                .map(|run| run.as_str().to_owned())
                .map_err(|error| (error.code, error))
        };

        assert_eq!(choose("etl").unwrap(), "etl");
        assert_eq!(choose("train").unwrap(), "train-1");
        assert_eq!(choose("@latest").unwrap(), "train-1");
        assert_eq!(choose("@failed").unwrap(), "etl-2041");

        let (code, error) = choose("etl-").unwrap_err();
        assert_eq!(code, Code::Ambiguous);
        assert_eq!(error.message, "\"etl-\" matches 2 runs: etl-2042, etl-2041");

        let (code, error) = choose("trian-1").unwrap_err();
        assert_eq!(
            (code, &*error.details[0]),
            (Code::NotFound, "did you mean train-1?")
        );
        assert_eq!(
            &*choose("latest").unwrap_err().1.details[0],
            "did you mean @latest?"
        );
        assert_eq!(
            &*choose("failed").unwrap_err().1.details[0],
            "did you mean @failed?"
        );

        let empty = super::choose("@latest", &[]);
        assert_eq!(empty.map_err(|error| error.code), Err(Code::NotFound));
    }
}
