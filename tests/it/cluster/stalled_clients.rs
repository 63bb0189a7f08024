//! Clients that open streams and then neither read nor send: everybody else is still served.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use dagmar_client::connection::{Connection, Token, authorized};
use dagmar_common::ids::Digest;
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_client::BlobServiceClient;
use dagmar_proto::v1::run_service_client::RunServiceClient;
use serde_json::json;
use tokio::runtime::Runtime;
use tokio_stream::StreamExt;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status, Streaming};

use crate::support::assertions::succeeds;
use crate::support::cluster::{Cluster, IDLE, Settings};
use crate::support::dev_cluster::DevCluster;
use crate::support::project::{CommandOutput, TestProject, until};

/// More than the default number of Tokio's blocking threads.
const FLOOD: usize = 600;

/// The stream quota of a user or an API client.
const STREAMS_MAX: usize = 200;

static BLOB: [u8; 64 << 10] = [7; 64 << 10];

/// A gRPC client that chooses the token of each call.
pub struct Grpc {
    runtime: Runtime,
    address: String,
}

impl Grpc {
    pub fn at(address: &str) -> Grpc {
        Grpc { runtime: Runtime::new().expect("threads start"), address: address.to_owned() }
    }

    /// Opens a connection on which an unread stream blocks no other.
    pub fn connect(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address)).expect("a URL");
        let endpoint =
            endpoint.initial_stream_window_size(64 << 10).initial_connection_window_size(1 << 30);
        self.wait(endpoint.connect()).expect("the coordinator listens")
    }

    #[track_caller]
    pub fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        let bounded = async { tokio::time::timeout(Duration::from_secs(60), future).await };
        self.runtime.block_on(bounded).expect("the coordinator answers")
    }

    pub fn watch(&self, connection: Connection) -> Streaming<v1::WatchRunResponse> {
        let request = v1::WatchRunRequest { run_id: "r".to_owned(), ..<_>::default() };
        let opened = self.wait(RunServiceClient::new(connection).watch_run(request));
        opened.expect("the run can be watched").into_inner()
    }

    fn logs(&self, connection: Connection) -> Streaming<v1::ReadLogsResponse> {
        let request = v1::ReadLogsRequest { run_id: "r".into(), follow: true, ..<_>::default() };
        let opened = self.wait(RunServiceClient::new(connection).read_logs(request));
        opened.expect("the run can be followed").into_inner()
    }

    /// Reads a stream to its end.
    pub fn drain<M>(&self, mut stream: Streaming<M>) -> Result<(), Status> {
        while self.wait(stream.message())?.is_some() {}
        Ok(())
    }

    fn put_blob(&self, connection: Connection) {
        let pieces = tokio_stream::iter([piece(true)]);
        self.wait(BlobServiceClient::new(connection).put_blobs(pieces)).expect("it is stored");
    }

    /// Asks for far more than all buffers hold.
    fn download(&self, connection: Connection) -> Result<Streaming<v1::BlobChunk>, Status> {
        let request = v1::GetBlobsRequest { digests: vec![piece(true).digest; 200] };
        self.wait(BlobServiceClient::new(connection).get_blobs(request)).map(Response::into_inner)
    }
}

pub fn with_token(channel: &Channel, token: &str) -> Connection {
    authorized(channel.clone(), Token::new(token))
}

pub fn viewer(dagmar: impl Fn(&[&str]) -> CommandOutput, name: &str) -> String {
    let made = dagmar(&["token", "create", "viewer", "--for", name, "--quiet"]);
    assert_eq!(made.code, Some(0), "{made:?}");
    made.out.trim().to_owned()
}

