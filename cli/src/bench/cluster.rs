//! `dagmar bench --on`: the same graphs on a cluster, timed from the client.
//!
//! A hop is the time between the starts of two consecutive steps in a chain.

use std::time::Instant;

use dagmar_api::RunService;
use dagmar_proto::v1::{WorkerStatus, WorkerSummary};
use dagmar_run_log::RunStatus;
use dagmar_run_log::watch::{RunChange, WatchDetail};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunId;

use super::report::{BenchReport, ClusterReport, quantile_ms};
use super::{BenchArguments, check_and_read_hops, submission, value_name};
use crate::session::Session;

pub fn measure(session: &Session, arguments: &BenchArguments) -> anyhow::Result<BenchReport> {
    let cluster = &*session.service;
    let workers = ready_workers(session)?;

    let measured = submission(arguments)?;

    // Start the clock only now, so that building the graph is not measured.
    let started_at = Instant::now();
    let run = cluster.submit(measured.into())?.run;
    let submitted = started_at.elapsed();
    wait(cluster, &run)?;
    let wall = started_at.elapsed();

    let mut durations = check_and_read_hops(cluster, &run, arguments)?;
    let cpu_millis: usize = workers
        .iter()
        .map(|worker| worker.cpu_millis as usize)
        .sum();
    Ok(BenchReport {
        shape: value_name(arguments.shape),
        function: value_name(arguments.function),
        tasks: arguments.tasks,
        cpus: cpu_millis / 1_000,
        wall_s: wall.as_secs_f64(),
        trials_per_s: f64::from(arguments.tasks) / wall.as_secs_f64(),
        submitted_s: submitted.as_secs_f64(),
        hop_p50_ms: quantile_ms(&mut durations, 0.5),
        hop_p99_ms: quantile_ms(&mut durations, 0.99),
        cluster: Some(ClusterReport {
            workers: workers.len(),
            run_id: run.to_string(),
        }),
        local: None,
    })
}

fn ready_workers(session: &Session) -> Result<Vec<WorkerSummary>, Error> {
    let mut workers = session.workers.workers()?;
    workers.retain(|worker| worker.status() == WorkerStatus::Ready && !worker.draining);
    if workers.is_empty() {
        let message = "the cluster has no worker to run the benchmark";
        return Err(Error::new(Code::Usage, message).with_help("dagmar worker ls"));
    }
    Ok(workers)
}

fn wait(cluster: &dyn RunService, run: &RunId) -> anyhow::Result<()> {
    for change in cluster.watch(run, WatchDetail::Steps)? {
        match change {
            RunChange::Ended {
                status: RunStatus::Succeeded,
                ..
            } => return Ok(()),
            RunChange::Ended { .. } => {
                let error = Error::new(Code::Usage, format!("{run} did not succeed"));
                return Err(error.with_help(format!("dagmar show {run}")).into());
            }
            _ => {}
        }
    }

    let error = Error::new(
        Code::Unreachable,
        format!("lost the connection during {run}"),
    );
    Err(error
        .with_help(format!("dagmar cancel {run}    then rerun the benchmark"))
        .into())
}
