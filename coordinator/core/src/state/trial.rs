//! The row of an ended trial: the run log's data on one attempt.

use std::sync::Arc;

use dagmar_common::ids::WorkerNo;
use dagmar_common::lease::{ExitReason, LogPlace, OutputValue};
use dagmar_common::record::AttemptStatus;
use dagmar_common::time::{Span, WallTime};
use dagmar_common::view::View;

use super::column::Freeze;

#[derive(Clone, Debug)]
pub(crate) struct TrialRow {
    /// The previous trial of the same node.
    pub previous: u32,
    pub worker: WorkerNo,
    pub number: u8,
    pub status: AttemptStatus,
    pub reason: Option<ExitReason>,
    pub began: WallTime,
    pub took: Span,
    pub granted: u64,
    pub recorded: u64,
    /// Values written by its ancestors when it was granted.
    pub seen: View,
    /// Details that few trials have.
    pub rest: Option<Arc<TrialDetails>>,
}

#[derive(Debug)]
pub(crate) struct TrialDetails {
    pub outputs: Vec<OutputValue>,
    pub log: Option<LogPlace>,
    pub last_lines: Arc<str>,
}

impl Freeze for TrialRow {}
