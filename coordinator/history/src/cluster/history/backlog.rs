//! The queue of ended runs that wait to be archived.
//!
//! The threads of `archiver` take runs in batches, so that many share one object in the store, and
//! report back how far each has come. Unfinished runs are queued again, with a backoff. If the
//! queue grows too long, new submissions wait.

use std::time::{Duration, Instant};

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunNo;
use dagmar_types::limits::ARCHIVE_BACKLOG_MAX;
use parking_lot::{Condvar, Mutex};

/// Lets the last output of a run arrive, and its watchers leave.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// Bounds the number of objects that a busy cluster writes.
const BATCH_INTERVAL: Duration = Duration::from_secs(1);
const BATCH_RUNS_MAX: usize = 1_000;
/// The initial backoff after a failure to archive a run. It doubles with each failure.
const BACKOFF_INITIAL: Duration = Duration::from_secs(1);
/// Short, because `retry` and `rm` of a run wait for its archive.
const BACKOFF_MAX: Duration = Duration::from_secs(8);
/// The poll interval for archived runs that readers hold in the state. A retry waits for them.
const HELD_POLL_INTERVAL: Duration = Duration::from_millis(100);
const SUBMISSION_WAIT_MAX: Duration = Duration::from_secs(5);

/// How far one run of a batch has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Unwritten,
    /// The history has the archive, and the run is still in the state.
    Written,
    /// The history has the archive, but a client that streams the run keeps it in the state.
    Held,
    /// The run has left the state.
    Done,
}

pub(super) type Batch = SortedMap<RunNo, Progress>;

#[derive(Default)]
pub struct Backlog {
    queue: Mutex<Queue>,
    has_work: Condvar,
    has_capacity: Condvar,
}

#[derive(Default)]
struct Queue {
    /// The runs that no thread is working on, ordered by the time of their next attempt.
    due: SortedSet<(Instant, RunNo)>,
    /// All runs of the backlog, including those in batches that threads have taken.
    runs: SortedMap<RunNo, QueuedRun>,
    /// When the last batch of new runs is or was due.
    batch_time: Option<Instant>,
    is_closed: bool,
}

struct QueuedRun {
    is_written: bool,
    /// The wait after its next failure.
    backoff: Duration,
}

impl Backlog {
    pub(super) fn add(&self, run: RunNo) {
        // Threads that wait for an earlier time need not wake.
        if self.queue.lock().add(run, Instant::now()) {
            self.has_work.notify_one();
        }
    }

    /// Starts the pending batch now, for a caller that needs an archive.
    pub fn flush(&self) {
        if self.queue.lock().flush(Instant::now()) {
            self.has_work.notify_one();
        }
    }

    /// Waits while the backlog is full, and fails if it stays so.
    pub fn wait_for_capacity(&self) -> Result<(), Error> {
        let is_full = |queue: &mut Queue| queue.runs.len() >= ARCHIVE_BACKLOG_MAX;
        let mut queue = self.queue.lock();
        let waited = self
            .has_capacity
            .wait_while_for(&mut queue, is_full, SUBMISSION_WAIT_MAX);
        if !waited.timed_out() {
            return Ok(());
        }

        let message = format!(
            "{} finished runs are waiting to be archived",
            queue.runs.len()
        );
        Err(Error::new(Code::Busy, message)
            .with_detail("the cluster accepts new runs again when its store has caught up")
            .with_help("dagmar doctor --on ADDRESS    checks the store"))
    }

    /// Waits for a batch. None if the backlog is closed.
    pub(super) fn take(&self) -> Option<Batch> {
        let mut queue = self.queue.lock();
        while !queue.is_closed {
            let now = Instant::now();
            let batch = queue.take(now);
            if !batch.is_empty() {
                // Another thread takes over the wait for what is left.
                self.has_work.notify_one();
                return Some(batch);
            }

            match queue.due.first() {
                Some(&(due, _)) => {
                    self.has_work.wait_until(&mut queue, due);
                }
                None => self.has_work.wait(&mut queue),
            }
        }
        None
    }

    /// Takes a batch back. The runs that are not done are queued for another attempt.
    pub(super) fn finish(&self, batch: Batch) {
        self.queue.lock().finish(batch, Instant::now());
        self.has_capacity.notify_all();
    }

    pub(super) fn close(&self) {
        self.queue.lock().is_closed = true;
        self.has_work.notify_all();
    }
}

