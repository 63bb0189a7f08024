//! Files of steps in a shared store: a directory, the coordinator's memory, a bucket with faults.

use std::collections::{BTreeSet, VecDeque};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::catalog::artifacts::{PIPELINE, check_sum};
use crate::support::cluster::{Cluster, Settings};
use crate::support::project::{RunningCommand, TestProject, until};
use crate::support::servers::Server;
use crate::support::strace::skip;

/// Longer than a client waits for a silent store.
const SILENCE: Duration = Duration::from_secs(12);

/// A fault of the proxy: the next request is not simply passed on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Busy,
    /// The answer ends in the middle.
    Cut,
    Silent,
    /// The object is not visible yet.
    Missing,
    Denied,
    /// The credentials were right once.
    Expired,
}

/// The answer of Amazon's servers to credentials that have expired.
const EXPIRED: &str = "<Error><Code>ExpiredToken</Code><Message>The provided token has expired.\
                       </Message></Error>";

/// The state of the proxy.
#[derive(Debug, Default)]
struct Proxy {
    /// The faults of the next requests.
    faults: Mutex<VecDeque<Fault>>,
    /// Until this is false again, the credentials of all hosts have expired.
    has_expired: AtomicBool,
    /// The requests that pass before the server gets only half of one blob; 0: all pass.
    halves_after: AtomicU32,
    /// Blobs that begin with `held` wait for this lock.
    gate: Mutex<()>,
    /// The contents of all such blobs so far.
    held: Mutex<BTreeSet<Vec<u8>>>,
    passed: AtomicU32,
    expired: AtomicU32,
}

impl Proxy {
    fn fault(&self) -> Option<Fault> {
        if self.has_expired.load(Ordering::Relaxed) {
            return Some(Fault::Expired);
        }
        self.faults.lock().expect("no test broke it").pop_front()
    }

    /// Cuts a blob on its way to the server if the time has come, and returns the head that fits.
    fn halve(&self, head: String, body: &mut Vec<u8>) -> String {
        let passed = self.passed.load(Ordering::Relaxed);
        let take = |after| (1..=passed).contains(&after).then_some(0);
        let is_due = || self.halves_after.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take);
        let whole = format!("content-length: {}", body.len());
        if head.starts_with("PUT") && head.contains("/blobs/") && is_due().is_ok() {
            body.truncate(body.len() / 2);
        }
        head.replace(&whole, &format!("content-length: {}", body.len()))
    }
}

/// A real S3 server, and a proxy with faults in front of it.
pub struct Bucket {
    _server: Server,
    address: String,
    proxy: Arc<Proxy>,
}

impl Bucket {
    /// None if this machine has no S3 server.
    pub fn open() -> Option<Bucket> {
        let server = Server::start(|port| {
            let program = std::env::var_os("DAGMAR_S3").unwrap_or_else(|| "gofakes3".into());
            let mut command = Command::new(program);
            let address = format!("127.0.0.1:{port}");
            command.args(["-backend", "memory", "-initialbucket", "files", "-host", &address]);
            command
        });
        let Some(server) = server else {
            skip(
                "buckets: no S3 server; go install \
                 github.com/johannesboyne/gofakes3/cmd/gofakes3@v1.2.0",
            );
            return None;
        };
        let behind = server.address.clone();
        let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has ports");
        let address = listener.local_addr().expect("it is bound").to_string();
        let proxy = Arc::<Proxy>::default();
        let bucket = Bucket { _server: server, address, proxy: proxy.clone() };
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (proxy, behind) = (proxy.clone(), behind.clone());
                // A client that has gone needs no answer.
                std::thread::spawn(move || _ = serve(client, &behind, &proxy));
            }
        });
        Some(bucket)
    }

    /// The variables with which programs find the server, whose bucket is named `files`.
    pub fn variables(&self) -> [(String, String); 4] {
        let variables = [
            ("AWS_ENDPOINT_URL", format!("http://{}", self.address)),
            ("AWS_ACCESS_KEY_ID", "tester".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "not secret".to_owned()),
            ("AWS_REGION", "us-east-1".to_owned()),
        ];
        variables.map(|(name, value)| (name.to_owned(), value))
    }

    /// Begins an upload, and does work while a new blob that begins with `held` is on its way.
    pub fn holding<A, B>(&self, begin: impl Fn() -> A, work: impl Fn() -> B) -> (A, B) {
        let _closed = self.proxy.gate.lock().expect("no test broke it");
        let held = || self.proxy.held.lock().expect("no test broke it").len();
        let (before, upload) = (held(), begin());
        until("the blob is on its way", || (held() > before).then_some(()));
        (upload, work())
    }

    pub fn settings(&self) -> Settings {
        let store = Some("s3://files/team".to_owned());
        Settings { store, variables: self.variables().into(), ..Settings::default() }
    }

    fn will(&self, faults: &[Fault]) {
        self.proxy.faults.lock().expect("no test broke it").extend(faults);
    }

    fn passed(&self) -> u32 {
        self.proxy.passed.load(Ordering::Relaxed)
    }
}

