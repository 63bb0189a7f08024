//! Keeps the work of a namespace away from workers on which its steps keep failing.
//!
//! A broken worker fails steps quickly, so it is always free, and would get the whole queue. After
//! three failures in a row it is excluded: it gets only work that fits nowhere else, and now and
//! then one step as a test. A success ends the series. So does a failure of one of its tasks on
//! another worker, because then the task is at fault.
//!
//! A worker that lacks a mount fails only some tasks, and the others succeed in between. So the
//! failures of each task are counted too, until that same task succeeds there.
//!
//! Each namespace has its own record, so its failures cost other namespaces no worker.
//!
//! Changing a constant of this file needs a new rule level.

use std::collections::VecDeque;
use std::sync::Arc;

use dagmar_interpreter::state::class::ClassNo;
use dagmar_interpreter::state::lease::LeaseRow;
use dagmar_state_types::effect::{ApplyOutput, EntryContext};
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{Function, TaskCommand};
use dagmar_types::ids::{Digest, LogIndex, WorkerId, WorkerNo};
use dagmar_types::lease::truncate_reason;
use dagmar_types::namespace::Namespace;
use dagmar_types::step_path::format_step_reference;
use dagmar_types::time::{LogTime, Span, WallTime};

use super::SchedulingClass;
use super::room::Room;
use crate::state::SchedulerState;
use crate::state::worker::WorkerRow;

/// The number of failures in a row that exclude a worker.
const FAILURES_TO_EXCLUDE: u32 = 3;
/// The time between the tests of an excluded worker. It doubles with each one that fails.
const PAUSE_MIN: Span = Span::from_secs(60);
const PAUSE_MAX: Span = Span::from_secs(30 * 60);
/// The number of failed tasks that a namespace remembers. This also limits its series.
const FAILED_TASKS_MAX: usize = 64;

/// The recent failures of one namespace.
#[derive(Clone, Debug, Default)]
pub struct RecentFailures {
    /// Each of these workers also appears in `tasks`.
    pub(crate) series: SortedMap<WorkerId, FailureSeries>,
    /// The task that has failed last comes last.
    pub(crate) tasks: VecDeque<FailedTask>,
}

/// The failures on one worker since its last success.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailureSeries {
    pub count: u32,
    /// The entries that recorded the first and the latest of them.
    pub(crate) first: LogIndex,
    pub(crate) latest: LogIndex,
    pub(crate) latest_time: WallTime,
    /// The step that has failed last, and its error.
    pub latest_error: Arc<str>,
    pub(crate) pause: Span,
    /// From this time on, an excluded worker gets one step.
    pub next_test: LogTime,
}

/// Where a task has failed last.
#[derive(Clone, Copy, Debug)]
pub struct FailedTask {
    /// The hash of its command, which is the same in every run.
    pub(crate) command: Digest,
    pub(crate) worker: WorkerId,
    /// How often it has failed there in a row, and the pause that the worker got for the last time.
    pub(crate) count: u32,
    pub(crate) pause: Span,
    pub(crate) latest: LogIndex,
    /// The entry that recorded its latest failure on any other worker.
    pub(crate) latest_elsewhere: Option<LogIndex>,
}

/// A worker that a namespace has excluded.
#[derive(Clone, Copy, Debug)]
pub struct Exclusion<'a> {
    pub namespace: &'a Namespace,
    pub worker: WorkerNo,
    pub series: &'a FailureSeries,
}

impl FailureSeries {
    pub fn excludes(&self) -> bool {
        self.count >= FAILURES_TO_EXCLUDE
    }

    /// False once a test is long overdue. The worker may then be healthy, and only have had no work.
    pub fn is_current(&self, now: WallTime) -> bool {
        now.since(self.latest_time).0 < self.pause.0 * 2
    }
}

impl RecentFailures {
    /// Takes the record of a task that has just failed on a worker. If another worker had been blamed
    /// for that task, its series ends.
    fn take_task(&mut self, command: Digest, worker: WorkerId) -> FailedTask {
        let first_failure = FailedTask {
            command,
            worker,
            count: 0,
            pause: PAUSE_MIN,
            latest: LogIndex::default(),
            latest_elsewhere: None,
        };
        let position = self.tasks.iter().position(|task| task.command == command);
        let Some(previous) = position.and_then(|position| self.tasks.remove(position)) else {
            return first_failure;
        };
        if previous.worker == worker {
            return previous;
        }

        let series = self.series.get(&previous.worker);
        if series.is_some_and(|series| series.first <= previous.latest) {
            self.series.remove(&previous.worker);
        }
        FailedTask {
            latest_elsewhere: Some(previous.latest),
            ..first_failure
        }
    }

    fn put_task(&mut self, task: FailedTask) {
        self.tasks.push_back(task);
        if self.tasks.len() > FAILED_TASKS_MAX {
            self.tasks.pop_front();
        }
        let tasks = &self.tasks;
        self.series
            .retain(|worker, _| tasks.iter().any(|task| task.worker == *worker));
    }