/// The address of a coordinator with this role.
pub fn address_of(three: &DevCluster, role: &str) -> String {
    let (first, _) = three.coordinator("coordinator-1");
    until("a coordinator has the role", || {
        let listed = three.dagmar(&["cluster", "members"], &first).out;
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
    stream.write_all(request.as_bytes()).expect("the server reads");
    stream.set_read_timeout(Some(Duration::from_secs(60))).expect("it is a socket");
    stream
}

fn piece(is_last: bool) -> v1::BlobChunk {
    v1::BlobChunk { digest: Digest::of(&BLOB).0.to_vec(), data: BLOB.to_vec(), is_last }
}

async fn stalled_upload(connection: Connection) -> Result<(), Status> {
    let pieces = tokio_stream::iter([piece(false)]).chain(tokio_stream::pending());
    BlobServiceClient::new(connection).put_blobs(pieces).await.map(drop)
}

/// The entries of a directory of the coordinator's process in `/proc`.
fn of_coordinator(project: &TestProject, directory: &str) -> Vec<std::path::PathBuf> {
    let entries =
        fs::read_dir(format!("/proc/{}/{directory}", project.processes_of("coordinator")[0]));
    entries.expect("it runs").flatten().map(|entry| entry.path()).collect()
}

fn uploads(project: &TestProject) -> usize {
    project.names("c/blobs").iter().filter(|name| name.starts_with("new-")).count()
}

#[test]
fn unread_downloads_of_a_viewer_hold_up_nobody_else() {
    let cluster = Cluster::with("steps: {a: {command: cat pipeline.yaml}}");
    let [eve, anna] = ["eve", "anna"].map(|name| viewer(|line| cluster.dagmar(line), name));
    let grpc = Grpc::at(&cluster.address);
    let channels = [(); 4].map(|()| grpc.connect());
    grpc.put_blob(with_token(&channels[0], &cluster.project.read("c/token")));
    let flood = (0..FLOOD).map(|number| grpc.download(with_token(&channels[number % 4], &eve)));
    let flood: Vec<_> = flood.collect();
    succeeds(cluster.dagmar(&["run"]));
    let refused = flood.iter().filter_map(|opened| opened.as_ref().err());
    let refused = refused.filter(|status| status.code() == Code::ResourceExhausted);
    assert_eq!(refused.count(), FLOOD - STREAMS_MAX);
    let download = |token| grpc.download(with_token(&channels[0], token));
    grpc.drain(download(&anna).expect("the limit is for each caller")).expect("all of it comes");
    let json = |method| std::io::read_to_string(post(&cluster.address, &eve, method, "{}"));
    assert!(json("BlobService/GetBlobs").expect("an answer").starts_with("HTTP/1.1 429"));
    assert!(json("RunService/ListRuns").expect("an answer").starts_with("HTTP/1.1 200"));
    drop(flood);
    until("the quota is free again", || download(&eve).ok());
}

#[test]
fn stalled_uploads_and_idle_followers_take_no_thread_from_others_and_leave_none() {
    let cluster = Cluster::with(IDLE);
    succeeds(cluster.dagmar(&["run", "--detach", "--run-id", "r"]));
    let (grpc, token) = (Grpc::at(&cluster.address), cluster.project.read("c/token"));
    let connections = [(); 4].map(|()| with_token(&grpc.connect(), &token));
    let threads = |name: &str| {
        let tasks = of_coordinator(&cluster.project, "task").into_iter();
        let names = tasks.filter_map(|task| fs::read_to_string(task.join("comm")).ok());
        names.filter(|it| it.trim() == name).count()
    };
    let followers = (grpc.watch(connections[0].clone()), grpc.logs(connections[0].clone()));
    until("they have threads", || (threads("watch") + threads("logs") == 2).then_some(()));
    drop(followers);
    let left = || threads("watch") + threads("logs") + threads("relay");
    until("their threads end, although the run is idle", || (left() == 0).then_some(()));
    for number in 0..FLOOD {
        grpc.runtime.spawn(stalled_upload(connections[number % 4].clone()));
    }
    until("all uploads have begun", || (uploads(&cluster.project) == FLOOD).then_some(()));
    succeeds(cluster.dagmar(&["approve", "r/ask"]));
    succeeds(cluster.dagmar(&["wait", "r"]));
}

#[test]
fn stalled_streams_end_and_idle_ones_stay() {
    let variables = vec![("DAGMAR_STALL_TIMEOUT".to_owned(), "3s".to_owned())];
    let settings = Settings { variables, ..Settings::default() };
    let cluster = Cluster::with_settings(TestProject::with(IDLE), settings);
    succeeds(cluster.dagmar(&["run", "--detach", "--run-id", "r"]));
    let (grpc, token) = (Grpc::at(&cluster.address), cluster.project.read("c/token"));
    let connection = with_token(&grpc.connect(), &token);
    grpc.put_blob(connection.clone());
    let (changes, logs) = (grpc.watch(connection.clone()), grpc.logs(connection.clone()));
    let download = grpc.download(connection.clone()).expect("it begins");
    // The hash of the blob in base64.
    let digests = json!({ "digests": vec!["B9y20RoDYkgxUTZy/9uE1rFzD1TpCqrORE/jqOqbIWM="; 2_000] })
        .to_string();
    let mut over_http = post(&cluster.address, token.trim(), "BlobService/GetBlobs", &digests);
    let mut status = [0; 12];
    over_http.read_exact(&mut status).expect("it begins");
    assert_eq!(&status, b"HTTP/1.1 200");
    let refused = grpc.wait(stalled_upload(connection)).expect_err("the upload is ended");
    assert!(refused.message().contains("neither sent nor read"), "{refused:?}");
    assert_eq!(uploads(&cluster.project), 0);
    // A write fails once the coordinator has closed the connection.
    until("the unread connection is closed", || over_http.write_all(b"\r\n").err());
    let ended = grpc.drain(download).expect_err("the download is ended");
    assert_eq!(ended.code(), Code::Unavailable, "{ended:?}");
    succeeds(cluster.dagmar(&["approve", "r/ask"]));
    grpc.drain(changes).expect("the stream has waited for the run");
    grpc.drain(logs).expect("the stream has waited for the run");
}

#[test]
fn unread_streams_through_a_follower_hold_up_no_other_forwarded_call() {
    let three = DevCluster::with("steps: {a: {command: 'yes $(printf %01000d 0) | head -n 4000'}}");
    let follower = address_of(&three, "follower");
    let dagmar = |line: &[&str]| three.dagmar(line, &follower);
    succeeds(dagmar(&["run", "--run-id", "r"]));
    let [eve, anna] = ["eve", "anna"].map(|name| viewer(dagmar, name));
    let grpc = Grpc::at(&follower);
    let channel = grpc.connect();
    // Four on each connection to the leader, which is more than its default window.
    let _unread: Vec<_> = (0..64).map(|_| grpc.logs(with_token(&channel, &eve))).collect();
    for _ in 0..3 {
        grpc.drain(grpc.logs(with_token(&channel, &anna))).expect("all output comes");
    }
}
