//! Figures of a cluster on this machine, over the network: small steps, large graphs, idle workers.
//!
//! `cluster FILE noop|chain|true|graph|idle COUNT`, with the `cluster.json` of `dagmar dev`.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use dagmar_client::connection::{self, Connection, Credentials, Places, Token};
use dagmar_common::graph::{
    EdgeKind, Function, Graph, NodeKind, Resources, SectionBuilder, Task, TaskCommand as Line,
    encode,
};
use dagmar_common::ids::{Incarnation, NodeNo, StreamNo, TaskNo, WorkerId};
use dagmar_common::lease::PROTOCOL;
use dagmar_common::time::{BootTime, Now, WallTime};
use dagmar_proto::convert::{StartDecoder, lease_request, to_worker, worker_id_bytes};
use dagmar_proto::v1;
use dagmar_proto::v1::cluster_service_client::ClusterServiceClient;
use dagmar_proto::v1::run_service_client::RunServiceClient;
use dagmar_proto::v1::worker_service_client::WorkerServiceClient;
use dagmar_supervisor::clock;
use dagmar_worker_core::{Agent, AgentInput, AgentOutput, Identity};
use serde_json::Value as Json;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnboundedReceiverStream;

/// The time in which idle workers are watched.
const WATCHED_FOR: Duration = Duration::from_secs(30);
/// Steps in each layer of a large graph.
const LAYER: u32 = 1_000;
/// The unit of processor times in `/proc`, on every Linux that we know.
const TICK: Duration = Duration::from_millis(10);

/// A running cluster of `dagmar dev`.
struct Cluster {
    places: Places,
    credentials: Credentials,
    coordinators: Vec<u64>,
    workers: Vec<u64>,
}

type Fault = Box<dyn std::error::Error>;

#[tokio::main]
async fn main() -> Result<(), Fault> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [file, what, count] = &arguments[..] else {
        return Err("usage: cluster FILE noop|chain|true|graph|idle COUNT".into());
    };
    let (cluster, count) = (Cluster::read(Path::new(file))?, count.parse()?);
    match &**what {
        "noop" => noops(&cluster, count).await,
        "chain" => chain(&cluster, count).await,
        "true" => processes(&cluster, count).await,
        "graph" => graph(&cluster, count).await,
        "idle" => idle(&cluster, count).await,
        other => Err(format!("no figure is called {other}").into()),
    }
}

impl Cluster {
    fn read(file: &Path) -> Result<Cluster, Fault> {
        let found: Json = serde_json::from_slice(&std::fs::read(file)?)?;
        let text = |value: &Json| value.as_str().unwrap_or_default().to_owned();
        let pids = |of: &str| {
            let all = found[of].as_array().into_iter().flatten();
            all.filter_map(|one| one["pid"].as_u64()).collect()
        };
        let coordinators = found["coordinators"].as_array().into_iter().flatten();
        let places: Vec<String> = coordinators.map(|one| text(&one["address"])).collect();
        Ok(Cluster {
            places: Places::parse(&places.join(","))?,
            credentials: Credentials::Token(Token::read(Path::new(&text(&found["token_file"])))?),
            coordinators: pids("coordinators"),
            workers: pids("workers"),
        })
    }

    async fn connect(&self) -> Result<Connection, Fault> {
        Ok(connection::connect_to_leader(&self.places, &self.credentials).await?)
    }

    /// Processor time of all coordinators and workers, and of this client.
    fn cpu(&self) -> Duration {
        let ours = u64::from(std::process::id());
        self.workers.iter().chain(&self.coordinators).chain([&ours]).map(|pid| cpu(*pid)).sum()
    }

    /// Submits steps with one function, and returns the id of the run.
    async fn submit(&self, function: Function, section: SectionBuilder) -> Result<String, Fault> {
        let task =
            Task { function, max_attempts: 1, resources: Resources::default(), ..Task::default() };
        let (tasks, sections) = (vec![task], vec![section.finish()]);
        let graph = Graph { name: "figures".into(), tasks, sections, ..Graph::default() }.finish();
        let request = v1::SubmitRunRequest {
            request_id: clock::boot_us().to_be_bytes().repeat(2),
            graph: encode(&graph).into(),
            ..v1::SubmitRunRequest::default()
        };
        let mut service =
            RunServiceClient::new(self.connect().await?).max_encoding_message_size(1 << 30);
        Ok(service.submit_run(request).await?.into_inner().run_id)
    }