impl Queue {
    /// Queues a run, and returns whether it is due earlier than all others. Ignores a run that is
    /// queued already: after an election, the driver reports all ended runs again.
    fn add(&mut self, run: RunNo, now: Instant) -> bool {
        if self.runs.contains_key(&run) {
            return false;
        }
        // Join the batch that is being collected, or else schedule the next one.
        let due = match self.batch_time {
            Some(pending) if pending > now => pending,
            Some(last) => (last + BATCH_INTERVAL).max(now + BATCH_DELAY),
            None => now + BATCH_DELAY,
        };

        let is_first = self.due.first().is_none_or(|(first, _)| due < *first);
        self.batch_time = Some(due);
        self.runs.insert(
            run,
            QueuedRun {
                is_written: false,
                backoff: BACKOFF_INITIAL,
            },
        );
        self.due.insert((due, run));
        is_first
    }

    /// Makes the batch that is being collected due now. Returns whether there was one.
    fn flush(&mut self, now: Instant) -> bool {
        let Some(pending) = self.batch_time.filter(|pending| *pending > now) else {
            return false;
        };
        let scheduled = std::mem::take(&mut self.due).into_iter();
        self.due = scheduled
            .map(|(due, run)| (if due == pending { now } else { due }, run))
            .collect();
        self.batch_time = Some(now);
        true
    }

    fn take(&mut self, now: Instant) -> Batch {
        let mut batch = Batch::new();
        while batch.len() < BATCH_RUNS_MAX
            && self.due.first().is_some_and(|(due, _)| *due <= now)
            && let Some((_, run)) = self.due.pop_first()
        {
            let is_written = self.runs.get(&run).is_some_and(|run| run.is_written);
            let progress = if is_written {
                Progress::Written
            } else {
                Progress::Unwritten
            };
            batch.insert(run, progress);
        }
        batch
    }

    fn finish(&mut self, batch: Batch, now: Instant) {
        for (run, progress) in batch {
            let Some(QueuedRun { backoff, .. }) = self.runs.remove(&run) else {
                continue;
            };
            let (wait, backoff) = match progress {
                Progress::Done => continue,
                Progress::Held => (HELD_POLL_INTERVAL, backoff),
                Progress::Unwritten | Progress::Written => (backoff, BACKOFF_MAX.min(backoff * 2)),
            };

            self.runs.insert(
                run,
                QueuedRun {
                    is_written: progress != Progress::Unwritten,
                    backoff,
                },
            );
            self.due.insert((now + wait, run));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(batch: &Batch) -> Vec<u64> {
        batch.keys().map(|run| run.0).collect()
    }

    #[test]
    fn a_busy_cluster_writes_one_batch_a_second_unless_somebody_waits() {
        let mut queue = Queue::default();
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut batches = Vec::new();
        for run in 0..=30 {
            batches.push(numbers(&queue.take(at(run * 100))));
            queue.add(RunNo(run), at(run * 100));
        }

        batches.retain(|batch| !batch.is_empty());
        assert_eq!(
            batches,
            [vec![0], Vec::from_iter(1..=10), Vec::from_iter(11..=20)]
        );
        assert!(queue.flush(at(3_001)));
        assert_eq!(numbers(&queue.take(at(3_001))), Vec::from_iter(21..=30));
    }

    #[test]
    fn a_run_that_fails_backs_off_and_remembers_its_archive() {
        let mut queue = Queue::default();
        let mut now = Instant::now();
        let mut waits = Vec::new();
        queue.add(RunNo(1), now);
        now += BATCH_DELAY;
        assert_eq!(queue.take(now), [(RunNo(1), Progress::Unwritten)].into());

        for _ in 0..6 {
            queue.finish([(RunNo(1), Progress::Written)].into(), now);
            // Neither a new term nor a waiting caller shortens the backoff.
            assert!(!queue.add(RunNo(1), now) && !queue.flush(now));
            let due = queue.due.first().unwrap().0;
            waits.push((due - now).as_secs());
            now = due;
            assert_eq!(queue.take(now), [(RunNo(1), Progress::Written)].into());
        }

        assert_eq!(waits, [1, 2, 4, 8, 8, 8]);
        queue.finish([(RunNo(1), Progress::Done)].into(), now);
        assert!(queue.due.is_empty() && queue.runs.is_empty());
    }

    #[test]
    fn a_submission_waits_until_a_full_backlog_shrinks() {
        let backlog = Backlog::default();
        for run in 0..ARCHIVE_BACKLOG_MAX as u64 {
            backlog.add(RunNo(run));
        }
        std::thread::scope(|scope| {
            let submission = scope.spawn(|| {
                backlog
                    .wait_for_capacity()
                    .map(|()| backlog.queue.lock().runs.len())
            });
            let mut batch = backlog.take().unwrap();
            for progress in batch.values_mut() {
                *progress = Progress::Done;
            }

            backlog.finish(batch);
            assert_eq!(
                submission.join().unwrap(),
                Ok(ARCHIVE_BACKLOG_MAX - BATCH_RUNS_MAX)
            );
        });
    }
}
