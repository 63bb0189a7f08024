//! Clients that open streams and then neither read nor send: everybody else is still served.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use dagmar_api::client::connection::{Connection, LocalToken, authorized};
use dagmar_proto::transport::Streaming;
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_client::BlobServiceClient;
use dagmar_proto::v1::run_service_client::RunServiceClient;
use dagmar_types::ids::Digest;
use serde_json::json;
use tokio::runtime::Runtime;
use tokio_stream::StreamExt;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

use crate::support::assertions::assert_success;
use crate::support::cluster::{Cluster, ClusterSettings, IDLE_PIPELINE};
use crate::support::dev_cluster::DevCluster;
use crate::support::project::{CommandOutput, TestProject, wait_until};

/// More than the default number of Tokio's blocking threads.
const FLOOD: usize = 600;

/// The stream quota of a user or an API client.
const STREAMS_MAX: usize = 200;

static BLOB: [u8; 64 << 10] = [7; 64 << 10];

/// A gRPC client that chooses the token of each call.
pub struct GrpcClient {
    runtime: Runtime,
    address: String,
}

impl GrpcClient {
    pub fn new(address: &str) -> GrpcClient {
        GrpcClient {
            runtime: Runtime::new().expect("threads start"),
            address: address.to_owned(),
        }
    }

    /// Opens a connection on which an unread stream blocks no other.
    pub fn connect(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address)).expect("a URL");
        let endpoint = endpoint
            .initial_stream_window_size(64 << 10)
            .initial_connection_window_size(1 << 30);
        self.block_on(endpoint.connect())
            .expect("the coordinator listens")
    }

    #[track_caller]
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let bounded = async { tokio::time::timeout(Duration::from_secs(60), future).await };
        self.runtime
            .block_on(bounded)
            .expect("the coordinator answers")
    }

    pub fn watch(&self, connection: Connection) -> Streaming<v1::WatchRunResponse> {
        let request = v1::WatchRunRequest {
            run_id: "r".to_owned(),
            ..<_>::default()
        };
        let opened = self.block_on(RunServiceClient::new(connection).watch_run(request));
        opened.expect("the run can be watched").into_inner()
    }

    fn logs(&self, connection: Connection) -> Streaming<v1::ReadLogsResponse> {
        let request = v1::ReadLogsRequest {
            run_id: "r".into(),
            follow: true,
            ..<_>::default()
        };
        let opened = self.block_on(RunServiceClient::new(connection).read_logs(request));
        opened.expect("the run can be followed").into_inner()
    }

    /// Reads a stream to its end.
    pub fn drain<M>(&self, mut stream: Streaming<M>) -> Result<(), Status> {
        while self.block_on(stream.message())?.is_some() {}
        Ok(())
    }

    fn put_blob(&self, connection: Connection) {
        let chunks = tokio_stream::iter([chunk(true)]);
        self.block_on(BlobServiceClient::new(connection).put_blobs(chunks))
            .expect("it is stored");
    }

    /// Asks for far more than all buffers hold.
    fn download(&self, connection: Connection) -> Result<Streaming<v1::BlobChunk>, Status> {
        let request = v1::GetBlobsRequest {
            digests: vec![chunk(true).digest; 200],
        };
        self.block_on(BlobServiceClient::new(connection).get_blobs(request))
            .map(Response::into_inner)
    }
}

pub fn with_token(channel: &Channel, token: &str) -> Connection {
    authorized(channel.clone(), LocalToken::new(token))
}

