//! Ended runs, serving the queries of a live run from their archives.
//!
//! `ArchivedRuns` implements `RunAccess`, so an operation need not know whether its run has ended.
//! Queries scan the archived run log, and commands such as cancel and pause are refused.

use std::sync::Arc;

use crossbeam_channel::{Receiver, bounded};
use dagmar_api::steps::scan;
use dagmar_api::{ApprovalRequest, Cancellation, MetricPages, RunAccess, RunLog};
use dagmar_history::Archive;
use dagmar_history::logs::{LogReader, stream_stored};
use dagmar_proto::v1;
use dagmar_raft_io::refusals::refusal_error;
use dagmar_run_log::retry::RetrySelection;
use dagmar_run_log::watch::{
    Explanation, LogFragment, LogQuery, RunChange, RunProgress, StepProgress, WatchDetail,
    select_steps,
};
use dagmar_run_log::{
    NodeCounts, NodeRecord, NodeStatus, RepeatedFrames, RunLogEntry, RunSummary, unfold,
};
use dagmar_state_types::reply::Refusal;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::is_inside;
use dagmar_types::ids::{LogIndex, RequestId, RunId};

use crate::views::explain;
use crate::views::watch_replay::missed_changes;

/// An archive with the interface of a live run.
pub struct ArchivedRuns {
    archive: Archive,
    logs: Arc<dyn LogReader>,
}

impl ArchivedRuns {
    pub fn new(archive: Archive, logs: Arc<dyn LogReader>) -> Self {
        ArchivedRuns { archive, logs }
    }

    /// If this generation has no step at `path`, returns the latest earlier one that does. A retry
    /// can have different items and branches, so a step may have disappeared.
    fn earlier_generation_with(&self, path: &str) -> Result<Option<Archive>, Error> {
        let is_first = self.archive.manifest.record.generation == 0;
        if is_first || has_step(&self.archive, path)? {
            return Ok(None);
        }
        for earlier in self.archive.earlier_generations()? {
            if has_step(&earlier, path)? {
                return Ok(Some(earlier));
            }
        }
        Ok(None)
    }

    fn refuse<T>(&self) -> Result<T, Error> {
        let record = &self.archive.manifest.record;
        Err(refusal_error(Refusal::RunEnded {
            run: record.run_id.clone(),
            status: record.status,
        }))
    }
}

impl RunAccess for ArchivedRuns {
    fn summary(&self, _run: &RunId) -> Result<RunSummary, Error> {
        Ok(self.archive.summary())
    }

    fn run_log(&self, _run: &RunId) -> Result<RunLog, Error> {
        // Verify first, so that a response does not fail halfway.
        self.archive.verify_segments()?;
        self.archive.run_log()
    }

    fn progress(&self, _run: &RunId, max_steps: usize) -> Result<RunProgress, Error> {
        let steps = top_level_progress(&self.archive)?;
        let (mut steps, omitted_step_count) = select_steps(steps.into_iter(), max_steps);
        // Only the graph tells maps from other composites. Avoid decoding it if there are none.
        if steps.iter().any(|step| step.frame_count > 0) {
            let graph = self.archive.run_log()?.decode_graph()?;
            for step in steps.iter_mut() {
                step.is_map = graph.is_map(&step.name);
            }
        }

        let summary = self.archive.summary();
        Ok(RunProgress {
            summary,
            steps,
            omitted_step_count,
            nested_maps: Vec::new(),
        })
    }

    fn watch(&self, _run: &RunId, _detail: WatchDetail) -> Result<Receiver<RunChange>, Error> {
        let record = &self.archive.manifest.record;
        let (sender, receiver) = bounded(1);
        let at = record.ended_at.unwrap_or(record.submitted_at);
        let end = RunChange::Ended {
            at,
            status: record.status,
            reason: record.reason.as_str().into(),
        };
        // The channel has capacity, and its receiver still exists.
        let _ = sender.send(end);
        Ok(receiver)
    }

    fn watch_after(
        &self,
        run: &RunId,
        detail: WatchDetail,
        after: LogIndex,
    ) -> Result<Receiver<RunChange>, Error> {
        let record = &self.archive.manifest.record;
        let reserve = |bytes| self.archive.reserve(bytes);
        let replayed = missed_changes(self.archive.entries(), detail, after, record, &reserve)?;
        let (sender, receiver) = bounded(replayed.len() + 1);
        let end = self.watch(run, detail)?;
        for change in replayed.into_iter().map(RunChange::Step).chain(end) {
            // The channel has capacity, and its receiver still exists.
            let _ = sender.send(change);
        }
        Ok(receiver)
    }

    fn logs(
        &self,
        _run: &RunId,
        query: LogQuery,
    ) -> Result<Receiver<Result<LogFragment, Error>>, Error> {
        let archive = match &query.path {
            Some(path) => self.earlier_generation_with(path)?,
            None => None,
        };
        let entries = archive.as_ref().unwrap_or(&self.archive).entries();
        stream_stored(entries, self.logs.clone(), query)
    }

    fn diagram(&self, request: &v1::GetDiagramRequest) -> Result<v1::GetDiagramResponse, Error> {
        scan(self.archive.run_log()?, |run| {
            crate::views::diagram::lay_out(run, request)
        })
    }