    /// Runs independent steps, or a chain, to their end.
    async fn run(&self, function: Function, count: u32, is_chain: bool) -> Result<Took, Fault> {
        let mut section = SectionBuilder::default();
        for number in 0..count {
            let is_head = number == 0 || !is_chain;
            let node = section.node(&format!("t{number}"), NodeKind::Task(TaskNo(0)), is_head);
            if !is_head {
                section.edge(NodeNo(number - 1), EdgeKind::Next, node);
            }
        }
        let began = Instant::now();
        let run = self.submit(function, section).await?;
        let (submitted, mut last, mut hops) = (began.elapsed(), Instant::now(), Vec::new());
        let request = v1::WatchRunRequest { run_id: run, ..v1::WatchRunRequest::default() };
        let mut service = RunServiceClient::new(self.connect().await?);
        let mut changes = service.watch_run(request).await?.into_inner();
        while let Some(change) = changes.message().await? {
            hops.push(std::mem::replace(&mut last, Instant::now()).elapsed());
            if let Some(v1::watch_run_response::Change::Ended(ended)) = change.change {
                let took = Took { submitted, all: began.elapsed(), hops };
                let is_well = ended.status() == v1::RunStatus::Succeeded;
                return is_well.then_some(took).ok_or_else(|| "the run failed".into());
            }
        }
        Err("the stream ended before the run".into())
    }
}

/// Times of one run, as its client sees them.
struct Took {
    submitted: Duration,
    all: Duration,
    /// Times between two changes.
    hops: Vec<Duration>,
}

/// One step after the other: the wait between two of them.
async fn chain(cluster: &Cluster, count: u32) -> Result<(), Fault> {
    for _ in 0..3 {
        let mut hops = cluster.run(Function::Noop, count, true).await?.hops;
        hops.sort_unstable();
        let at = |share: f64| hops[(hops.len() as f64 * share) as usize].as_secs_f64() * 1e3;
        println!("{:.2} ms from step to step, p99 {:.2} ms", at(0.5), at(0.99));
    }
    Ok(())
}

/// Steps that the worker answers by itself: what remains is the way there and back.
async fn noops(cluster: &Cluster, count: u32) -> Result<(), Fault> {
    for _ in 0..3 {
        let before = cluster.cpu();
        let Took { submitted, all, .. } = cluster.run(Function::Noop, count, false).await?;
        let cpu = (cluster.cpu() - before).as_secs_f64() * 1e6 / f64::from(count);
        let (rate, submitted) = (f64::from(count) / all.as_secs_f64(), submitted.as_secs_f64());
        println!(
            "{rate:.0} steps/s, {cpu:.1} µs of processor time each; submitted in {submitted:.2} s"
        );
    }
    Ok(())
}

/// `/bin/true` through a worker and through xargs, in turn.
async fn processes(cluster: &Cluster, count: u32) -> Result<(), Fault> {
    for _ in 0..3 {
        let words = vec!["/bin/true".to_owned()];
        let took = cluster.run(Function::Process(Line::Words(words)), count, false).await?.all;
        let began = Instant::now();
        let line = format!("seq {count} | xargs -P $(nproc) -n 1 /bin/true");
        Command::new("sh").args(["-c", &line]).stdin(Stdio::null()).status()?;
        let (ours, theirs) = (took.as_secs_f64(), began.elapsed().as_secs_f64());
        println!("{ours:.2} s, xargs {theirs:.2} s: {:.2} × its rate", theirs / ours);
    }
    Ok(())
}

/// A graph in layers of 1,000 steps with three parents each: the time until its first step runs,
/// and the memory that it takes in each coordinator.
async fn graph(cluster: &Cluster, count: u32) -> Result<(), Fault> {
    let mut section = SectionBuilder::default();
    for number in 0..count {
        let node = section.node(&format!("t{number}"), NodeKind::Task(TaskNo(0)), true);
        let parents = (0..3).filter(|_| number >= LAYER).map(|place| {
            let above = number / LAYER - 1;
            above * LAYER + (number + place) % LAYER
        });
        parents.for_each(|parent| section.edge(NodeNo(parent), EdgeKind::Needs, node));
    }
    let before: Vec<u64> = cluster.coordinators.iter().copied().map(memory).collect();
    let dir = tempfile::tempdir()?;
    let mark = dir.path().join("first-step");
    let script = format!("touch {}; sleep 3600", mark.display());
    let (words, began) = (["sh", "-c", &script].map(str::to_owned).to_vec(), Instant::now());
    let run = cluster.submit(Function::Process(Line::Words(words)), section).await?;
    let submitted = began.elapsed().as_secs_f64();
    while std::fs::remove_file(&mark).is_err() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    println!("submitted in {submitted:.2} s, runs after {:.2} s", began.elapsed().as_secs_f64());
    for (pid, before) in cluster.coordinators.iter().zip(before) {
        let bytes = memory(*pid).saturating_sub(before) * 1024 / u64::from(count);
        println!("{bytes} bytes a step in coordinator {pid}");
    }
    let mut service = RunServiceClient::new(cluster.connect().await?);
    let request_id = clock::boot_us().to_be_bytes().repeat(2);
    let (run_id, reason) = (run, "measured".to_owned());
    let request = v1::CancelRunRequest { request_id, run_id, reason, skip_finalizers: false };
    service.cancel_run(request).await?;
    Ok(())
}

