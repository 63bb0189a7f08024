//! The course of a load test.
//!
//! A test creates namespaces of its own, starts simulated workers for them, opens runs, measures for
//! a while, and then removes what it has created.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dagmar_api::client::Client;
use dagmar_api::client::connection::{AddressList, Scheme};
use dagmar_types::error::{Code, Error};
use rustix::process::{Resource, getrlimit};
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep};

use super::admin::{Admin, RETRY_DELAY, concurrently};
use super::arguments::LoadSettings;
use super::cleanup;
use super::context::TestContext;
use super::fleet::Fleet;
use super::report::LoadReport;
use super::scope::{TestScope, refuse_other_work};
use super::submitter::Submitter;
use super::viewer::Viewer;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// How often the test looks for other work and for a new leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the workers stay after the test, to report that their cancelled steps have ended.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(30);
/// File descriptors for everything but the lasting connections of workers and viewers.
const SPARE_DESCRIPTORS: u64 = 256;

/// What a load test is about to do.
#[derive(Clone, Copy, Debug)]
pub enum LoadPhase {
    RemovingWorkers,
    StartingWorkers,
    SubmittingRuns,
    Measuring,
    CleaningUp,
}

/// The measurement and the cleanup can each fail without the other.
pub struct LoadOutcome {
    pub report: Result<LoadReport, Error>,
    pub cleanup: Result<(), Error>,
}

/// Runs a load test with an admin's client. An error means that nothing was created.
///
/// SIGINT or SIGTERM ends the measurement, and a second signal abandons the cleanup.
pub fn run(
    coordinators: AddressList,
    client: &Client,
    settings: LoadSettings,
    on_phase: &dyn Fn(LoadPhase),
) -> Result<LoadOutcome, Error> {
    if coordinators.first().scheme == Scheme::Https {
        return Err(Error::new(
            Code::Usage,
            "workers cannot connect through an https:// URL",
        )
        .with_help("--on HOST:PORT    with the address of a coordinator"));
    }
    // A single coordinator lists no members.
    let coordinator_count = client.members()?.len().max(1);
    reserve_descriptors(&settings, coordinator_count as u64)?;

    let (failures, failed) = mpsc::channel(1);
    let test = Arc::new(TestContext {
        scope: TestScope::generate(settings.namespaces)?,
        settings,
        admin: Admin(client.connection()),
        coordinators,
        observations: Default::default(),
        failures,
    });
    runtime()?.block_on(measure_and_clean_up(test, failed, on_phase))
}

/// Removes what load tests have left in the cluster, and returns their names.
pub fn clean_up(client: &Client) -> Result<Vec<String>, Error> {
    let admin = Admin(client.connection());
    runtime()?.block_on(async {
        let mut names = Vec::new();
        for scope in TestScope::find_all(&admin).await? {
            cleanup::remove_all(&admin, &scope).await?;
            names.push(scope.name);
        }
        Ok(names)
    })
}

async fn measure_and_clean_up(
    test: Arc<TestContext>,
    mut failed: mpsc::Receiver<Error>,
    on_phase: &dyn Fn(LoadPhase),
) -> Result<LoadOutcome, Error> {
    refuse_other_work(&test.admin).await?;
    let mut signals = StopSignals::listen()?;
    let fleet = Arc::new(Fleet::new(test.clone())?);

    let mut is_interrupted = false;
    let ended = tokio::select! {
        result = apply_load(&test, &fleet, on_phase) => result,
        result = watch_cluster(&test) => result,
        Some(error) = failed.recv() => Err(error),
        () = signals.next() => {
            is_interrupted = true;
            Ok(())
        }
    };
    let report = ended.and(final_report(&test, is_interrupted));

    on_phase(LoadPhase::CleaningUp);
    let cleanup = tokio::select! {
        result = wind_down(&test, &fleet) => result,
        () = signals.next() => Err(Error::new(Code::Interrupted, "the cleanup was interrupted")),
    };
    let help = "load-test --clean-up    removes what is left";
    let cleanup = cleanup.map_err(|error| error.with_help(help));
    Ok(LoadOutcome { report, cleanup })
}

