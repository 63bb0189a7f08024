//! Benchmarks of a local cluster, over the network: small steps and large graphs.
//!
//! `cluster FILE noop|chain|true|graph COUNT`, with the `cluster.json` of `dagmar dev`.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use dagmar_api::client::Client;
use dagmar_api::client::connection::{self, AddressList, Connection, Credentials, LocalToken};
use dagmar_proto::v1;
use dagmar_proto::v1::run_service_client::RunServiceClient;
use dagmar_supervisor::clock;
use dagmar_types::graph::{
    EdgeKind, Function, Graph, NodeKind, Resources, SectionBuilder, Task, TaskCommand as Line,
    encode,
};
use dagmar_types::ids::{NodeNo, TaskNo};
use serde_json::Value as Json;

/// Steps in each layer of a large graph.
const LAYER_WIDTH: u32 = 1_000;
/// The unit of CPU times in `/proc`, on every Linux that we know.
const TICK: Duration = Duration::from_millis(10);

/// A running cluster of `dagmar dev`.
struct Cluster {
    addresses: AddressList,
    credentials: Credentials,
    coordinators: Vec<u64>,
    workers: Vec<u64>,
}

type BoxError = Box<dyn std::error::Error>;

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [file, benchmark, count] = &arguments[..] else {
        return Err("usage: cluster FILE noop|chain|true|graph COUNT".into());
    };
    let cluster = Cluster::read(Path::new(file))?;
    let count = count.parse()?;
    match &**benchmark {
        "noop" => noops(&cluster, count).await,
        "chain" => chain(&cluster, count).await,
        "true" => processes(&cluster, count).await,
        "graph" => graph(&cluster, count).await,
        other => Err(format!("unknown benchmark {other}").into()),
    }
}

impl Cluster {
    fn read(file: &Path) -> Result<Cluster, BoxError> {
        let description: Json = serde_json::from_slice(&std::fs::read(file)?)?;
        let text = |value: &Json| value.as_str().unwrap_or_default().to_owned();
        let pids = |role: &str| {
            let entries = description[role].as_array().into_iter().flatten();
            entries.filter_map(|entry| entry["pid"].as_u64()).collect()
        };
        let coordinators = description["coordinators"].as_array().into_iter().flatten();
        let addresses: Vec<String> = coordinators.map(|entry| text(&entry["address"])).collect();
        Ok(Cluster {
            addresses: AddressList::parse(&addresses.join(","))?,
            credentials: Credentials::Token(LocalToken::read(Path::new(&text(
                &description["token_file"],
            )))?),
            coordinators: pids("coordinators"),
            workers: pids("workers"),
        })
    }

    async fn connect(&self) -> Result<Connection, BoxError> {
        Ok(connection::connect_to_leader(&self.addresses, &self.credentials).await?)
    }

    /// CPU time of all coordinators and workers, and of this client.
    fn cpu_time(&self) -> Duration {
        let own_pid = u64::from(std::process::id());
        self.workers
            .iter()
            .chain(&self.coordinators)
            .chain([&own_pid])
            .map(|pid| cpu_time(*pid))
            .sum()
    }

    /// Submits steps with one function, and returns the id of the run.
    async fn submit(
        &self,
        function: Function,
        section: SectionBuilder,
    ) -> Result<String, BoxError> {
        let task = Task {
            function,
            max_attempts: 1,
            resources: Resources::default(),
            ..Task::default()
        };
        let tasks = vec![task];
        let sections = vec![section.finish()];
        let graph = Graph {
            name: "figures".into(),
            tasks,
            sections,
            ..Graph::default()
        }
        .finish();
        let request = v1::SubmitRunRequest {
            request_id: clock::boot_us().to_be_bytes().repeat(2),
            graph: encode(&graph).into(),
            ..v1::SubmitRunRequest::default()
        };
        let addresses = self.addresses.clone();
        let credentials = self.credentials.clone();
        let upload = move || Client::connect(&addresses, &credentials)?.upload_if_large(request);
        let request = tokio::task::spawn_blocking(upload).await??;
        let mut service = RunServiceClient::new(self.connect().await?);
        Ok(service.submit_run(request).await?.into_inner().run_id)
    }

    /// Runs independent steps, or a chain, to their end.
    async fn run(
        &self,
        function: Function,
        count: u32,
        is_chain: bool,
    ) -> Result<RunTimes, BoxError> {
        let mut section = SectionBuilder::default();
        for number in 0..count {
            let is_head = number == 0 || !is_chain;
            let node = section.node(&format!("t{number}"), NodeKind::Task(TaskNo(0)), is_head);
            if !is_head {
                section.edge(NodeNo(number - 1), EdgeKind::Next, node);
            }
        }

        let started_at = Instant::now();
        let run = self.submit(function, section).await?;
        let submitted = started_at.elapsed();
        let mut last = Instant::now();
        let mut hops = Vec::new();
        let request = v1::WatchRunRequest {
            run_id: run,
            ..v1::WatchRunRequest::default()
        };
        let mut service = RunServiceClient::new(self.connect().await?);
        let mut changes = service.watch_run(request).await?.into_inner();
        while let Some(change) = changes.message().await? {
            hops.push(std::mem::replace(&mut last, Instant::now()).elapsed());
            if let Some(v1::watch_run_response::Change::Ended(ended)) = change.change {
                let times = RunTimes {
                    submitted,
                    total: started_at.elapsed(),
                    hops,
                };
                let has_succeeded = ended.status() == v1::RunStatus::Succeeded;
                return has_succeeded
                    .then_some(times)
                    .ok_or_else(|| "the run failed".into());
            }
        }
        Err("the stream ended before the run".into())
    }
}