/// Workers that have nothing to do, each with a connection of its own.
async fn idle(cluster: &Cluster, count: u32) -> Result<(), Fault> {
    let status = async || -> Result<v1::GetStatusResponse, Fault> {
        let mut service = ClusterServiceClient::new(cluster.connect().await?);
        Ok(service.get_status(v1::GetStatusRequest {}).await?.into_inner())
    };
    let coordinator = cluster.coordinators[0];
    let (before, wanted) = (memory(coordinator), status().await?.ready_worker_count + count);
    for number in 0..count {
        let connection = cluster.connect().await?;
        tokio::spawn(async move {
            if let Err(fault) = work(connection, number).await {
                eprintln!("worker {number} has ended: {fault}");
            }
        });
    }
    while status().await?.ready_worker_count < wanted {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let each = memory(coordinator).saturating_sub(before) / u64::from(count);
    let (first, used) = (status().await?.log_index, cpu(coordinator));
    tokio::time::sleep(WATCHED_FOR).await;
    let share = (cpu(coordinator) - used).as_secs_f64() / WATCHED_FOR.as_secs_f64();
    let entries = status().await?.log_index - first;
    println!("{:.1} % of one cpu, {each} KB a worker, {entries} log entries", share * 100.0);
    Ok(())
}

/// One worker without a host: its agent answers the coordinator.
async fn work(connection: Connection, number: u32) -> Result<(), String> {
    let identity = Identity {
        worker: WorkerId(u128::from(number) + 1),
        incarnation: Incarnation { number: clock::boot_us(), nonce: 1 },
        name: format!("idle-{number}"),
        cpu_millis: 1_000,
        program: env!("CARGO_PKG_VERSION").to_owned(),
        protocol: PROTOCOL,
        ..Identity::default()
    };
    let (messages, requests) = tokio::sync::mpsc::unbounded_channel();
    let mut service = WorkerServiceClient::new(connection);
    tokio::spawn(upload(service.clone(), identity.worker));
    let opened = service.lease(UnboundedReceiverStream::new(requests)).await;
    let mut responses = opened.map_err(|status| status.to_string())?.into_inner();
    let (mut agent, stream) = (Agent::new(identity), StreamNo(1));
    let mut inputs = vec![AgentInput::Connected { stream, born_ready: None }];
    let (mut outputs, mut starts) = (Vec::new(), StartDecoder::default());
    loop {
        let now = Now { boot: BootTime(clock::boot_us()), wall: WallTime(clock::wall_us()) };
        agent.turn(now, &mut inputs, &mut outputs);
        for output in outputs.drain(..) {
            if let AgentOutput::Send { message, .. } = output {
                messages.send(lease_request(message)).map_err(|fault| fault.to_string())?;
            }
        }
        let wakes = agent.wakes_at().unwrap_or(BootTime(u64::MAX)).0.saturating_sub(now.boot.0);
        tokio::select! {
            response = responses.message() => {
                let response = response.map_err(|status| status.to_string())?;
                let response = response.ok_or("the coordinator closed the stream")?;
                let message = to_worker(response, &mut starts).map_err(|it| it.to_string())?;
                inputs.push(AgentInput::Received { stream, message });
            }
            () = tokio::time::sleep(Duration::from_micros(wakes)) => {}
        }
    }
}

/// Keeps the stream for output open, as a worker daemon does.
async fn upload(mut service: WorkerServiceClient<Connection>, worker: WorkerId) {
    let hello = v1::StoreLogsRequest { worker_id: worker_id_bytes(worker), ..<_>::default() };
    let requests = tokio_stream::iter([hello]).chain(tokio_stream::pending());
    if let Ok(responses) = service.store_logs(requests).await {
        let mut responses = responses.into_inner();
        while let Ok(Some(_)) = responses.message().await {}
    }
}

/// Processor time of a process and of its children that have ended.
fn cpu(pid: u64) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let fields = stat.rsplit_once(") ").map_or("", |(_, rest)| rest).split(' ');
    let ticks: u32 = fields.skip(11).take(4).filter_map(|field| field.parse::<u32>().ok()).sum();
    TICK * ticks
}

/// Resident memory in KB.
fn memory(pid: u64) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}