/// Builds up the load, and holds it for the duration of the measurement.
async fn apply_load(
    test: &Arc<TestContext>,
    fleet: &Arc<Fleet>,
    on_phase: &dyn Fn(LoadPhase),
) -> Result<(), Error> {
    let settings = &test.settings;
    test.scope.create_namespaces(&test.admin).await?;
    if settings.removed_workers > 0 {
        on_phase(LoadPhase::RemovingWorkers);
        let numbers = 0..settings.removed_workers;
        concurrently(numbers.map(|_| fleet.clone().add_removed_worker())).await?;
    }
    if !settings.real_workers {
        on_phase(LoadPhase::StartingWorkers);
        concurrently((0..settings.workers).map(|_| fleet.clone().add_worker())).await?;
    }
    let mut viewers = Vec::new();
    for number in 0..settings.viewers as usize {
        let authority = fleet.authority_hash().await?;
        viewers.push(Viewer::sign_in(test.clone(), number, authority).await?);
    }

    on_phase(LoadPhase::SubmittingRuns);
    let submitter = Submitter::start(test.clone()).await?;

    test.observe().start_measurement();
    on_phase(LoadPhase::Measuring);
    // These tasks end when the set is dropped.
    let mut background: JoinSet<()> = viewers.into_iter().map(Viewer::view).collect();
    background.spawn(take_samples(test.clone()));
    if let Some(per_minute) = settings.churn {
        background.spawn(replace_workers(fleet.clone(), per_minute));
    }
    tokio::select! {
        result = submitter.keep_submitting() => result,
        () = sleep(settings.duration.as_std()) => Ok(()),
    }
}

async fn take_samples(test: Arc<TestContext>) {
    loop {
        test.observe().sample();
        sleep(SAMPLE_INTERVAL).await;
    }
}

async fn replace_workers(fleet: Arc<Fleet>, per_minute: u32) {
    let mut ticks = interval(Duration::from_secs(60) / per_minute);
    loop {
        ticks.tick().await;
        fleet.replace_oldest_worker();
    }
}

/// Counts the changes of leader, until other work arrives or the cluster stays unreachable.
async fn watch_cluster(test: &TestContext) -> Result<(), Error> {
    let mut last_leader = None;
    loop {
        if let Some(leader) = test.admin.leader().await? {
            if last_leader.is_some_and(|last| last != leader) {
                test.observe().measurement.leader_changes += 1;
            }
            last_leader = Some(leader);
        }
        sleep(CHECK_INTERVAL).await;
        refuse_other_work(&test.admin).await?;
    }
}

fn final_report(test: &TestContext, is_interrupted: bool) -> Result<LoadReport, Error> {
    let Some(mut report) = test.observe().end_measurement() else {
        let message = "the load test was interrupted before its measurement";
        return Err(Error::new(Code::Interrupted, message));
    };
    report.interrupted = is_interrupted;
    if test.settings.real_workers {
        report.simulated = None;
    }
    Ok(report)
}

async fn wind_down(test: &TestContext, fleet: &Fleet) -> Result<(), Error> {
    // The test may have ended before it had created all of its namespaces, or any.
    let existing = TestScope::find_all(&test.admin).await?;
    let Some(scope) = existing.iter().find(|scope| scope.name == test.scope.name) else {
        return Ok(());
    };

    cleanup::cancel_runs(&test.admin, scope).await?;
    let deadline = Instant::now() + CANCEL_TIMEOUT;
    while cleanup::has_open_runs(&test.admin, scope).await? && Instant::now() < deadline {
        sleep(RETRY_DELAY).await;
    }
    fleet.stop().await;
    cleanup::remove_all(&test.admin, scope).await
}

fn reserve_descriptors(settings: &LoadSettings, coordinator_count: u64) -> Result<(), Error> {
    dagmar_daemon::raise_open_file_limit();
    let for_workers = u64::from(settings.workers) * coordinator_count;
    let needed = for_workers + u64::from(settings.viewers) + SPARE_DESCRIPTORS;
    match getrlimit(Resource::Nofile).current {
        Some(limit) if limit < needed => {
            let message =
                format!("this load test needs {needed} open files, but the limit is {limit}");
            Err(Error::new(Code::Usage, message)
                .with_help("raise `ulimit -Hn`, or run several smaller load tests at once"))
        }
        _ => Ok(()),
    }
}

fn runtime() -> Result<Runtime, Error> {
    Runtime::new().map_err(|error| {
        Error::new(
            Code::Internal,
            format!("cannot start the async runtime: {error}"),
        )
    })
}

struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl StopSignals {
    fn listen() -> Result<StopSignals, Error> {
        let listen = |kind| {
            signal(kind).map_err(|error| {
                Error::new(Code::Internal, format!("cannot handle signals: {error}"))
            })
        };
        Ok(StopSignals {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
        })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}