/// Timings of one run, as its client sees them.
struct RunTimes {
    submitted: Duration,
    total: Duration,
    /// Times between two changes.
    hops: Vec<Duration>,
}

/// A chain of steps: the latency between two of them.
async fn chain(cluster: &Cluster, count: u32) -> Result<(), BoxError> {
    for _ in 0..3 {
        let mut hops = cluster.run(Function::Noop, count, true).await?.hops;
        hops.sort_unstable();
        let percentile_ms =
            |share: f64| hops[(hops.len() as f64 * share) as usize].as_secs_f64() * 1e3;
        println!(
            "{:.2} ms from step to step, p99 {:.2} ms",
            percentile_ms(0.5),
            percentile_ms(0.99)
        );
    }
    Ok(())
}

/// No-op steps, which measure only the round trip to the worker.
async fn noops(cluster: &Cluster, count: u32) -> Result<(), BoxError> {
    for _ in 0..3 {
        let before = cluster.cpu_time();
        let RunTimes {
            submitted, total, ..
        } = cluster.run(Function::Noop, count, false).await?;
        let cpu = (cluster.cpu_time() - before).as_secs_f64() * 1e6 / f64::from(count);
        let rate = f64::from(count) / total.as_secs_f64();
        let submitted = submitted.as_secs_f64();
        println!("{rate:.0} steps/s, {cpu:.1} µs of CPU time each; submitted in {submitted:.2} s");
    }
    Ok(())
}

/// `/bin/true` through a worker and through xargs, in turn.
async fn processes(cluster: &Cluster, count: u32) -> Result<(), BoxError> {
    for _ in 0..3 {
        let argv = vec!["/bin/true".to_owned()];
        let duration = cluster
            .run(Function::Process(Line::Argv(argv)), count, false)
            .await?
            .total;
        let started_at = Instant::now();
        let line = format!("seq {count} | xargs -P $(nproc) -n 1 /bin/true");
        Command::new("sh")
            .args(["-c", &line])
            .stdin(Stdio::null())
            .status()?;
        let dagmar_seconds = duration.as_secs_f64();
        let xargs_seconds = started_at.elapsed().as_secs_f64();
        println!(
            "{dagmar_seconds:.2} s, xargs {xargs_seconds:.2} s: {:.2} × its rate",
            xargs_seconds / dagmar_seconds
        );
    }
    Ok(())
}

/// A graph in layers of 1,000 steps with three parents each: the time until its first step runs,
/// and the memory that it takes in each coordinator.
async fn graph(cluster: &Cluster, count: u32) -> Result<(), BoxError> {
    let mut section = SectionBuilder::default();
    for number in 0..count {
        let node = section.node(&format!("t{number}"), NodeKind::Task(TaskNo(0)), true);
        if number < LAYER_WIDTH {
            continue;
        }

        let previous_layer = number / LAYER_WIDTH - 1;
        for offset in 0..3 {
            let parent = previous_layer * LAYER_WIDTH + (number + offset) % LAYER_WIDTH;
            section.edge(NodeNo(parent), EdgeKind::Needs, node);
        }
    }

    let before: Vec<u64> = cluster
        .coordinators
        .iter()
        .copied()
        .map(resident_kb)
        .collect();
    let dir = tempfile::tempdir()?;
    let marker = dir.path().join("first-step");
    let script = format!("touch {}; sleep 3600", marker.display());
    let argv = ["sh", "-c", &script].map(str::to_owned).to_vec();
    let started_at = Instant::now();
    let run = cluster
        .submit(Function::Process(Line::Argv(argv)), section)
        .await?;
    let submitted = started_at.elapsed().as_secs_f64();
    while std::fs::remove_file(&marker).is_err() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    println!(
        "submitted in {submitted:.2} s, runs after {:.2} s",
        started_at.elapsed().as_secs_f64()
    );
    for (pid, before) in cluster.coordinators.iter().zip(before) {
        let bytes = resident_kb(*pid).saturating_sub(before) * 1024 / u64::from(count);
        println!("{bytes} bytes a step in coordinator {pid}");
    }

    let mut service = RunServiceClient::new(cluster.connect().await?);
    let request_id = clock::boot_us().to_be_bytes().repeat(2);
    let run_id = run;
    let reason = "measured".to_owned();
    let request = v1::CancelRunRequest {
        request_id,
        run_id,
        reason,
        skip_finalizers: false,
    };
    service.cancel_run(request).await?;
    Ok(())
}

/// CPU time of a process and of its children that have ended.
fn cpu_time(pid: u64) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let fields = stat
        .rsplit_once(") ")
        .map_or("", |(_, rest)| rest)
        .split(' ');
    let ticks: u32 = fields
        .skip(11)
        .take(4)
        .filter_map(|field| field.parse::<u32>().ok())
        .sum();
    TICK * ticks
}

/// Resident memory in KB.
fn resident_kb(pid: u64) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok())
        .unwrap_or(0)
}
