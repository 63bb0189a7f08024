//! An S3 server behind a proxy that injects faults.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dagmar_types::collections::SortedSet;

use crate::support::cluster::ClusterSettings;
use crate::support::project::wait_until;
use crate::tools::servers::Server;

/// Longer than a client waits for a silent store.
const SILENCE_DURATION: Duration = Duration::from_secs(12);

/// A fault of the proxy: the next request is not simply passed on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Busy,
    /// The response is truncated.
    Truncated,
    Silent,
    /// The object is not visible yet.
    Missing,
    Denied,
    /// The credentials have expired.
    Expired,
}

/// The response of S3 to expired credentials.
const EXPIRED: &str = "<Error><Code>ExpiredToken</Code><Message>The provided token has expired.\
                       </Message></Error>";

/// The state of the proxy.
#[derive(Debug, Default)]
pub struct Proxy {
    /// The faults of the next requests.
    pub faults: Mutex<VecDeque<Fault>>,
    /// While this is true, all credentials are treated as expired.
    pub has_expired: AtomicBool,
    /// The requests that pass before the server gets only half of one blob; 0: all pass.
    pub truncate_after: AtomicU32,
    /// Blobs that begin with `held` wait for this lock.
    gate: Mutex<()>,
    /// The contents of all such blobs so far.
    held: Mutex<SortedSet<Vec<u8>>>,
    forwarded: AtomicU32,
    pub expired: AtomicU32,
    /// While this is true, finished runs cannot be deleted.
    pub protects_history: AtomicBool,
    pub denied_deletions: AtomicU32,
    /// How many more requests about a started multipart upload are refused.
    pub multipart_refusals: AtomicU32,
}

impl Proxy {
    pub fn next_fault(&self) -> Option<Fault> {
        if self.has_expired.load(Ordering::Relaxed) {
            return Some(Fault::Expired);
        }
        self.faults.lock().expect("not poisoned").pop_front()
    }

    fn take_multipart_refusal(&self) -> bool {
        let take = |left: u32| left.checked_sub(1);
        self.multipart_refusals
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, take)
            .is_ok()
    }

    /// Truncates a blob on its way to the server when it is due, and returns the matching headers.
    fn truncate_if_due(&self, head: String, body: &mut Vec<u8>) -> String {
        let forwarded = self.forwarded.load(Ordering::Relaxed);
        let disarm = |after| (1..=forwarded).contains(&after).then_some(0);
        let is_due = || {
            self.truncate_after
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, disarm)
        };
        let old_header = format!("content-length: {}", body.len());
        if head.starts_with("PUT") && head.contains("/blobs/") && is_due().is_ok() {
            body.truncate(body.len() / 2);
        }
        head.replace(&old_header, &format!("content-length: {}", body.len()))
    }
}

/// A real S3 server, and a proxy with faults in front of it.
pub struct Bucket {
    _server: Server,
    pub address: String,
    pub proxy: Arc<Proxy>,
}

impl Bucket {
    pub fn start() -> Bucket {
        let server = Server::start(|port| {
            let program = std::env::var_os("DAGMAR_S3").unwrap_or_else(|| "gofakes3".into());
            let mut command = Command::new(program);
            let address = format!("127.0.0.1:{port}");
            command.args([
                "-backend",
                "memory",
                "-initialbucket",
                "files",
                "-host",
                &address,
            ]);
            command
        });
        let upstream = server.address.clone();
        let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has ports");
        let address = listener.local_addr().expect("it is bound").to_string();
        let proxy = Arc::<Proxy>::default();
        let bucket = Bucket {
            _server: server,
            address,
            proxy: proxy.clone(),
        };
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let proxy = proxy.clone();
                let upstream = upstream.clone();
                // A client that has gone needs no answer.
                std::thread::spawn(move || {
                    let _ = serve(client, &upstream, &proxy);
                });
            }
        });
        bucket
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

    /// Starts an upload, and calls `work` while a new blob that starts with `held` is in flight.
    pub fn while_upload_is_held<A, B>(
        &self,
        start_upload: impl Fn() -> A,
        work: impl Fn() -> B,
    ) -> (A, B) {
        let _closed = self.proxy.gate.lock().expect("not poisoned");
        let held = || self.proxy.held.lock().expect("not poisoned").len();
        let before = held();
        let upload = start_upload();
        wait_until("the blob is on its way", || (held() > before).then_some(()));
        (upload, work())
    }

    pub fn settings(&self) -> ClusterSettings {
        let store = Some("s3://files/team".to_owned());
        ClusterSettings {
            store,
            variables: self.variables().into(),
            ..ClusterSettings::default()
        }
    }

    pub fn put(&self, key: &str, text: &str) {
        let mut server = TcpStream::connect(&self.address).expect("the proxy listens");
        let head = format!(
            "PUT /files/{key} HTTP/1.0\r\nHost: s3\r\nContent-Length: {}",
            text.len()
        );
        write!(server, "{head}\r\n\r\n{text}").expect("it reads");
        let response = std::io::read_to_string(server).expect("the server answers");
        assert!(response.contains(" 200 OK"), "{response}");
    }

    /// The XML that lists the objects with a prefix.
    pub fn list(&self, prefix: &str) -> String {
        let mut server = TcpStream::connect(&self.address).expect("the proxy listens");
        write!(
            server,
            "GET /files?prefix={prefix} HTTP/1.0\r\nHost: s3\r\n\r\n"
        )
        .expect("it reads");
        std::io::read_to_string(server).expect("the server answers")
    }

    pub fn inject(&self, faults: &[Fault]) {
        self.proxy
            .faults
            .lock()
            .expect("not poisoned")
            .extend(faults);
    }

    pub fn forwarded(&self) -> u32 {
        self.proxy.forwarded.load(Ordering::Relaxed)
    }
}