    /// Counts the failure of a lease that the entry `granted_at` has granted. Returns whether this
    /// failure is the one that excludes the worker.
    fn count_failure(
        &mut self,
        task: &mut FailedTask,
        granted_at: LogIndex,
        error: Arc<str>,
        entry: EntryContext,
    ) -> bool {
        // If other tasks have succeeded since this one failed, its series continues where it was.
        let series = self.series.entry(task.worker).or_insert(FailureSeries {
            count: 0,
            first: entry.index,
            latest: task.latest,
            latest_time: entry.wall,
            latest_error: Arc::default(),
            pause: task.pause,
            next_test: entry.now,
        });
        let was_excluded = series.excludes();
        series.count = series.count.max(task.count);
        let has_failed_test = series.excludes() && granted_at >= series.latest;
        if has_failed_test {
            series.pause = Span(series.pause.0 * 2).min(PAUSE_MAX);
        }

        series.count = series.count.saturating_add(1);
        series.latest = entry.index;
        series.latest_time = entry.wall;
        series.latest_error = error;
        series.next_test = entry.now + series.pause;
        task.count = task.count.saturating_add(1);
        task.pause = series.pause;
        series.excludes() && !was_excluded
    }

    /// Resets the counts of the selected tasks.
    fn reset_tasks(&mut self, is_selected: impl Fn(&FailedTask) -> bool) {
        for task in self.tasks.iter_mut().filter(|task| is_selected(task)) {
            task.count = 0;
            task.pause = PAUSE_MIN;
        }
    }
}

impl SchedulerState {
    /// Records that a trial has failed, or could not be staged, on the worker of its lease.
    pub(crate) fn note_failure(
        &mut self,
        entry: EntryContext,
        lease: &LeaseRow,
        error: &str,
        out: &mut ApplyOutput,
    ) {
        let run = self.runs.get(lease.run_index);
        let (Some(row), Some(task)) = (self.workers.find(lease.worker), run.task_of(lease.node))
        else {
            return;
        };
        // With a single worker, there is no other to prefer.
        if self.workers.len() == 1 {
            return;
        }
        let worker = row.id;
        let namespace = run.namespace.clone();
        let command = command_hash(&run.graph.graph.task(task).function);
        let step = format_step_reference(&run.id, &run.path(lease.node));
        let error = truncate_reason(&format!("{step}: {error}")).into();

        // The exclusions of other workers may end below.
        self.offer_excluded_workers(&namespace);
        let failures = self.placer.failures.entry(namespace).or_default();
        let mut task = failures.take_task(command, worker);
        let granted_at = LogIndex(lease.granted_at);
        let fails_elsewhere_too = task
            .latest_elsewhere
            .is_some_and(|index| index >= granted_at);
        let mut is_newly_excluded = false;
        if !fails_elsewhere_too {
            is_newly_excluded = failures.count_failure(&mut task, granted_at, error, entry);
        }
        task.latest = entry.index;
        failures.put_task(task);
        if is_newly_excluded {
            self.recall_prefetched(lease, out);
        }
    }

    /// Recalls the leases that the namespace of a `failed` lease has prefetched on the same worker.
    fn recall_prefetched(&mut self, failed: &LeaseRow, out: &mut ApplyOutput) {
        let namespace_of = |lease: &LeaseRow| &self.placer.classes[lease.class].namespace;
        let mut fences = Vec::new();
        for (fence, lease) in self.prefetched(self.workers.get(failed.worker)) {
            if namespace_of(lease) == namespace_of(failed) {
                fences.push(fence);
            }
        }
        for fence in fences {
            self.recall_lease(fence, out);
        }
    }

    /// Records that the trial of a lease has succeeded on `worker`.
    pub(crate) fn note_success(&mut self, lease: &LeaseRow, worker: WorkerNo) {
        let run = self.runs.get(lease.run_index);
        let (Some(failures), Some(row), Some(task)) = (
            self.placer.failures.get_mut(&run.namespace),
            self.workers.find(worker),
            run.task_of(lease.node),
        ) else {
            return;
        };

        let is_blamed = |task: &FailedTask| task.worker == row.id && task.count > 0;
        if failures.tasks.iter().any(is_blamed) {
            let command = command_hash(&run.graph.graph.task(task).function);
            failures.reset_tasks(|task| is_blamed(task) && task.command == command);
        }
        // A step that was already running when the worker was excluded is no test.
        let granted_at = LogIndex(lease.granted_at);
        let series = failures.series.get(&row.id);
        if series.is_some_and(|series| !series.excludes() || granted_at >= series.latest) {
            failures.series.remove(&row.id);
            self.placer.candidates.insert(worker);
        }
    }

    /// Ends all series of a worker. A restart is how an operator says that it has been repaired.
    pub(crate) fn forget_failures(&mut self, worker: WorkerId) {
        for failures in self.placer.failures.values_mut() {
            failures.series.remove(&worker);
            failures.reset_tasks(|task| task.worker == worker);
        }
    }

