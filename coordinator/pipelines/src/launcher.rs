//! The launcher: the leader's thread that proposes scheduled times and submits due runs.
//!
//! Any leader can take over at any time: the launcher stores nothing, and the state machine ignores
//! a proposal that arrives twice or too late.
//!
//! The state machine cannot start a run itself, because the pipeline's template is in the blob
//! store. In each round, the launcher asks the state for the due runs of pipelines without
//! partitions, and the reconciler for the partitions to build. It loads their templates and submits
//! them. It also proposes whatever else needs a calendar, such as alerts about late partitions.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded, select};
use dagmar_api::{DueTicket, RetryRequest, RetrySource, StartMode, new_request_id};
use dagmar_automation::deployment::{Launch, ON_TIME, StepRetry};
use dagmar_automation::reconciler::Reconciler;
use dagmar_daemon::panics::isolated;
use dagmar_history::threads::concurrently;
use dagmar_raft_io::handle::WatchFilter;
use dagmar_run_log::retry::RetrySelection;
use dagmar_runs::engine::background::run_sinks::RunSinks;
use dagmar_state_machine::command::Command;
use dagmar_state_machine::query::NamespaceView;
use dagmar_state_types::reply::Reply;
use dagmar_types::collections::SortedMap;
use dagmar_types::context::Submitter;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunId;
use dagmar_types::time::WallTime;

use crate::{Pipelines, template};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many pipelines launch at once. Concurrent submissions share entries of the log.
const THREADS_MAX: usize = 16;
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// A running launcher. Dropping it stops its thread.
pub struct Launcher {
    _stop: Sender<()>,
}

impl Launcher {
    pub(crate) fn start(
        pipelines: Arc<Pipelines>,
        woken: Receiver<()>,
        run_sinks: RunSinks,
    ) -> io::Result<Launcher> {
        let (stop, stopped) = bounded(0);
        let work = LauncherThread {
            pipelines,
            run_sinks,
            backoffs: SortedMap::new(),
            last_round_at: None,
        };
        let serve = move || work.serve(&woken, &stopped);
        std::thread::Builder::new()
            .name("launcher".to_owned())
            .spawn(serve)?;
        Ok(Launcher { _stop: stop })
    }
}

struct LauncherThread {
    pipelines: Arc<Pipelines>,
    run_sinks: RunSinks,
    /// The pipelines whose last launch has failed.
    backoffs: SortedMap<Arc<str>, Backoff>,
    /// The time of the last round of this leadership.
    last_round_at: Option<WallTime>,
}

struct Backoff {
    /// The version of the pipeline that failed to launch.
    version: u32,
    delay: Duration,
    until: Instant,
}

/// The result of starting the due runs of one pipeline.
enum LaunchOutcome<'a> {
    Started { pipeline: Arc<str> },
    Failed { launch: &'a Launch, error: Error },
}

impl LauncherThread {
    fn serve(mut self, woken: &Receiver<()>, stopped: &Receiver<()>) {
        let namespace = self.pipelines.driver.namespace();
        let _span = tracing::error_span!("launcher", %namespace).entered();
        let Ok(events) = self
            .pipelines
            .driver
            .cluster()
            .watch(WatchFilter::Lifecycle)
        else {
            return;
        };

        let mut timeout = Duration::ZERO;
        loop {
            select! {
                recv(stopped) -> _ => return,
                recv(events) -> event => if event.is_err() { return },
                recv(woken) -> _ => {}
                default(timeout) => {}
            }
            // One round covers all events that have arrived.
            while events.try_recv().is_ok() {}
            let has_progressed = isolated(|| self.round()).unwrap_or_else(|error| {
                tracing::debug!("cannot look for due runs: {error}");
                false
            });
            timeout = if has_progressed {
                Duration::ZERO
            } else {
                POLL_INTERVAL
            };
        }
    }

    /// Returns whether the state has changed, so that more may be due.
    fn round(&mut self) -> Result<bool, Error> {
        if !self.pipelines.status.is_leader() {
            if self.last_round_at.take().is_some() {
                self.pipelines.status.clear();
            }
            self.backoffs.clear();
            self.pipelines.launch_errors.clear();
            return Ok(false);
        }

        let now = self.pipelines.status.now();
        // After a change of leader or a clock that went back, the next scheduled times in the state
        // may be too far in the future.
        let may_be_ahead = self
            .last_round_at
            .is_none_or(|last| last.since(now) > ON_TIME);
        let mut commands = self.plan_times_and_inputs(now, may_be_ahead)?;
        commands.extend(self.reconcile()?);
        let has_proposed = self.propose(commands)?;
        self.last_round_at = Some(now);

        let launches = self.pipelines.launches()?;
        let has_launched = self.launch_all(launches, now)?;
        Ok(has_proposed || has_launched)
    }