    fn failures(
        &self,
        request: &v1::ListFailuresRequest,
    ) -> Result<v1::ListFailuresResponse, Error> {
        scan(self.archive.run_log()?, |run| {
            crate::views::failures::list(run, request)
        })
    }

    fn items(&self, request: &v1::ListItemsRequest) -> Result<v1::ListItemsResponse, Error> {
        scan(self.archive.run_log()?, |run| {
            crate::views::items::list(run, &*self.logs, request)
        })
    }

    fn metrics(&self, request: &v1::GetMetricsRequest) -> Result<MetricPages, Error> {
        crate::views::metrics::stream(self.archive.run_log()?, self.logs.clone(), request)
    }

    fn cancel(
        &self,
        _run: &RunId,
        _request: RequestId,
        _reason: &Cancellation,
    ) -> Result<(), Error> {
        self.refuse()
    }

    fn pause(&self, _run: &RunId, _request: RequestId, _by: Option<&str>) -> Result<(), Error> {
        self.refuse()
    }

    fn approve(&self, run: &RunId, _approval: &ApprovalRequest) -> Result<Arc<str>, Error> {
        Err(
            Error::new(Code::NotFound, format!("{run} is not waiting for approval"))
                .with_help(format!("dagmar why {run}")),
        )
    }

    fn retry_steps(
        &self,
        _run: &RunId,
        _: RequestId,
        _: RetrySelection,
        _by: Option<&str>,
    ) -> Result<(), Error> {
        self.refuse()
    }

    fn explain(&self, _run: &RunId, path: Option<&str>) -> Result<Vec<Explanation>, Error> {
        explain::why(&self.archive.manifest.record, self.archive.entries(), path)
    }
}

fn has_step(archive: &Archive, path: &str) -> Result<bool, Error> {
    for entry in archive.entries() {
        let mut is_found = false;
        unfold(entry?, &mut |entry| {
            is_found |= matches!(&entry, RunLogEntry::Node(node) if is_inside(&node.path, path));
            Ok::<(), Error>(())
        })?;
        if is_found {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns one row for each top-level step. The run log lists a composite before its contents, so a
/// nested entry such as `each.3.fit` counts towards the last row.
fn top_level_progress(archive: &Archive) -> Result<Vec<StepProgress>, Error> {
    let mut steps: Vec<StepProgress> = Vec::new();
    let mut dropped_frame: Option<Arc<str>> = None;
    for entry in archive.entries() {
        let entry = entry?;
        if dropped_frame
            .as_deref()
            .is_some_and(|frame| is_inside(entry.path(), frame))
        {
            continue;
        }

        match entry {
            RunLogEntry::Node(node) if !node.path.contains('.') => steps.push(step_progress(&node)),
            RunLogEntry::Node(node) => {
                if let Some(step) = steps.last_mut() {
                    step.counts.add(node.status, 1);
                }
            }
            RunLogEntry::Frame(frame) => {
                if frame.is_dropped() {
                    dropped_frame = Some(frame.path.clone());
                }
                let is_direct_child = frame.path.matches('.').count() == 1;
                if is_direct_child && let Some(step) = steps.last_mut() {
                    if frame.is_dropped() {
                        step.frame_count = step.frame_count.saturating_sub(1);
                    } else {
                        count_frames(step, frame.status, 1);
                    }
                }
            }
            RunLogEntry::Repeated(folded) => {
                if let Some(step) = steps.last_mut() {
                    count_folded(step, &folded);
                }
            }
        }
    }
    Ok(steps)
}

fn step_progress(node: &NodeRecord) -> StepProgress {
    let first = node.attempts.first();
    let last = node.attempts.last();
    StepProgress {
        name: node.path.clone(),
        status: node.status,
        attempt: last.map_or(0, |last| last.number),
        started_at: first.map(|first| first.started_at),
        duration: last
            .filter(|last| last.status.has_duration())
            .map(|last| last.duration),
        is_map: false,
        frame_count: node.frame_count,
        succeeded_frame_count: 0,
        failed_frame_count: 0,
        counts: NodeCounts::default(),
        reason: node.reason.clone(),
        is_cached: node.metadata.is_cache_hit(),
    }
}

fn count_frames(step: &mut StepProgress, status: NodeStatus, count: u32) {
    // A map's reducer has a frame after those of the items, which `frame_count` does not include.
    // The cap keeps that frame from being counted as one more item.
    let uncounted = step
        .frame_count
        .saturating_sub(step.succeeded_frame_count + step.failed_frame_count);
    let count = count.min(uncounted);
    match status {
        NodeStatus::Succeeded => step.succeeded_frame_count += count,
        NodeStatus::Failed => step.failed_frame_count += count,
        _ => {}
    }
}

fn count_folded(step: &mut StepProgress, folded: &RepeatedFrames) {
    let is_top_level = !folded.composite.contains('.');
    if is_top_level {
        count_frames(step, folded.status, folded.count);
    }
    for node in &folded.nodes {
        step.counts.add(node.status, folded.count.into());
    }
}