pub fn create_viewer_token(dagmar: impl Fn(&[&str]) -> CommandOutput, name: &str) -> String {
    let output = dagmar(&["token", "create", "viewer", "--for", name, "--quiet"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    output.out.trim().to_owned()
}

/// The address of a coordinator with this role.
pub fn address_of(cluster: &DevCluster, role: &str) -> String {
    let (first, _) = cluster.coordinator("coordinator-1");
    wait_until("a coordinator has the role", || {
        let listed = cluster.dagmar(&["cluster", "members"], &first).out;
        let line = listed.lines().find(|line| line.contains(role))?;
        line.split_whitespace().next().map(str::to_owned)
    })
}

/// Sends a call in JSON over HTTP/1.1, and reads nothing.
pub fn post(address: &str, token: &str, method: &str, body: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).expect("the server listens");
    let request = format!(
        "POST /dagmar.v1.{method} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\
         content-type: application/json\r\nauthorization: Bearer {token}\r\n\
         content-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream
        .write_all(request.as_bytes())
        .expect("the server reads");
    stream
        .set_read_timeout(Some(Duration::from_secs(60)))
        .expect("it is a socket");
    stream
}

fn chunk(is_last: bool) -> v1::BlobChunk {
    v1::BlobChunk {
        digest: Digest::of(&BLOB).0.to_vec(),
        data: BLOB.to_vec(),
        is_last,
    }
}

async fn stalled_upload(connection: Connection) -> Result<(), Status> {
    let chunks = tokio_stream::iter([chunk(false)]).chain(tokio_stream::pending());
    BlobServiceClient::new(connection)
        .put_blobs(chunks)
        .await
        .map(drop)
}

/// The entries of a directory of the coordinator's process in `/proc`.
fn coordinator_proc_entries(project: &TestProject, directory: &str) -> Vec<std::path::PathBuf> {
    let entries = fs::read_dir(format!(
        "/proc/{}/{directory}",
        project.processes_of("coordinator")[0]
    ));
    entries
        .expect("it runs")
        .flatten()
        .map(|entry| entry.path())
        .collect()
}

fn uploads(project: &TestProject) -> usize {
    project
        .list("c/blobs")
        .iter()
        .filter(|name| name.starts_with("new-"))
        .count()
}

#[test]
fn unread_downloads_of_a_viewer_block_no_other_client() {
    // On a slow machine, the default would end the first downloads before the last one starts.
    let variables = vec![("DAGMAR_STALL_TIMEOUT".to_owned(), "1h".to_owned())];
    let settings = ClusterSettings {
        variables,
        ..ClusterSettings::default()
    };
    let project = TestProject::with("steps: {a: {command: cat pipeline.yaml}}");
    let cluster = Cluster::with_settings(project, settings);
    let [eve, anna] =
        ["eve", "anna"].map(|name| create_viewer_token(|line| cluster.dagmar(line), name));
    let grpc = GrpcClient::new(&cluster.address);
    let channels = [(); 4].map(|()| grpc.connect());
    grpc.put_blob(with_token(&channels[0], &cluster.project.read("c/token")));
    let flood = (0..FLOOD).map(|number| grpc.download(with_token(&channels[number % 4], &eve)));
    let flood: Vec<_> = flood.collect();
    assert_success(cluster.dagmar(&["run"]));

    let refused = flood.iter().filter_map(|opened| opened.as_ref().err());
    let refused = refused.filter(|status| status.code() == Code::ResourceExhausted);
    assert_eq!(refused.count(), FLOOD - STREAMS_MAX);

    let download = |token| grpc.download(with_token(&channels[0], token));
    grpc.drain(download(&anna).expect("the limit is for each caller"))
        .expect("all of it comes");
    let json = |method| std::io::read_to_string(post(&cluster.address, &eve, method, "{}"));
    assert!(
        json("BlobService/GetBlobs")
            .expect("an answer")
            .starts_with("HTTP/1.1 429")
    );
    assert!(
        json("RunService/ListRuns")
            .expect("an answer")
            .starts_with("HTTP/1.1 200")
    );

    drop(flood);
    wait_until("the quota is free again", || download(&eve).ok());
}

#[test]
fn stalled_uploads_and_idle_followers_neither_exhaust_nor_leak_threads() {
    let cluster = Cluster::with(IDLE_PIPELINE);
    assert_success(cluster.dagmar(&["run", "--detach", "--run-id", "r"]));
    let grpc = GrpcClient::new(&cluster.address);
    let token = cluster.project.read("c/token");
    let connections = [(); 4].map(|()| with_token(&grpc.connect(), &token));
    let threads = |name: &str| {
        let tasks = coordinator_proc_entries(&cluster.project, "task").into_iter();
        let names = tasks.filter_map(|task| fs::read_to_string(task.join("comm")).ok());
        names.filter(|thread| thread.trim() == name).count()
    };

    let followers = (
        grpc.watch(connections[0].clone()),
        grpc.logs(connections[0].clone()),
    );
    wait_until("they have threads", || {
        (threads("watch") + threads("logs") == 2).then_some(())
    });
    drop(followers);
    let remaining = || threads("watch") + threads("logs") + threads("relay");
    wait_until("their threads end, although the run is idle", || {
        (remaining() == 0).then_some(())
    });
    for number in 0..FLOOD {
        grpc.runtime
            .spawn(stalled_upload(connections[number % 4].clone()));
    }

    wait_until("all uploads have started", || {
        (uploads(&cluster.project) == FLOOD).then_some(())
    });
    assert_success(cluster.dagmar(&["approve", "r/ask"]));
    assert_success(cluster.dagmar(&["wait", "r"]));
}

#[test]
fn stalled_streams_time_out_and_idle_ones_do_not() {
    let variables = vec![("DAGMAR_STALL_TIMEOUT".to_owned(), "3s".to_owned())];
    let settings = ClusterSettings {
        variables,
        ..ClusterSettings::default()
    };
    let cluster = Cluster::with_settings(TestProject::with(IDLE_PIPELINE), settings);
    assert_success(cluster.dagmar(&["run", "--detach", "--run-id", "r"]));

    let grpc = GrpcClient::new(&cluster.address);
    let token = cluster.project.read("c/token");
    let connection = with_token(&grpc.connect(), &token);
    grpc.put_blob(connection.clone());
    let changes = grpc.watch(connection.clone());
    let logs = grpc.logs(connection.clone());
    let download = grpc.download(connection.clone()).expect("it starts");

    // The hash of the blob in base64.
    let digests = json!({ "digests": vec!["B9y20RoDYkgxUTZy/9uE1rFzD1TpCqrORE/jqOqbIWM="; 2_000] })
        .to_string();
    let mut over_http = post(
        &cluster.address,
        token.trim(),
        "BlobService/GetBlobs",
        &digests,
    );
    let mut status = [0; 12];
    over_http.read_exact(&mut status).expect("it starts");
    assert_eq!(&status, b"HTTP/1.1 200");

    let refused = grpc
        .block_on(stalled_upload(connection))
        .expect_err("the upload is ended");
    assert!(
        refused.message().contains("sent and read nothing"),
        "{refused:?}"
    );
    assert_eq!(uploads(&cluster.project), 0);

    // A write fails once the coordinator has closed the connection.
    wait_until("the unread connection is closed", || {
        over_http.write_all(b"\r\n").err()
    });
    let ended = grpc.drain(download).expect_err("the download is ended");
    assert_eq!(ended.code(), Code::Unavailable, "{ended:?}");
    assert_success(cluster.dagmar(&["approve", "r/ask"]));

    grpc.drain(changes)
        .expect("the stream has waited for the run");
    grpc.drain(logs).expect("the stream has waited for the run");
}

#[test]
fn unread_streams_through_a_follower_block_no_other_forwarded_call() {
    let cluster =
        DevCluster::with("steps: {a: {command: 'yes $(printf %01000d 0) | head -n 4000'}}");
    let follower = address_of(&cluster, "follower");
    let dagmar = |line: &[&str]| cluster.dagmar(line, &follower);
    assert_success(dagmar(&["run", "--run-id", "r"]));

    let [eve, anna] = ["eve", "anna"].map(|name| create_viewer_token(dagmar, name));
    let grpc = GrpcClient::new(&follower);
    let channel = grpc.connect();

    // Four on each connection to the leader, which is more than its default window.
    let _unread: Vec<_> = (0..64)
        .map(|_| grpc.logs(with_token(&channel, &eve)))
        .collect();
    for _ in 0..3 {
        grpc.drain(grpc.logs(with_token(&channel, &anna)))
            .expect("all output comes");
    }
}
