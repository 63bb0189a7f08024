//! The record of an ended trial. The run log shows it as an attempt.
//!
//! A run keeps the trials of all its nodes in one table. Those of one node form a linked list, from
//! the latest to the first.

use std::sync::Arc;

use dagmar_run_log::AttemptStatus;
use dagmar_state_types::cow_table::Freeze;
use dagmar_types::artifact::Artifact;
use dagmar_types::ids::WorkerNo;
use dagmar_types::lease::{ExitReason, LogRange};
use dagmar_types::metadata::StepMetadata;
use dagmar_types::output::OutputValue;
use dagmar_types::scope::ValueView;
use dagmar_types::time::{Span, WallTime};
use dagmar_types::usage::ResourceUsage;

use super::gang::RankSummary;
use super::node::from_link;

#[derive(Clone, Debug)]
pub struct TrialRow {
    /// The row of the previous trial of the same node, or `NONE`.
    pub(crate) previous: u32,
    pub(crate) worker: WorkerNo,
    /// The number of the attempt, from 1. A lost trial spends none, so the next has the same number.
    pub(crate) number: u8,
    pub(crate) status: AttemptStatus,
    pub(crate) reason: Option<ExitReason>,
    pub(crate) started_at: WallTime,
    pub(crate) duration: Span,
    /// The indexes of the log entries that granted its lease and recorded its end.
    pub(crate) granted_at: u64,
    pub(crate) recorded_at: u64,
    /// Values written by its ancestors when it was granted; see `RunRow::attempt_view`.
    pub(crate) view: ValueView,
    /// Details that few trials have.
    pub(crate) details: Option<Arc<TrialDetails>>,
    /// Kept apart from `details`: it differs for every trial, so no two could share their details.
    pub(crate) usage: Option<Box<ResourceUsage>>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct TrialDetails {
    pub(crate) outputs: Vec<OutputValue>,
    pub(crate) artifacts: Vec<Artifact>,
    pub(crate) metadata: StepMetadata,
    pub(crate) log: Option<LogRange>,
    pub(crate) last_lines: Arc<str>,
    /// The processes of a step with `nodes`. The log of rank 0 is in `log`.
    pub(crate) ranks: Box<[RankSummary]>,
}

impl TrialRow {
    pub fn previous(&self) -> Option<u32> {
        from_link(self.previous)
    }

    /// The log of each of its processes, with the worker that has it.
    pub fn logs(&self) -> impl Iterator<Item = (WorkerNo, Option<LogRange>)> {
        self.details.iter().flat_map(|details| {
            let ranks = details.ranks.iter().map(|rank| (rank.worker, rank.log));
            std::iter::once((self.worker, details.log)).chain(ranks)
        })
    }
}

impl Freeze for TrialRow {}
