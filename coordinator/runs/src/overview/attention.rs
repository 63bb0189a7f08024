//! Builds the web UI's list of what needs a user's attention: approvals, runs that have failed or
//! cannot continue, late runs, and pipelines that are blocked or whose data is not current.
//!
//! Only the first items of each kind are described, and the others are counted. The UI polls the
//! list, so what has to be read from run logs is cached in [`RunFacts`].

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use dagmar_daemon::clock;
use dagmar_proto::convert::timestamp;
use dagmar_proto::v1::{self, AttentionItem, AttentionKind};
use dagmar_results::ResultRegistry;
use dagmar_run_log::alert::failure_digest;
use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_run_log::timeline::TimelineQuery;
use dagmar_run_log::watch::Explanation;
use dagmar_run_log::{RunState, RunStatus, RunSummary};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::formatting::format_span_short;
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::step_path::format_step_path;
use dagmar_types::time::{Span, WallTime};

use super::Overview;
use crate::live_list::LiveList;
use crate::results::marks;
use crate::{RunBackend, references};

const ITEMS_PER_KIND: usize = 20;
/// How many run logs are read to find equal failures, which share an item.
const COMPARED_FAILURES_MAX: usize = 100;

/// How long a failure needs attention.
const FAILURE_PERIOD: Span = Span::from_secs(7 * 86_400);

/// Identifies one generation of a run, even if the id of a removed run is used again.
#[derive(PartialEq, Eq, Hash)]
struct Generation {
    run_id: RunId,
    number: u32,
    submitted_at: WallTime,
}

/// A cache of immutable facts that are read from run logs. Each call drops the entries that it does
/// not use.
#[derive(Default)]
pub(super) struct RunFacts {
    failures: HashMap<Generation, Failure>,
    /// None for a run that is known to have no deadline.
    deadlines: HashMap<Generation, Option<WallTime>>,
}

#[derive(Clone, Default)]
struct Failure {
    /// A step path; empty if no step has failed.
    step: String,
    message: String,
}

impl<B: RunBackend> Overview<B> {
    pub fn attention(&self) -> Result<v1::ListAttentionItemsResponse, Error> {
        let now = clock::wall();
        let live = &*self.backend.live()?;

        // The index still lists a run as failed while its retry is running.
        let mut failed = self.index()?.open_failures(now.minus(FAILURE_PERIOD))?;
        let retried = live.find(failed.iter().map(|run| run.run_id.clone()).collect())?;
        let running: HashSet<RunId> = retried
            .into_iter()
            .filter(|run| run.status == RunStatus::Running)
            .map(|run| run.run_id)
            .collect();
        failed.retain(|run| !running.contains(&run.run_id));
        failed.sort_by_key(|run| Reverse(run.ended_at));

        let mut response = v1::ListAttentionItemsResponse::default();
        add_runs_in(&mut response, live, RunState::AwaitingApproval, |run| {
            self.approval_item(run)
        })?;

        let stuck = live.without_worker(ITEMS_PER_KIND)?;
        response.omitted_count += stuck.omitted_count;
        add_items(&mut response, stuck.runs, |run| {
            item(AttentionKind::NoWorker, &run.summary, run.message)
        });

        let possibly_late = live.possibly_late(now, ITEMS_PER_KIND)?;
        response.omitted_count += possibly_late.omitted_count;
        let mut facts = self.facts.lock();
        self.add_failures(&mut response, failed, &mut facts);
        let late = self.late_runs(&possibly_late.runs, &mut facts, now)?;
        add_items(&mut response, late, |(run, deadline)| {
            late_item(run, deadline, now)
        });
        drop(facts);

        add_runs_in(&mut response, live, RunState::Interrupted, |run| {
            let message = "its process exited before the run ended".to_owned();
            item(AttentionKind::Interrupted, run, message)
        })?;
        add_items(&mut response, self.blocked_items()?, |item| item);
        add_items(&mut response, self.not_current_items()?, |item| item);
        add_items(&mut response, self.bad_result_items()?, |item| item);
        Ok(response)
    }

    /// The deployed pipelines with partitions that are failed, missing, late or stale.
    fn not_current_items(&self) -> Result<Vec<AttentionItem>, Error> {
        let Some(deployed) = &self.deployed else {
            return Ok(Vec::new());
        };
        let mut items = Vec::new();
        for (pipeline, counts) in deployed.partition_counts()? {
            if let Some(message) = describe_problems(&counts) {
                items.push(AttentionItem {
                    kind: AttentionKind::NotCurrent.into(),
                    pipeline,
                    message,
                    ..AttentionItem::default()
                });
            }
        }
        Ok(items)
    }