    /// Starts the next pause if a lease of the class is the test of an excluded worker.
    pub(super) fn note_grant(&mut self, class: ClassNo, worker: WorkerNo) {
        let namespace = &self.placer.classes[class].namespace;
        if let Some(failures) = self.placer.failures.get_mut(namespace)
            && let Some(series) = failures.series.get_mut(&self.workers.id(worker))
        {
            series.next_test = self.time + series.pause;
        }
    }

    pub(crate) fn failure_series(
        &self,
        namespace: &Namespace,
        worker: &WorkerRow,
    ) -> Option<&FailureSeries> {
        self.placer.failures.get(namespace)?.series.get(&worker.id)
    }

    /// The series of the worker, if it is long enough to exclude it.
    pub(crate) fn exclusion(
        &self,
        namespace: &Namespace,
        worker: &WorkerRow,
    ) -> Option<&FailureSeries> {
        self.failure_series(namespace, worker)
            .filter(|series| series.excludes())
    }

    /// The exclusions of all namespaces.
    pub fn exclusions(&self) -> impl Iterator<Item = Exclusion<'_>> {
        let namespaces = self.placer.failures.keys();
        namespaces.flat_map(|namespace| self.exclusions_in(namespace))
    }

    /// The namespaces that have excluded a worker.
    pub fn exclusions_of(&self, worker: WorkerNo) -> impl Iterator<Item = Exclusion<'_>> {
        self.placer.failures.keys().filter_map(move |namespace| {
            Some(Exclusion {
                namespace,
                worker,
                series: self.exclusion(namespace, self.workers.find(worker)?)?,
            })
        })
    }

    fn exclusions_in<'a>(
        &'a self,
        namespace: &'a Namespace,
    ) -> impl Iterator<Item = Exclusion<'a>> {
        let failures = self.placer.failures.get(namespace);
        let all_series = failures.into_iter().flat_map(|failures| &failures.series);
        all_series
            .filter(|(_, series)| series.excludes())
            .filter_map(move |(id, series)| {
                Some(Exclusion {
                    namespace,
                    worker: self.workers.present_number(*id)?,
                    series,
                })
            })
    }

    /// Whether an exclusion keeps the next trial of the class from the worker.
    pub(crate) fn is_excluded(&self, worker: &WorkerRow, class: &SchedulingClass) -> bool {
        let Some(series) = self.exclusion(&class.namespace, worker) else {
            return false;
        };
        // A retry is never the test: it may be the last attempt of its step.
        let is_test = series.next_test <= self.time && !self.is_retry_next(class);
        !is_test && self.fits_without_excluded_workers(class)
    }

    fn is_retry_next(&self, class: &SchedulingClass) -> bool {
        class.waiting.first().is_some_and(|waiting| {
            let run = self.runs.get(waiting.run_index);
            let next = run.ready_rows(class.queue_in(waiting.run_index)).next();
            next.is_some_and(|row| run.avoidances.contains_key(&row))
        })
    }

    fn fits_without_excluded_workers(&self, class: &SchedulingClass) -> bool {
        let need = Room::needed_by(class).starting_at(self.time);
        let is_alternative = |number| {
            // The index may still list a worker that this entry has removed.
            self.workers.find(number).is_some_and(|worker| {
                self.is_suitable(worker, class)
                    && self.exclusion(&class.namespace, worker).is_none()
                    && self.resource_kept_by(class, number, |_| true).is_none()
            })
        };
        let workers = &self.placer.workers.by_size;
        workers
            .ranked(|size| size.may_take(&need).then_some(()), is_alternative)
            .nth(class.placement.rank_count() as usize - 1)
            .is_some()
    }

    /// Makes the excluded workers of a namespace candidates. Every round needs that, because what
    /// they may run depends on the time and on all other workers.
    pub(super) fn offer_excluded_workers(&mut self, namespace: &Namespace) {
        let exclusions = self.exclusions_in(namespace);
        let workers = Vec::from_iter(exclusions.map(|exclusion| exclusion.worker));
        self.placer.candidates.extend(workers);
    }

    /// Requests a round for the next test of a worker, while the namespace has steps to test it with.
    pub(super) fn recheck_exclusions(&mut self, namespace: &Namespace) {
        let tests = self
            .exclusions_in(namespace)
            .map(|exclusion| exclusion.series.next_test);
        if let Some(next) = tests.filter(|time| *time > self.time).min() {
            self.placer.recheck(next);
        }
    }
}

fn command_hash(function: &Function) -> Digest {
    match function {
        Function::Process(TaskCommand::Argv(words)) => Digest::of_encoded(words),
        Function::Process(TaskCommand::Script { text, .. }) => Digest::of_encoded(text),
        Function::Process(TaskCommand::Python(function)) => Digest::of_encoded(&function.path),
        Function::Process(TaskCommand::Notebook(notebook)) => Digest::of_encoded(&notebook.path),
        Function::Noop => Digest::of(&[]),
    }
}