/// Serves one request, and closes the connection.
fn serve(mut client: TcpStream, behind: &str, proxy: &Proxy) -> std::io::Result<()> {
    let (mut request, mut byte) = (Vec::new(), [0]);
    while !request.ends_with(b"\r\n\r\n") {
        if client.read(&mut byte)? == 0 {
            return Ok(());
        }
        request.push(byte[0]);
    }
    let head = String::from_utf8_lossy(&request).into_owned();
    let length = head.lines().find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("content-length").then(|| value.trim().parse::<usize>().ok())?
    });
    let mut body = vec![0; length.unwrap_or(0)];
    client.read_exact(&mut body)?;
    let refuse_with = |mut client: TcpStream, status: &str, why: &str| {
        let length = why.len();
        write!(
            client,
            "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n"
        )?;
        client.write_all(why.as_bytes())
    };
    let refuse = |client, status| refuse_with(client, status, "");
    let fault = proxy.fault();
    match fault {
        Some(Fault::Expired) => {
            proxy.expired.fetch_add(1, Ordering::Relaxed);
            return refuse_with(client, "400 Bad Request", EXPIRED);
        }
        Some(Fault::Busy) => return refuse(client, "503 Slow Down"),
        Some(Fault::Missing) => return refuse(client, "404 Not Found"),
        Some(Fault::Denied) => return refuse(client, "403 Forbidden"),
        Some(Fault::Silent) => {
            std::thread::sleep(SILENCE);
            return Ok(());
        }
        Some(Fault::Cut) | None => {}
    }
    if body.starts_with(b"held") {
        proxy.held.lock().expect("no test broke it").insert(body.clone());
        drop(proxy.gate.lock());
    }
    let head = proxy.halve(head, &mut body);
    let mut server = TcpStream::connect(behind)?;
    let (first, rest) = head.split_once("\r\n").unwrap_or((&*head, ""));
    let rest = rest.lines().filter(|line| !line.to_lowercase().starts_with("connection:"));
    let rest: Vec<&str> = rest.filter(|line| !line.is_empty()).collect();
    write!(server, "{first}\r\nConnection: close\r\n{}\r\n\r\n", rest.join("\r\n"))?;
    server.write_all(&body)?;
    let mut answer = Vec::new();
    server.read_to_end(&mut answer)?;
    proxy.passed.fetch_add(1, Ordering::Relaxed);
    let sent = if fault.is_some() { answer.len().saturating_sub(3) } else { answer.len() };
    client.write_all(&answer[..sent])?;
    client.shutdown(Shutdown::Both)
}

#[test]
fn files_of_steps_lie_in_a_bucket_whose_faults_are_survived() {
    let Some(bucket) = Bucket::open() else { return };
    let cluster = Cluster::with_settings(TestProject::with(PIPELINE), bucket.settings());
    until("the coordinator serves", || (cluster.dagmar(&["ls"]).code == Some(0)).then_some(()));
    let before = bucket.passed();
    let storm = [Fault::Busy, Fault::Missing, Fault::Cut, Fault::Busy, Fault::Busy, Fault::Cut];
    bucket.will(&[&storm[..], &[Fault::Silent], &storm[..]].concat());
    check_sum(&|arguments| cluster.dagmar(arguments));
    assert!(bucket.passed() > before + 10, "files went through the bucket");
    assert_eq!(bucket.proxy.fault(), None, "all faults came");
}