    /// The invalidated or stale runs to which an alias or `PIPELINE@latest` still points.
    fn bad_result_items(&self) -> Result<Vec<AttentionItem>, Error> {
        let registry = self.backend.registry()?;
        let index = self.index()?;
        let mut items = Vec::new();
        for alias in marks::current_aliases(&self.backend, &registry, |_| true)? {
            if let Some(problem) = alias.problem
                && let Some(mut run) = index.get(&RunId::new(&alias.run_id))?
            {
                marks::show_in_summary(&registry, &mut run);
                let message = format!("the alias {} points to it: {}", alias.name, problem.reason);
                items.push(item(AttentionKind::NotCurrent, &run, message));
            }
        }

        let mut latest = Vec::new();
        for run in self.latest_results(&registry)? {
            latest.extend(
                index
                    .get(&run)?
                    .filter(|run| run.status == RunStatus::Succeeded),
            );
        }
        marks::show_in_summaries(&self.backend, Some(&index), &mut latest)?;
        for run in latest {
            let problem = match run.state() {
                RunState::Succeeded => continue,
                RunState::Stale => format!("stale: {}", run.reason),
                _ => run.reason.clone(),
            };
            let message = format!("the latest result of {} is {problem}", run.pipeline);
            items.push(item(AttentionKind::NotCurrent, &run, message));
        }
        Ok(items)
    }

    /// The latest successes of the pipelines that are deployed or have a marked run. Partitions are
    /// reported by `not_current_items` instead.
    fn latest_results(&self, registry: &ResultRegistry) -> Result<SortedSet<RunId>, Error> {
        let mut runs = SortedSet::new();
        for pipeline in self.backend.deployed_pipelines()?.values() {
            if !pipeline.rollout.is_withdrawn() {
                runs.extend(pipeline.last_success.iter().map(|build| build.run.clone()));
            }
        }

        let invalidated = registry.invalidations().map(|found| &found.build);
        let stale = registry.stale_builds().map(|found| &found.build);
        let pipelines: SortedSet<&String> = invalidated
            .chain(stale)
            .filter(|build| build.partitions.is_none())
            .map(|build| &build.pipeline)
            .collect();
        for pipeline in pipelines {
            // One run that cannot be read must not hide all other items.
            runs.extend(references::latest_success(&self.backend, pipeline).unwrap_or_default());
        }
        Ok(runs)
    }

    fn add_failures(
        &self,
        response: &mut v1::ListAttentionItemsResponse,
        failed: Vec<RunSummary>,
        facts: &mut RunFacts,
    ) {
        // Put back only the entries that this call uses, so that the cache cannot grow without
        // bound.
        let mut cached = std::mem::take(&mut facts.failures);
        let mut items: Vec<AttentionItem> = Vec::new();
        let mut positions: HashMap<(String, Digest), usize> = HashMap::new();
        response.omitted_count += failed.len().saturating_sub(COMPARED_FAILURES_MAX) as u64;
        for run in failed.into_iter().take(COMPARED_FAILURES_MAX) {
            let key = generation(&run);
            let failure = cached
                .remove(&key)
                .or_else(|| first_failure(&self.backend, &run).ok());
            if let Some(failure) = &failure {
                facts.failures.insert(key, failure.clone());
            }

            let item = failure_item(&run, failure.unwrap_or_default());

            let cause = failure_digest(&item.step, &item.message, &run.partition);
            let position = positions
                .entry((run.pipeline, cause))
                .or_insert(items.len());
            match items.get_mut(*position) {
                Some(newer) => newer.equal_failure_count += 1,
                None => items.push(item),
            }
        }
        add_items(response, items, |item| item);
    }

    /// The deployed pipelines whose runs cannot start.
    fn blocked_items(&self) -> Result<Vec<AttentionItem>, Error> {
        let blocked = self.deployed_names()?.into_iter().filter_map(|name| {
            let message = self.deployed.as_ref()?.start_error(&name)?;
            Some(AttentionItem {
                kind: AttentionKind::Blocked.into(),
                pipeline: name.to_string(),
                message,
                ..AttentionItem::default()
            })
        });
        Ok(blocked.collect())
    }

    /// One item for each run, so that a map of approvals does not displace the others.
    fn approval_item(&self, run: &RunSummary) -> AttentionItem {
        let id = &run.run_id;
        // The run may have ended since it was listed.
        let reasons = self.backend.with_run(id, |access| access.explain(id, None));
        match reasons
            .unwrap_or_default()
            .iter()
            .find(|reason| reason.awaiting_approval)
        {
            Some(reason) => AttentionItem {
                step: format_step_path(&reason.path),
                time: self.waiting_since(id, &reason.path).map(timestamp),
                ..item(AttentionKind::Approval, run, question(reason))
            },
            None => item(AttentionKind::Approval, run, run.reason.clone()),
        }
    }

    fn waiting_since(&self, run: &RunId, step: &str) -> Option<WallTime> {
        let query = TimelineQuery {
            path: step.to_owned(),
            limit: 1,
            ..Default::default()
        };
        let timeline = self
            .backend
            .with_run(run, |access| access.timeline(run, &query))
            .ok()?;
        timeline.rows.first()?.ready_at
    }

