//! `dagmar bench --on`: the same graphs on a cluster, timed from the client.
//!
//! A hop is the time between the starts of two consecutive steps in a chain. With `--concurrent`, a
//! large second run is submitted meanwhile, to show how much it delays the hops.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::bail;
use dagmar_api::{RunService, new_request_id};
use dagmar_proto::v1::WorkerStatus;
use dagmar_run_log::watch::{RunChange, WatchDetail};
use dagmar_run_log::{RunStatus, Submission};
use dagmar_submission::run_names;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{RequestId, RunId};

use super::report::{BenchReport, ClusterReport, quantile_ms};
use super::{
    BenchArguments, BenchFunction, Shape, concurrent_hops, hops_of, shapes, submission,
    submission_of_stubs, value_name,
};
use crate::session::Session;

pub fn measure(session: &Session, arguments: &BenchArguments) -> anyhow::Result<BenchReport> {
    let cluster = &*session.service;
    let workers = ReadyWorkers::find(session, arguments.function)?;

    let work = shapes::workload(arguments.shape, arguments.function, arguments.tasks);
    let nodes = work.nodes;
    let measured = with_unique_ids(submission(RequestId(0), "bench", work))?;
    let large = arguments
        .concurrent
        .map(|stubs| with_unique_ids(submission_of_stubs(stubs)))
        .transpose()?;

    // Start the clock only now, so that building the graphs is not measured.
    let started_at = Instant::now();
    let run = cluster.submit(measured.into())?.run;
    let submitted = started_at.elapsed();
    let service = session.service.clone();
    let submitter = large.map(|large| {
        std::thread::spawn(move || service.submit(large.into()).map(|started| started.run))
    });
    wait(cluster, &run)?;
    let wall = started_at.elapsed();

    let succeeded = cluster.summary(&run)?.counts.succeeded;
    if succeeded < nodes {
        bail!("{succeeded} of {nodes} steps succeeded");
    }
    let is_chain = arguments.shape == Shape::Chain;
    let hops = if is_chain {
        hops_of(cluster.run_log(&run)?)?
    } else {
        Vec::new()
    };

    let contention = match submitter.map(JoinHandle::join) {
        None => None,
        Some(Err(_)) => bail!("the second submission failed"),
        Some(Ok(large_run)) => {
            let record = cluster.run_log(&large_run?)?.record;
            Some(concurrent_hops(&hops, record.submitted_at, &record)?)
        }
    };
    let mut durations: Vec<Duration> = hops.iter().map(|hop| hop.duration).collect();
    Ok(BenchReport {
        shape: value_name(arguments.shape),
        function: value_name(arguments.function),
        tasks: arguments.tasks,
        cpus: workers.cpus,
        wall_s: wall.as_secs_f64(),
        trials_per_s: nodes as f64 / wall.as_secs_f64(),
        submitted_s: submitted.as_secs_f64(),
        hop_p50_ms: quantile_ms(&mut durations, 0.5),
        hop_p99_ms: quantile_ms(&mut durations, 0.99),
        concurrent: contention,
        cluster: Some(ClusterReport {
            workers: workers.count,
            run_id: run.to_string(),
        }),
        local: None,
    })
}

struct ReadyWorkers {
    count: usize,
    cpus: usize,
}

impl ReadyWorkers {
    /// Fails if `function` needs a worker and there is none.
    fn find(session: &Session, function: BenchFunction) -> Result<ReadyWorkers, Error> {
        let mut workers = session.workers.workers()?;
        workers.retain(|worker| worker.status() == WorkerStatus::Ready && !worker.draining);
        if workers.is_empty() && function != BenchFunction::Stub {
            let message = "the cluster has no worker to run the benchmark";
            return Err(Error::new(Code::Usage, message).with_help("dagmar worker ls"));
        }

        let cpu_millis: usize = workers
            .iter()
            .map(|worker| worker.cpu_millis as usize)
            .sum();
        Ok(ReadyWorkers {
            count: workers.len(),
            cpus: cpu_millis / 1_000,
        })
    }
}

/// Replaces the run id and the request id by ones that no earlier benchmark has used.
fn with_unique_ids(submission: Submission) -> Result<Submission, Error> {
    let run = RunId::new(&format!("{}-{}", submission.run, run_names::generate()));
    Ok(Submission {
        request: new_request_id()?,
        run,
        is_id_generated: true,
        tag: "bench".into(),
        ..submission
    })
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