/// A bulk deletion is a POST with the keys in its body.
fn deletes_history(head: &str, body: &[u8]) -> bool {
    let is_bulk = head.starts_with("POST") && head.contains("?delete");
    (head.starts_with("DELETE") && head.contains("/history/"))
        || (is_bulk && String::from_utf8_lossy(body).contains("/history/"))
}

/// Serves one request, and closes the connection.
fn serve(mut client: TcpStream, upstream: &str, proxy: &Proxy) -> std::io::Result<()> {
    let mut request = Vec::new();
    let mut byte = [0];
    while !request.ends_with(b"\r\n\r\n") {
        if client.read(&mut byte)? == 0 {
            return Ok(());
        }
        request.push(byte[0]);
    }

    let head = String::from_utf8_lossy(&request).into_owned();
    let length = head.lines().find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("content-length")
            .then(|| value.trim().parse::<usize>().ok())?
    });
    let mut body = vec![0; length.unwrap_or(0)];
    client.read_exact(&mut body)?;
    let refuse_with = |mut client: TcpStream, status: &str, reason: &str| {
        let length = reason.len();
        write!(
            client,
            "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n"
        )?;
        client.write_all(reason.as_bytes())
    };

    let refuse = |client, status| refuse_with(client, status, "");
    if proxy.protects_history.load(Ordering::Relaxed) && deletes_history(&head, &body) {
        proxy.denied_deletions.fetch_add(1, Ordering::Relaxed);
        return refuse(client, "403 Forbidden");
    }

    if head.contains("uploadId=") && proxy.take_multipart_refusal() {
        return refuse_with(client, "400 Bad Request", EXPIRED);
    }

    let fault = proxy.next_fault();
    match fault {
        Some(Fault::Expired) => {
            proxy.expired.fetch_add(1, Ordering::Relaxed);
            return refuse_with(client, "400 Bad Request", EXPIRED);
        }
        Some(Fault::Busy) => return refuse(client, "503 Slow Down"),
        Some(Fault::Missing) => return refuse(client, "404 Not Found"),
        Some(Fault::Denied) => return refuse(client, "403 Forbidden"),
        Some(Fault::Silent) => {
            std::thread::sleep(SILENCE_DURATION);
            return Ok(());
        }
        Some(Fault::Truncated) | None => {}
    }

    if body.starts_with(b"held") {
        proxy
            .held
            .lock()
            .expect("not poisoned")
            .insert(body.clone());
        drop(proxy.gate.lock());
    }

    let head = proxy.truncate_if_due(head, &mut body);
    let mut server = TcpStream::connect(upstream)?;
    let (first, rest) = head.split_once("\r\n").unwrap_or((&*head, ""));
    let rest = rest
        .lines()
        .filter(|line| !line.to_lowercase().starts_with("connection:"));
    let rest: Vec<&str> = rest.filter(|line| !line.is_empty()).collect();
    write!(
        server,
        "{first}\r\nConnection: close\r\n{}\r\n\r\n",
        rest.join("\r\n")
    )?;
    server.write_all(&body)?;
    let mut response = Vec::new();
    server.read_to_end(&mut response)?;
    proxy.forwarded.fetch_add(1, Ordering::Relaxed);
    let sent = if fault.is_some() {
        response.len().saturating_sub(3)
    } else {
        response.len()
    };
    client.write_all(&response[..sent])?;
    client.shutdown(Shutdown::Both)
}
