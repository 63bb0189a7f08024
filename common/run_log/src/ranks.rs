//! The records of a step with `nodes`, which runs one rank on each of several workers.
//!
//! Such a step has ordinary attempts, whose worker, log and metrics are those of rank 0. Each
//! attempt also lists how all of its ranks have ended. Their logs are named like the items of a
//! map: that of rank 1 of `train` has the dot path `train.1`, which users write as `train[1]`.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_types::lease::{ExitReason, LogRange};
use dagmar_types::step_path::rank_path;

use super::{AttemptRecord, AttemptStatus};

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RankRecord {
    pub worker: Arc<str>,
    pub status: AttemptStatus,
    pub reason: Option<ExitReason>,
    /// Once the attempt has ended, this is None for rank 0, whose log is that of the attempt.
    pub log: Option<LogRange>,
}

/// One process of an attempt, presented as an attempt of its own, so that code that reads logs
/// needs no special case for ranks.
#[derive(Clone, Debug)]
pub struct AttemptProcess {
    /// The dot path of the step, or of the rank.
    pub path: Arc<str>,
    /// The attempt without its parameters, and with the status and the log of this process.
    pub attempt: AttemptRecord,
}

impl AttemptRecord {
    /// The locations of the logs of all processes.
    pub fn logs(&self) -> impl Iterator<Item = LogRange> {
        let of_ranks = self.ranks.iter().filter_map(|rank| rank.log);
        self.log.into_iter().chain(of_ranks)
    }

    /// The location of the log of each process, in the order of [`Self::processes`].
    pub fn logs_mut(&mut self) -> impl Iterator<Item = &mut Option<LogRange>> {
        let of_ranks = self.ranks.iter_mut().skip(1).map(|rank| &mut rank.log);
        std::iter::once(&mut self.log).chain(of_ranks)
    }

    /// The only process of an ordinary attempt, or one for each rank. `step` is a dot path.
    pub fn processes(&self, step: &Arc<str>) -> Vec<AttemptProcess> {
        let attempt = AttemptRecord {
            worker: self.worker.clone(),
            last_lines: self.last_lines.clone(),
            parameters: Vec::new(),
            artifacts: Vec::new(),
            ranks: Vec::new(),
            ..*self
        };
        if self.ranks.is_empty() {
            let path = step.clone();
            return vec![AttemptProcess { path, attempt }];
        }

        let mut processes = Vec::new();
        for (index, rank) in self.ranks.iter().enumerate() {
            // When the attempt ends, the log of rank 0 moves to the attempt itself.
            let log = if index == 0 && self.status != AttemptStatus::Running {
                self.log
            } else {
                rank.log
            };
            processes.push(AttemptProcess {
                path: rank_path(step, index),
                attempt: AttemptRecord {
                    worker: rank.worker.clone(),
                    status: rank.status,
                    reason: rank.reason,
                    log,
                    ..attempt.clone()
                },
            });
        }
        processes
    }

    /// Whether `path` names a rank of this attempt of `step`. Both are dot paths.
    pub fn has_rank_at(&self, step: &str, path: &str) -> bool {
        (0..self.ranks.len()).any(|index| *rank_path(step, index) == *path)
    }
}
