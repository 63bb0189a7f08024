//! Daemons with 1 GB each, an attacker in the namespace `red`, and a bystander in `blue`.

use std::convert::Infallible;
use std::fs;
use std::future::poll_fn;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::MutexGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use dagmar_api::client::connection::{Connection, LocalToken, authorized};
use dagmar_proto::rules::{MethodRule, Scope};
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_client::BlobServiceClient;
use dagmar_types::ids::Digest;
use dagmar_types::namespace::NAMESPACE_HEADER;
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use tokio::runtime::Runtime;
use tokio_stream::StreamExt as _;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service as _, http};
use tonic::transport::Endpoint;

use crate::out_of_memory::{MemoryCgroup, oom_killer};
use crate::support::assertions::assert_success;
use crate::support::cluster::Cluster;
use crate::support::isolation::cluster;
use crate::support::project::{CommandOutput, RunningCommand, wait_until};
use crate::tools::require_root;

const MEMORY_BYTES: u64 = 1_000_000_000;
/// Longer than a request waits for memory.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// An unoptimised daemon can compute for a minute before an attack has used up a budget.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

pub struct Arena {
    runtime: Runtime,
    pub cluster: Cluster,
    /// The API token of an admin of `red`.
    pub attacker: String,
    local_token: String,
    /// After the cluster, since only an empty cgroup can be removed.
    _cgroups: [MemoryCgroup; 2],
    _alone: MutexGuard<'static, ()>,
}

impl Arena {
    pub fn start() -> Arena {
        require_root();
        let alone = oom_killer();
        // The default of a coordinator that has its memory limit from the start.
        let variables = [("PATH", "/usr/bin:/bin"), ("DAGMAR_STATE_LIMIT", "400MB")];
        let cluster = cluster(&["--task-user", "65534"], &variables);

        let cgroups = ["coordinator", "worker"].map(|daemon| {
            let cgroup = MemoryCgroup::with_limit(daemon, MEMORY_BYTES);
            let pid = cluster.project.processes_of(daemon)[0];
            fs::write(cgroup.0.join("cgroup.procs"), pid.to_string()).expect("root may move it");
            cgroup
        });

        assert_success(cluster.dagmar(&["namespace", "create", "red", "--cpus", "1"]));
        assert_success(cluster.dagmar(&["namespace", "create", "blue"]));
        cluster
            .project
            .write("bystander.yaml", "steps: {one: {command: 'true'}}");
        Arena {
            runtime: Runtime::new().expect("threads start"),
            attacker: create_token(&cluster, "eve"),
            local_token: cluster.project.read("c/token").trim().to_owned(),
            cluster,
            _cgroups: cgroups,
            _alone: alone,
        }
    }

