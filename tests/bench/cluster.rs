//! Benchmarks of a local cluster, over the network: small steps, large graphs, idle workers.
//!
//! `cluster FILE noop|chain|true|graph|idle COUNT`, with the `cluster.json` of `dagmar dev`.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use dagmar_client::Client;
use dagmar_client::connection::{self, AddressList, Connection, Credentials, LocalToken};
use dagmar_common::graph::{
    EdgeKind, Function, Graph, NodeKind, Resources, SectionBuilder, Task, TaskCommand as Line,
    encode,
};
use dagmar_common::ids::{Incarnation, NodeNo, StreamNo, TaskNo, WorkerId};
use dagmar_common::lease::PROTOCOL_VERSION;
use dagmar_common::time::{BootTime, Now, WallTime};
use dagmar_proto::convert::{StartDecoder, lease_request, to_worker, worker_id_bytes};
use dagmar_proto::v1;
use dagmar_proto::v1::cluster_service_client::ClusterServiceClient;
use dagmar_proto::v1::run_service_client::RunServiceClient;
use dagmar_proto::v1::worker_service_client::WorkerServiceClient;
use dagmar_supervisor::clock;
use dagmar_worker_core::{Agent, AgentInput, AgentOutput, WorkerIdentity};
use serde_json::Value as Json;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnboundedReceiverStream;

/// How long idle workers are measured.
const IDLE_WINDOW: Duration = Duration::from_secs(30);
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
        return Err("usage: cluster FILE noop|chain|true|graph|idle COUNT".into());
    };
    let cluster = Cluster::read(Path::new(file))?;
    let count = count.parse()?;
    match &**benchmark {
        "noop" => noops(&cluster, count).await,
        "chain" => chain(&cluster, count).await,
        "true" => processes(&cluster, count).await,
        "graph" => graph(&cluster, count).await,
        "idle" => idle(&cluster, count).await,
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

/// Workers that have nothing to do, each with a connection of its own.
async fn idle(cluster: &Cluster, count: u32) -> Result<(), BoxError> {
    let status = async || -> Result<v1::GetStatusResponse, BoxError> {
        let mut service = ClusterServiceClient::new(cluster.connect().await?);
        Ok(service
            .get_status(v1::GetStatusRequest {})
            .await?
            .into_inner())
    };

    let coordinator = cluster.coordinators[0];
    let before = resident_kb(coordinator);
    let expected = status().await?.ready_worker_count + count;
    for number in 0..count {
        let connection = cluster.connect().await?;
        tokio::spawn(async move {
            if let Err(error) = run_worker(connection, number).await {
                eprintln!("worker {number} has ended: {error}");
            }
        });
    }

    while status().await?.ready_worker_count < expected {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let kb_per_worker = resident_kb(coordinator).saturating_sub(before) / u64::from(count);
    let first = status().await?.log_index;
    let used = cpu_time(coordinator);
    tokio::time::sleep(IDLE_WINDOW).await;
    let share = (cpu_time(coordinator) - used).as_secs_f64() / IDLE_WINDOW.as_secs_f64();
    let entries = status().await?.log_index - first;
    println!(
        "{:.1} % of one cpu, {kb_per_worker} KB a worker, {entries} log entries",
        share * 100.0
    );
    Ok(())
}

/// One worker without a host: its agent answers the coordinator.
async fn run_worker(connection: Connection, number: u32) -> Result<(), String> {
    let identity = WorkerIdentity {
        worker: WorkerId(u128::from(number) + 1),
        incarnation: Incarnation {
            number: clock::boot_us(),
            nonce: 1,
        },
        name: format!("idle-{number}"),
        cpu_millis: 1_000,
        binary_version: env!("CARGO_PKG_VERSION").to_owned(),
        protocol_version: PROTOCOL_VERSION,
        ..WorkerIdentity::default()
    };
    let (messages, requests) = tokio::sync::mpsc::unbounded_channel();
    let mut service = WorkerServiceClient::new(connection);
    tokio::spawn(hold_log_stream(service.clone(), identity.worker));
    let opened = service.lease(UnboundedReceiverStream::new(requests)).await;
    let mut responses = opened.map_err(|status| status.to_string())?.into_inner();
    let mut agent = Agent::new(identity);
    let stream = StreamNo(1);
    let mut inputs = vec![AgentInput::Connected {
        stream,
        local_session: None,
    }];
    let mut outputs = Vec::new();
    let mut starts = StartDecoder::default();
    loop {
        let now = Now {
            boot: BootTime(clock::boot_us()),
            wall: WallTime(clock::wall_us()),
        };
        agent.turn(now, &mut inputs, &mut outputs);
        for output in outputs.drain(..) {
            if let AgentOutput::Send { message, .. } = output {
                messages
                    .send(lease_request(message))
                    .map_err(|error| error.to_string())?;
            }
        }

        let sleep_micros = agent
            .next_wakeup()
            .unwrap_or(BootTime(u64::MAX))
            .0
            .saturating_sub(now.boot.0);
        tokio::select! {
            response = responses.message() => {
                let response = response.map_err(|status| status.to_string())?;
                let response = response.ok_or("the coordinator closed the stream")?;
                let message = to_worker(response, &mut starts).map_err(|error| error.to_string())?;
                inputs.push(AgentInput::Received { stream, message });
            }
            () = tokio::time::sleep(Duration::from_micros(sleep_micros)) => {}
        }
    }
}

/// Keeps the stream for output open, as a worker daemon does.
async fn hold_log_stream(mut service: WorkerServiceClient<Connection>, worker: WorkerId) {
    let hello = v1::StoreLogsRequest {
        worker_id: worker_id_bytes(worker),
        ..<_>::default()
    };
    let requests = tokio_stream::iter([hello]).chain(tokio_stream::pending());
    if let Ok(responses) = service.store_logs(requests).await {
        let mut responses = responses.into_inner();
        while let Ok(Some(_)) = responses.message().await {}
    }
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