    /// The runs that have passed their deadline, the latest deadline first.
    fn late_runs<'a>(
        &self,
        live: &'a [RunSummary],
        facts: &mut RunFacts,
        now: WallTime,
    ) -> Result<Vec<(&'a RunSummary, WallTime)>, Error> {
        // As with the alert, a run that somebody has paused or stopped is not late. A run that is
        // being stopped is still `Running`, but has a reason.
        let is_watched = |run: &&RunSummary| match run.state() {
            RunState::Running => run.reason.is_empty(),
            state => matches!(state, RunState::Queued | RunState::AwaitingApproval),
        };
        let watched = || live.iter().filter(is_watched);
        let mut cached = std::mem::take(&mut facts.deadlines);
        let uncached = watched().filter(|run| !cached.contains_key(&generation(run)));
        let mut fetched = self
            .backend
            .deadlines(uncached.map(|run| run.run_id.clone()).collect())?;
        let mut late = Vec::new();
        for run in watched() {
            let key = generation(run);
            if let Some(deadline) = cached.remove(&key).or_else(|| fetched.remove(&run.run_id)) {
                facts.deadlines.insert(key, deadline);
                if let Some(time) = deadline
                    && time <= now
                {
                    late.push((run, time));
                }
            }
        }
        late.sort_by_key(|(_, deadline)| Reverse(*deadline));
        Ok(late)
    }
}

/// For example `partitions: 26 missing, 2 stale`; None if no partition needs attention.
fn describe_problems(counts: &v1::PartitionCounts) -> Option<String> {
    let mut problems = Vec::new();
    for (count, word) in [
        (counts.failed, "failed"),
        (counts.missing, "missing"),
        (counts.late, "late"),
        (counts.stale, "stale"),
    ] {
        if count > 0 {
            problems.push(format!("{count} {word}"));
        }
    }
    (!problems.is_empty()).then(|| format!("partitions: {}", problems.join(", ")))
}

/// The first failed step of an ended run, and its error line.
fn first_failure(backend: &impl RunBackend, run: &RunSummary) -> Result<Failure, Error> {
    let request = v1::ListFailuresRequest {
        run_id: run.run_id.to_string(),
        page_size: 1,
    };
    let mut found = backend.with_run(&run.run_id, |access| access.failures(&request))?;
    let first = found.failures.pop().unwrap_or_default();
    Ok(Failure {
        step: first.path,
        message: if first.error_line.is_empty() {
            first.reason
        } else {
            first.error_line
        },
    })
}

fn failure_item(run: &RunSummary, failure: Failure) -> AttentionItem {
    let message = if failure.message.is_empty() {
        run.reason.clone()
    } else {
        failure.message
    };
    AttentionItem {
        step: failure.step,
        time: run.ended_at.map(timestamp),
        ..item(AttentionKind::Failure, run, message)
    }
}

fn late_item(run: &RunSummary, deadline: WallTime, now: WallTime) -> AttentionItem {
    let delay = format_span_short(now.since(deadline));
    let message = format!("{delay} past its deadline");
    AttentionItem {
        time: Some(timestamp(deadline)),
        ..item(AttentionKind::Late, run, message)
    }
}

fn question(reason: &Explanation) -> String {
    reason
        .approval
        .as_ref()
        .map(|prompt| prompt.message.to_string())
        .unwrap_or_default()
}

fn generation(run: &RunSummary) -> Generation {
    Generation {
        run_id: run.run_id.clone(),
        number: run.generation,
        submitted_at: run.submitted_at,
    }
}

fn item(kind: AttentionKind, run: &RunSummary, message: String) -> AttentionItem {
    AttentionItem {
        kind: kind.into(),
        pipeline: run.pipeline.clone(),
        run: Some(run.into()),
        message,
        ..AttentionItem::default()
    }
}

/// Describes the newest runs in a state, and counts the others.
fn add_runs_in(
    response: &mut v1::ListAttentionItemsResponse,
    live: &dyn LiveList,
    state: RunState,
    describe: impl Fn(&RunSummary) -> AttentionItem,
) -> Result<(), Error> {
    let query = ListRunsQuery {
        states: vec![state],
        ..ListRunsQuery::default()
    };
    let runs = live.newest(&query, None, ITEMS_PER_KIND)?;
    if runs.len() == ITEMS_PER_KIND {
        response.omitted_count += live.count_in(state)?.saturating_sub(runs.len()) as u64;
    }
    response.items.extend(runs.iter().map(describe));
    Ok(())
}

/// Describes the first items of one kind, and counts the others.
fn add_items<T>(
    response: &mut v1::ListAttentionItemsResponse,
    all: Vec<T>,
    describe: impl FnMut(T) -> AttentionItem,
) {
    response.omitted_count += all.len().saturating_sub(ITEMS_PER_KIND) as u64;
    response
        .items
        .extend(all.into_iter().take(ITEMS_PER_KIND).map(describe));
}
