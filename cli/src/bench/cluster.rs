//! `dagmar bench --on`: the same graphs on a cluster, timed from the client.

use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};

use dagmar_api::RunService;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::RunId;
use dagmar_common::record::follow::{Change, Detail};
use dagmar_common::record::{RunStatus, Submission};
use dagmar_proto::v1::WorkerStatus;

use super::report::{Cluster, Report, quantile_ms};
use super::{BenchArguments, BenchFunction, Shape};
use super::{beside_it, hops_of, shapes, submission, submission_of_stubs};
use crate::session::Session;
use dagmar_api::new_request_id as request;
use dagmar_submission::names;

pub fn measure(session: &Session, arguments: &BenchArguments) -> anyhow::Result<Report> {
    let cluster = &*session.service;
    let mut workers = session.workers.workers()?;
    workers.retain(|worker| worker.status() == WorkerStatus::Ready && !worker.draining);
    if workers.is_empty() && arguments.function != BenchFunction::Stub {
        let error = Error::new(Code::Usage, "the cluster has no worker to run the benchmark");
        return Err(error.with_help("dagmar worker ls").into());
    }
    let work = shapes::work(arguments.shape, arguments.function, arguments.tasks);
    let nodes = work.nodes;
    let measured = unique(submission(0, "bench", work))?;
    let large = arguments.beside.map(|stubs| unique(submission_of_stubs(stubs))).transpose()?;

    let start = Instant::now();
    let run = cluster.submit(measured.into())?.run;
    let submitted = start.elapsed();
    let other = session.service.clone();
    let large = large.map(|large| {
        std::thread::spawn(move || other.submit(large.into()).map(|started| started.run))
    });
    wait(cluster, &run)?;
    let wall = start.elapsed();

    let succeeded = cluster.summary(&run)?.counts.succeeded;
    if succeeded < nodes {
        bail!("{succeeded} of {nodes} nodes succeeded");
    }
    let is_chain = arguments.shape == Shape::Chain;
    let hops = if is_chain { hops_of(cluster.run_log(&run)?)? } else { Vec::new() };
    let beside = large.map(|large| {
        let other = large.join().map_err(|_| anyhow!("the second submission failed"))??;
        let other = cluster.run_log(&other)?.record;
        beside_it(&hops, other.submitted, &other)
    });
    let beside = beside.transpose()?;
    let mut hops: Vec<Duration> = hops.iter().map(|(_, took)| *took).collect();
    Ok(Report {
        shape: arguments.shape.name(),
        function: arguments.function.name(),
        tasks: arguments.tasks,
        cpus: workers.iter().map(|worker| worker.cpu_millis as usize).sum::<usize>() / 1_000,
        wall_s: wall.as_secs_f64(),
        trials_per_s: nodes as f64 / wall.as_secs_f64(),
        submitted_s: submitted.as_secs_f64(),
        hop_p50_ms: quantile_ms(&mut hops, 0.5),
        hop_p99_ms: quantile_ms(&mut hops, 0.99),
        beside,
        cluster: Some(Cluster { workers: workers.len(), run_id: run.to_string() }),
        local: None,
    })
}

/// Gives a submission a name and a request id that no earlier benchmark has used.
fn unique(submission: Submission) -> Result<Submission, Error> {
    let run = RunId::new(&format!("{}-{}", submission.run, names::generate()));
    Ok(Submission { request: request()?, run, generated: true, tag: "bench".into(), ..submission })
}

fn wait(cluster: &dyn RunService, run: &RunId) -> anyhow::Result<()> {
    for change in cluster.watch(run, Detail::Steps)? {
        match change {
            Change::Ended { status: RunStatus::Succeeded, .. } => return Ok(()),
            Change::Ended { .. } => {
                let error = Error::new(Code::Usage, format!("{run} did not succeed"));
                return Err(error.with_help(format!("dagmar show {run}")).into());
            }
            _ => {}
        }
    }
    let error = Error::new(Code::Unreachable, format!("lost the connection during {run}"));
    Err(error.with_help(format!("dagmar cancel {run}    and measure again")).into())
}