    /// The commands that make scheduled runs due, and tell queued runs which partitions they read.
    fn plan_times_and_inputs(
        &self,
        now: WallTime,
        may_be_ahead: bool,
    ) -> Result<Vec<Command>, Error> {
        let read = move |state: NamespaceView<'_>| {
            (
                state.automation().trigger_work(now, may_be_ahead),
                state.automation().input_work(),
            )
        };
        let (schedules, queued_runs) = self.pipelines.driver.monotonic().read(read)?;

        let mut commands = Vec::new();
        for schedule in schedules {
            match isolated(|| schedule.commands(now)) {
                Ok(planned) => commands.extend(planned.into_iter().map(Command::from)),
                Err(error) => self.report(&schedule.name, &error),
            }
        }
        for run in queued_runs {
            match isolated(|| run.command()) {
                Ok(command) => commands.push(command.into()),
                Err(error) => self.report(&run.name, &error),
            }
        }
        Ok(commands)
    }

    /// The commands that follow from the status of partitions.
    fn reconcile(&self) -> Result<Vec<Command>, Error> {
        let namespace = self.pipelines.driver.namespace();
        let read =
            |reconciler: &Reconciler| (reconciler.commands(namespace), reconciler.errors().clone());
        let (commands, errors) = self.pipelines.with_local_status(read)?;
        for (name, error) in &errors {
            self.report(name, error);
        }
        Ok(commands.into_iter().map(Command::from).collect())
    }

    /// Returns whether the state has accepted any of the commands.
    fn propose(&self, commands: Vec<Command>) -> Result<bool, Error> {
        if commands.is_empty() {
            return Ok(false);
        }

        let replies = self.pipelines.driver.cluster().propose_all(commands)?;
        Ok(replies.contains(&Reply::Done))
    }

    /// Starts due runs. Returns whether another round should follow at once.
    fn launch_all(&mut self, mut launches: Vec<Launch>, now: WallTime) -> Result<bool, Error> {
        launches.retain(|launch| !self.is_backing_off(launch));
        let by_pipeline: Vec<&[Launch]> = group_by_pipeline(&launches).collect();
        let pipelines = &*self.pipelines;
        let outcomes = concurrently(&by_pipeline, THREADS_MAX, |launches| {
            pipelines.launch_in_order(launches, now)
        });
        self.handle_outcomes(outcomes)
    }

    /// Returns false if each pipeline is stuck on a failed launch.
    fn handle_outcomes(&mut self, outcomes: Vec<LaunchOutcome<'_>>) -> Result<bool, Error> {
        // A launch also fails if it became obsolete meanwhile, for example because its pipeline was
        // removed. Read the state again, to report only those that are still due.
        let has_failures = outcomes
            .iter()
            .any(|outcome| matches!(outcome, LaunchOutcome::Failed { .. }));
        let remaining = if has_failures {
            // A leader that has been deposed must first catch up with its successor.
            self.pipelines.driver.read(|_| ())?;
            self.pipelines.launches()?
        } else {
            Vec::new()
        };

        let remaining: SortedMap<&str, &[Launch]> = group_by_pipeline(&remaining)
            .map(|launches| (&*launches[0].name, launches))
            .collect();
        let is_still_due = |launch: &Launch| {
            let others = remaining.get(&*launch.name).copied().unwrap_or_default();
            match launch.partitions() {
                Some(own) => others.iter().any(|other| other.partitions() == Some(own)),
                None => others.contains(launch),
            }
        };

        let mut has_progressed = false;
        for outcome in outcomes {
            match outcome {
                LaunchOutcome::Failed { launch, .. }
                    if !is_still_due(launch) || self.is_outdated(launch)? =>
                {
                    has_progressed = true
                }
                LaunchOutcome::Failed { launch, error } => {
                    self.report(&launch.name, &error);
                    // A run that cannot be retried must not hold up the other partitions. Any other
                    // failure concerns the whole pipeline, whose runs stay due until it is fixed.
                    let is_retry = launch
                        .backfill()
                        .is_some_and(|backfill| backfill.retry.is_some());
                    if is_retry && !error.code.is_transient() {
                        self.pipelines.fail_backfill_target(launch)?;
                        has_progressed = true;
                    } else {
                        self.back_off(launch);
                    }
                }
                LaunchOutcome::Started { pipeline } => {
                    self.backoffs.remove(&pipeline);
                    self.pipelines.launch_errors.remove(&pipeline);
                    has_progressed = true;
                }
            }
        }
        Ok(has_progressed)
    }

    fn is_outdated(&self, launch: &Launch) -> Result<bool, Error> {
        self.pipelines
            .with_local_status(|reconciler| reconciler.has_changed_since(launch))
    }

    fn back_off(&mut self, launch: &Launch) {
        let previous = self.backoffs.get(&launch.name);
        let delay = previous.map_or(POLL_INTERVAL, |backoff| BACKOFF_MAX.min(backoff.delay * 2));
        let backoff = Backoff {
            version: launch.version,
            delay,
            until: Instant::now() + delay,
        };
        self.backoffs.insert(launch.name.clone(), backoff);
    }

    /// A new version may fix the failure, so it does not wait for the backoff.
    fn is_backing_off(&self, launch: &Launch) -> bool {
        self.backoffs.get(&launch.name).is_some_and(|backoff| {
            backoff.version == launch.version && Instant::now() < backoff.until
        })
    }

    fn report(&self, name: &Arc<str>, error: &Error) {
        if let Some(text) = self.pipelines.launch_errors.record(name, error) {
            tracing::warn!("{text}");
            self.run_sinks.notify_event("pipeline.blocked", &text);
        }
    }
}

