//! What the state remembers of archived runs.
//!
//! The history of a cluster is in its store, and can be of any length. The state only counts the
//! changes to it, in `position`, and keeps summaries of the runs that were archived last.
//!
//! `apply` cannot read the store to see whether a run id is taken. So the leader looks the id up,
//! and the submission carries the answer and the position at which it was true. The summaries cover
//! the runs that were archived between that lookup and `apply`.

use dagmar_run_log::RunStatus;
use dagmar_state_types::cow_table::Freeze;
use dagmar_state_types::fifo::Fifo;
use dagmar_types::ids::{HistoryPosition, RunId, RunNo};
use dagmar_types::time::WallTime;

#[derive(Clone, Debug, Default)]
pub struct RecentArchives {
    pub(crate) position: HistoryPosition,
    /// The runs that were archived up to this position may have no summary.
    pub(crate) forgotten: HistoryPosition,
    pub(crate) summaries: Fifo<ArchivedRunSummary, 256>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArchivedRunSummary {
    pub number: RunNo,
    pub(crate) run_id: RunId,
    pub status: RunStatus,
    pub submitted: WallTime,
    /// The first position at which the history has the run.
    pub(crate) position: HistoryPosition,
}

impl Freeze for ArchivedRunSummary {}

impl RecentArchives {
    pub fn summary(&self, row: u64) -> &ArchivedRunSummary {
        match self.summaries.get(row) {
            Some(summary) => summary,
            None => unreachable!("summary {row} is forgotten"),
        }
    }

    /// Drops the oldest summary if there are more than `kept`, and returns its row and its run.
    pub fn forget_oldest(&mut self, kept: u32) -> Option<(u64, RunId)> {
        if self.summaries.len() <= u64::from(kept) {
            return None;
        }
        let (row, oldest) = self.summaries.iter().next()?;
        let run = oldest.run_id.clone();
        self.forgotten = self.forgotten.max(oldest.position);
        self.summaries.pop();
        Some((row, run))
    }

    pub fn freeze(&mut self) -> Self {
        RecentArchives {
            summaries: self.summaries.freeze(),
            ..*self
        }
    }
}