#[test]
fn many_small_files_take_one_request_each_and_half_a_file_is_noticed() {
    let Some(bucket) = Bucket::open() else { return };
    let project = TestProject::with(
        "steps: {a: {command: 'seq 1000 1399 | split -l 1 - part', catalog: {put: ['part*']}}}",
    );
    let cluster = Cluster::with_settings(project, bucket.settings());
    until("the coordinator serves", || (cluster.dagmar(&["ls"]).code == Some(0)).then_some(()));
    let before = bucket.passed();
    bucket.proxy.halves_after.store(before + 300, Ordering::Relaxed);
    let ran = cluster.dagmar(&["run"]);
    assert_eq!(ran.code, Some(0), "{ran:?}");
    assert!(bucket.passed() - before < 800, "{} requests", bucket.passed() - before);
    assert_eq!(bucket.proxy.halves_after.load(Ordering::Relaxed), 0, "a blob was cut");
    let mut server = TcpStream::connect(&bucket.address).expect("the proxy listens");
    write!(server, "GET /files?prefix=team/blobs HTTP/1.0\r\nHost: s3\r\n\r\n").expect("it reads");
    let listing = std::io::read_to_string(server).expect("the server answers");
    assert_eq!(listing.matches("<Size>5</Size>").count(), 400, "all files are whole");
}

/// The first step ends when the test says so, and hands on a file.
const HANDS_ON: &str = "
steps:
  one:
    command: 'touch $room/ran; until [ -e $room/go ]; do sleep 0.01; done; echo kept > a'
    catalog: {put: [a]}
  two: {needs: [one], command: cat a, catalog: {get: [a]}}
";

#[test]
fn the_work_of_a_step_outlives_credentials_that_expire() {
    let Some(bucket) = Bucket::open() else { return };
    let mut cluster = Cluster::with_settings(TestProject::with(HANDS_ON), bucket.settings());
    let project = format!("room={}", cluster.project.path("").display());
    let ran = cluster.dagmar(&["run", "--run-id", "r", "--detach", "-p", &project]);
    assert_eq!(ran.code, Some(0), "{ran:?}");
    until("the first step runs", || cluster.project.path("ran").exists().then_some(()));
    let expires = |has_expired| bucket.proxy.has_expired.store(has_expired, Ordering::Relaxed);
    expires(true);
    cluster.project.write("go", "");
    let tries = || bucket.proxy.expired.load(Ordering::Relaxed);
    until("its file was refused", || (tries() > 10).then_some(()));
    let told = "cannot store files of steps";
    until("`why` names the store", || {
        cluster.dagmar(&["why", "r/one"]).out.contains(told).then_some(())
    });
    // A coordinator that comes back needs no store for its other work.
    Cluster::kill(&mut cluster.coordinator);
    cluster.start_coordinator();
    until("the coordinator is back", || (cluster.dagmar(&["ls"]).code == Some(0)).then_some(()));
    expires(false);
    let followed = cluster.dagmar(&["logs", "-f", "r"]);
    assert_eq!((followed.code, &*followed.out), (Some(0), "two | kept\n"), "{followed:?}");
}

#[test]
fn a_store_that_stops_answering_is_named_at_a_submission() {
    let Some(bucket) = Bucket::open() else { return };
    let cluster = Cluster::with_settings(TestProject::with(HANDS_ON), bucket.settings());
    until("the coordinator serves", || (cluster.dagmar(&["ls"]).code == Some(0)).then_some(()));
    bucket.will(&[Fault::Silent; 100]);
    let ran = cluster.dagmar(&["run", "--detach", "-p", "room=/"]);
    assert_eq!(ran.code, Some(5), "{ran:?}");
    assert!(ran.err.contains("s3://files/team does not answer"), "{ran:?}");
    assert!(bucket.proxy.fault().is_some(), "the work was not repeated until the faults ended");
    assert_eq!(cluster.dagmar(&["ls"]).out, "", "nothing was submitted");
}