impl Pipelines {
    /// The runs of all pipelines that may start now.
    fn launches(&self) -> Result<Vec<Launch>, Error> {
        let mut launches = self
            .driver
            .monotonic()
            .read(|state| state.automation().launches())?;
        launches.extend(self.with_local_status(Reconciler::launches)?);
        Ok(launches)
    }

    /// Starts the due runs of one pipeline until one fails or its turn is over. `launches` must not
    /// be empty.
    fn launch_in_order<'a>(&self, launches: &'a [Launch], now: WallTime) -> LaunchOutcome<'a> {
        let _span = tracing::error_span!("launch", pipeline = %launches[0].name).entered();
        let started_at = Instant::now();
        for launch in launches {
            if let Err(error) = isolated(|| self.launch(launch, now)) {
                return LaunchOutcome::Failed { launch, error };
            }
            // Each launch may wait for a tracker that hangs. No schedule fires before the next
            // round, so a long one would make other pipelines miss their times.
            if started_at.elapsed() > POLL_INTERVAL {
                break;
            }
        }
        LaunchOutcome::Started {
            pipeline: launches[0].name.clone(),
        }
    }

    fn launch(&self, launch: &Launch, now: WallTime) -> Result<(), Error> {
        let mut submission = template::load(
            &self.blobs,
            launch.template,
            &launch.name,
            new_request_id()?,
        )?;
        // A backfill of single steps retries the partition's earlier run. If that run has been
        // removed, start a new one instead.
        if let Some(start) = launch.partition_start()
            && let Some(backfill) = &start.backfill
            && let Some(StepRetry { run, steps }) = &backfill.retry
            && !self.is_run_removed(run)
        {
            let selection = RetrySelection::Named(steps.iter().cloned().collect());
            let request = RetryRequest {
                source: RetrySource::Latest(Some(DueTicket {
                    plan: start.plan.to_message(),
                    backfill: backfill.id,
                })),
                submitter: Some(Submitter {
                    name: backfill.author.clone(),
                    ..Submitter::default()
                }),
                ..RetryRequest::recorded(run.clone(), submission.request, selection)
            };
            return self.runs.retry(request, StartMode::Detached).map(drop);
        }

        let graph = submission.decode_graph()?;
        launch.prepare(&mut submission, &graph, now)?;
        let run = self.runs.submit(submission.into())?.run;
        tracing::info!(%run, "started a run of a deployed pipeline");
        Ok(())
    }

    fn is_run_removed(&self, run: &RunId) -> bool {
        self.runs
            .summary(run)
            .is_err_and(|error| error.code == Code::NotFound)
    }
}

/// Relies on [`Pipelines::launches`] listing the launches of one pipeline next to each other.
fn group_by_pipeline(launches: &[Launch]) -> impl Iterator<Item = &[Launch]> {
    launches.chunk_by(|a, b| a.name == b.name)
}
