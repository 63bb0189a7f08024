//! What the overview needs of all ended runs, kept current from the end of the index.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt;

use dagmar_common::error::Error;
use dagmar_common::ids::{RunId, check_run_id};
use dagmar_common::record::{RunStatus, RunSummary};
use dagmar_common::time::{Span, WallTime};

use crate::{RunHistory, index};

const RUNS_PER_PIPELINE: usize = 30;
/// How long a failure needs attention.
const FAILURE_PERIOD: Span = Span::from_secs(7 * 86_400);
/// Longer, because a run can fail after the success of one that started later.
const RESULT_PERIOD: Span = Span::from_secs(14 * 86_400);

#[derive(Default)]
pub(super) struct EndedRuns {
    /// The index, and the length that has been read. While the file is open, one that replaces it
    /// cannot get the same inode.
    position: Option<(File, u64)>,
    /// The newest runs of each pipeline.
    pub latest: BTreeMap<String, Vec<RunSummary>>,
    /// The newest run that succeeded or failed, by pipeline and partition.
    results: BTreeMap<(String, String), RunSummary>,
}

impl EndedRuns {
    /// Reads the new lines of the index, or all of it if runs have been removed.
    pub fn refresh(&mut self, history: &RunHistory, now: WallTime) -> Result<(), Error> {
        let position = index::open_at_end(history)?;
        let inode = |file: &File| file.metadata().ok().map(|metadata| metadata.ino());
        let known = self.position.take().zip(position.as_ref());
        let known = known.filter(|((old, read), (new, length))| {
            read <= length && inode(old).is_some_and(|old| inode(new) == Some(old))
        });
        let cutoff = Some(now.minus(RESULT_PERIOD));
        if let Some(((_, offset), _)) = known {
            for run in index::read_from(history, offset)? {
                if run.generation > 0 {
                    self.forget(&run.run_id);
                }
                self.add(run, cutoff);
            }
            self.results.retain(|_, run| run.ended_at >= cutoff);
        } else {
            *self = EndedRuns::default();
            for run in history.list_with(|name| check_run_id(name).ok())?.runs {
                self.add(run, cutoff);
            }
        }
        self.position = position;
        Ok(())
    }

    /// The recent failures after which their pipeline and partition have not succeeded.
    pub fn failures(&self, now: WallTime) -> impl Iterator<Item = &RunSummary> {
        let cutoff = Some(now.minus(FAILURE_PERIOD));
        let results = self.results.values();
        results.filter(move |run| run.status == RunStatus::Failed && run.ended_at >= cutoff)
    }

    fn add(&mut self, run: RunSummary, cutoff: Option<WallTime>) {
        if run.status != RunStatus::Cancelled && run.ended_at >= cutoff {
            let key = (run.pipeline.clone(), run.partition.clone());
            if self.results.get(&key).is_none_or(|known| known.submitted_at <= run.submitted_at) {
                self.results.insert(key, run.clone());
            }
        }
        insert_run(self.latest.entry(run.pipeline.clone()).or_default(), run);
    }

    /// Searches all pipelines, because a retry can change the name.
    fn forget(&mut self, id: &RunId) {
        self.results.retain(|_, run| run.run_id != *id);
        self.latest.retain(|_, runs| {
            runs.retain(|run| run.run_id != *id);
            !runs.is_empty()
        });
    }
}

/// Adds or replaces a run among the newest of a pipeline. A retried run keeps its place.
pub(super) fn insert_run(runs: &mut Vec<RunSummary>, run: RunSummary) {
    fn key(run: &RunSummary) -> Reverse<(WallTime, &RunId)> {
        Reverse((run.first_submitted_at.unwrap_or(run.submitted_at), &run.run_id))
    }
    runs.retain(|known| known.run_id != run.run_id);
    let place = runs.partition_point(|known| key(known) < key(&run));
    runs.insert(place, run);
    runs.truncate(RUNS_PER_PIPELINE);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{history_dir, summary};

    const NOW: WallTime = WallTime(30 * 86_400_000_000);

    /// A run that was submitted and ended `age` hours ago.
    fn run(id: &str, status: RunStatus, partition: &str, age: u64) -> RunSummary {
        let time = NOW.minus(Span::from_secs(age * 3_600));
        let partition = partition.to_owned();
        RunSummary { submitted_at: time, ended_at: Some(time), partition, ..summary(id, status) }
    }

    #[test]
    fn a_failure_is_open_until_its_partition_succeeds() {
        let dir = history_dir();
        let (history, mut ended) = (RunHistory::at(dir.path()), EndedRuns::default());
        let mut open_after = |run: RunSummary| {
            index::append(&history, &run).unwrap();
            ended.refresh(&history, NOW).unwrap();
            ended.failures(NOW).map(|run| run.run_id.as_str()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(open_after(run("old", RunStatus::Failed, "0", 8 * 24)), "");
        assert_eq!(open_after(run("a", RunStatus::Failed, "1", 9)), "a");
        assert_eq!(open_after(run("b", RunStatus::Failed, "1", 8)), "b");
        assert_eq!(open_after(run("c", RunStatus::Cancelled, "1", 7)), "b");
        assert_eq!(open_after(run("d", RunStatus::Failed, "2", 6)), "b d");
        assert_eq!(open_after(run("earlier", RunStatus::Succeeded, "1", 10)), "b d");
        assert_eq!(open_after(run("e", RunStatus::Succeeded, "1", 5)), "d");
        let retry = RunSummary { generation: 1, ..run("d", RunStatus::Cancelled, "2", 4) };
        assert_eq!(open_after(retry), "");
    }

    #[test]
    fn the_newest_runs_follow_retries_and_removals() {
        let dir = history_dir();
        let (history, mut ended) = (RunHistory::at(dir.path()), EndedRuns::default());
        let mut latest = || {
            ended.refresh(&history, NOW).unwrap();
            let runs = ended.latest.values().flatten();
            runs.map(|run| format!("{}.{}", run.run_id, run.generation)).collect::<Vec<_>>()
        };
        assert!(latest().is_empty());
        let failed = |age: u64| run(&format!("r{age}"), RunStatus::Failed, "", age);
        (1..=31).rev().for_each(|age| index::append(&history, &failed(age)).unwrap());
        assert_eq!(latest().len(), RUNS_PER_PIPELINE);
        let first_submitted_at = Some(failed(2).submitted_at);
        let retry =
            RunSummary { generation: 1, first_submitted_at, submitted_at: NOW, ..failed(2) };
        index::append(&history, &retry).unwrap();
        assert_eq!(latest()[..3], ["r1.0", "r2.1", "r3.0"]);
        index::remove(&history, &[RunId::new("r1")].into()).unwrap();
        let runs = latest();
        assert_eq!((&*runs[0], &*runs[29]), ("r2.1", "r31.0"));
    }
}