#[test]
fn a_store_that_denies_is_named_at_the_start() {
    let Some(bucket) = Bucket::open() else { return };
    bucket.will(&[Fault::Denied; 4]);
    let (project, settings) = (TestProject::new(), bucket.settings());
    let mut command = project.command(&["coordinator", "--data", "c", "--listen", "127.0.0.1:0"]);
    command.args(["--store", "s3://files/team"]).envs(settings.variables);
    let said = RunningCommand::start(command).end();
    assert_eq!(said.code, Some(4), "{said:?}");
    assert!(said.err.contains("s3://files/team denies writing to this host"), "{said:?}");
}

#[test]
fn files_of_steps_lie_in_a_shared_directory() {
    let shared = TestProject::new();
    std::fs::create_dir(shared.path("mounted")).expect("there is room");
    let store = format!("file://{}", shared.path("mounted").display());
    let settings = Settings { store: Some(store.clone()), ..Settings::default() };
    let mut cluster = Cluster::with_settings(TestProject::with(PIPELINE), settings);
    check_sum(&|arguments| cluster.dagmar(arguments));
    let files = shared.names("mounted/blobs");
    assert!(files.len() >= 2, "{files:?}");
    // After a start of the host its disk may not be mounted yet.
    Cluster::kill(&mut cluster.coordinator);
    std::fs::rename(shared.path("mounted"), shared.path("away")).expect("it is there");
    std::fs::create_dir(shared.path("mounted")).expect("there is room");
    let start = ["coordinator", "--data", "c", "--listen", "127.0.0.1:0", "--store", &store];
    let said = cluster.project.dagmar(&start);
    assert!(said.err.contains("is not the store that was there before"), "{said:?}");
    assert!(shared.names("mounted").iter().all(|name| name == "dagmar-probe"), "{said:?}");
}

#[test]
fn files_of_steps_lie_in_the_memory_of_the_coordinator() {
    let settings = Settings { store: Some("memory:".to_owned()), ..Settings::default() };
    let cluster = Cluster::with_settings(TestProject::with(PIPELINE), settings);
    check_sum(&|arguments| cluster.dagmar(arguments));
}

#[test]
fn a_configuration_copies_runs_into_buckets() {
    let Some(bucket) = Bucket::open() else { return };
    let project = TestProject::with("steps: {a: {command: 'echo hi > x', catalog: {put: [x]}}}\n");
    let service = |prefix: &str, endpoint: &str| {
        format!("{{type: minio, bucket: files, prefix: {prefix}, endpoint_url: '{endpoint}'}}")
    };
    let endpoint = format!("http://{}", bucket.address);
    let both = |endpoint: &str| {
        let (logs, files) = (service("logs", endpoint), service("data", endpoint));
        format!("run_log_store: {logs}\ncatalog: {files}\n")
    };
    let run = |name: &str, endpoint: &str| {
        project.write("c.yaml", &both(endpoint));
        let mut command = project.command(&["run", "--run-id", name, "-c", "c.yaml"]);
        command.envs(bucket.settings().variables).env_remove("AWS_ENDPOINT_URL");
        RunningCommand::start(command).end()
    };
    let done = run("r", &endpoint);
    assert_eq!(done.code, Some(0), "{}", done.err);
    let read = |path: &str| {
        let mut client = TcpStream::connect(&bucket.address).expect("the server listens");
        write!(client, "GET /files/{path} HTTP/1.0\r\nHost: x\r\n\r\n").expect("it takes requests");
        let mut answer = String::new();
        client.read_to_string(&mut answer).expect("it answers");
        answer
    };
    assert!(read("data/r/x").ends_with("\r\n\r\nhi\n"), "{}", read("data/r/x"));
    assert!(read("logs/r.json").contains(r#""run_id": "r""#), "{}", read("logs/r.json"));
    let gone = run("away", "http://127.0.0.1:1");
    assert!(gone.err.contains("127.0.0.1:1"), "{}", gone.err);
    assert_eq!(project.dagmar(&["run", "--run-id", "next"]).code, Some(0));
}