    /// Runs one-step pipelines in `blue` during the attack and after it. All of them must succeed,
    /// and both daemons must survive.
    pub fn withstand(mut self, attack: impl FnOnce(&Arena) + Send) {
        let is_over = AtomicBool::new(false);
        let outcome = std::thread::scope(|scope| {
            let attack = scope.spawn(|| attack(&self));
            let bystander = scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    self.run_bystander();
                }
            });
            let attacked = attack.join();
            is_over.store(true, Ordering::Relaxed);
            attacked.and(bystander.join())
        });

        for daemon in [&mut self.cluster.coordinator, &mut self.cluster.worker] {
            if let Some(dead) = daemon.take_if(|daemon| daemon.has_exited()) {
                panic!("a daemon has died: {:?}", dead.wait());
            }
        }
        assert!(outcome.is_ok(), "see the panic above");
        self.run_bystander();
    }

    pub fn run_bystander(&self) {
        assert_success(
            self.cluster
                .dagmar(&["run", "bystander.yaml", "--namespace", "blue"]),
        );
    }

    /// Runs a command in `red`.
    pub fn dagmar(&self, arguments: &[&str]) -> CommandOutput {
        let mut command = self.cluster.project.command(arguments);
        command.args(["--namespace", "red", "--on", &self.cluster.address]);
        RunningCommand::start(command).wait_with_timeout(COMMAND_TIMEOUT)
    }

    /// The least trusted caller that a method admits. None is anonymous.
    pub fn token_for(&self, rule: &MethodRule) -> Option<&str> {
        match rule.scope {
            Scope::Public => None,
            Scope::Namespace if rule.role.is_some() => Some(&self.attacker),
            _ => Some(&self.local_token),
        }
    }

    /// Opens a connection on which an unread response blocks no other.
    pub fn connect(&self, token: Option<&str>) -> Connection {
        let url = format!("http://{}", self.cluster.address);
        let endpoint = Endpoint::from_shared(url).expect("a URL");
        let endpoint = endpoint
            .initial_stream_window_size(64 << 10)
            .initial_connection_window_size(1 << 30);
        let channel = self
            .runtime
            .block_on(endpoint.connect())
            .expect("the coordinator listens");
        let connection = authorized(channel, token.and_then(LocalToken::new));
        connection.in_namespace(&"red".parse().expect("a valid name"))
    }

    /// Sends one message in each of several concurrent calls, and reads only the headers.
    pub fn flood(
        &self,
        connection: &Connection,
        path: &str,
        message: &[u8],
        calls: usize,
    ) -> Vec<http::Response<Body>> {
        let framed = framed(message);
        let spawn = |_| {
            let call = send(
                connection.clone(),
                path.to_owned(),
                Body::new(Full::new(framed.clone())),
            );
            self.runtime
                .spawn(async { tokio::time::timeout(CALL_TIMEOUT, call).await })
        };
        let calls: Vec<_> = (0..calls).map(spawn).collect();

        let mut responses = Vec::new();
        for call in calls {
            let response = self.runtime.block_on(call).expect("no panic");
            let response = response.expect("the coordinator answers in time");
            responses.push(response.unwrap_or_else(|error| panic!("{path}: {error:?}")));
        }
        responses
    }

    /// The error with which a call fails before its first message.
    pub fn call(&self, connection: &Connection, path: &str, message: &[u8]) -> Option<Status> {
        Status::from_header_map(self.flood(connection, path, message, 1)[0].headers())
    }

    /// Sends all but the last byte of a message in each call, and never the rest. Returns when the
    /// coordinator has refused all but `held_max` of them.
    pub fn stall(&self, token: &str, path: &str, message: &[u8], calls: usize, held_max: usize) {
        let connection = self.connect(Some(token));
        let framed = framed(message);
        let spawn = |_| {
            let sent = Frame::data(framed.slice(..framed.len() - 1));
            let frames = tokio_stream::once(Ok::<_, Infallible>(sent));
            let body = Body::new(StreamBody::new(frames.chain(tokio_stream::pending())));
            self.runtime
                .spawn(send(connection.clone(), path.to_owned(), body))
        };

        let calls: Vec<_> = (0..calls).map(spawn).collect();
        wait_until("the excess is refused", || {
            let held = calls.iter().filter(|call| !call.is_finished()).count();
            (held <= held_max).then_some(())
        });
    }

    /// The whole HTTP response to a call in JSON.
    pub fn post(&self, rule: &MethodRule, json: &str) -> String {
        let address = &self.cluster.address;
        let authorization = self
            .token_for(rule)
            .map(|token| format!("authorization: Bearer {token}\r\n"));
        let request = format!(
            "POST {} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n{NAMESPACE_HEADER}: red\r\n\
             content-type: application/json\r\n{}content-length: {}\r\n\r\n{json}",
            rule.path,
            authorization.unwrap_or_default(),
            json.len()
        );
        let mut stream = TcpStream::connect(address).expect("the coordinator listens");
        stream
            .set_read_timeout(Some(CALL_TIMEOUT))
            .expect("it is a socket");

        // The coordinator need not read all of a request that it refuses.
        let _ = stream.write_all(request.as_bytes());
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response);
        String::from_utf8_lossy(&response).into_owned()
    }

    /// Stores a blob in `red`.
    pub fn upload(&self, content: &[u8]) -> Digest {
        let digest = Digest::of(content);
        let parts = content
            .chunks(1 << 20)
            .map(|part| (part, false))
            .chain([(&[][..], true)]);
        let chunks = parts.map(|(data, is_last)| v1::BlobChunk {
            digest: digest.0.to_vec(),
            data: data.to_vec(),
            is_last,
        });
        let chunks = tokio_stream::iter(chunks.collect::<Vec<_>>());
        let mut service = BlobServiceClient::new(self.connect(Some(&self.attacker)));
        self.runtime
            .block_on(service.put_blobs(chunks))
            .expect("it is stored");
        digest
    }
}

/// The API token of a new admin of `red`.
pub fn create_token(cluster: &Cluster, name: &str) -> String {
    let output = cluster.dagmar(&[
        "token",
        "create",
        "admin",
        "--for",
        name,
        "-q",
        "--namespace",
        "red",
    ]);
    assert_eq!(output.code, Some(0), "{output:?}");
    output.out.trim().to_owned()
}

fn framed(message: &[u8]) -> Bytes {
    [&[0], &(message.len() as u32).to_be_bytes()[..], message]
        .concat()
        .into()
}

async fn send(
    mut connection: Connection,
    path: String,
    body: Body,
) -> Result<http::Response<Body>, tonic::transport::Error> {
    let request = http::Request::post(path).header("content-type", "application/grpc");
    poll_fn(|context| connection.poll_ready(context)).await?;
    connection
        .call(request.body(body).expect("a valid request"))
        .await
}
