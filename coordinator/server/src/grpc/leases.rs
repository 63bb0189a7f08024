//! The lease stream of `dagmar.v1.WorkerService`, which connects workers to the driver.
//!
//! Each worker keeps one bidirectional stream open, on which it gets steps to run and reports their
//! outcomes. [`LeaseGrpc`] is the async end, which validates the worker's messages.
//! [`WorkerStreams`] is the end on the driver's thread, and never blocks. Channels join the two.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dagmar_access::audit::Outbox;
use dagmar_access::audit::calls::record_error;
use dagmar_access::auth::caller::Caller;
use dagmar_daemon::budgets::allowance::Allowance;
use dagmar_daemon::budgets::allowance::budget::Reservation;
use dagmar_daemon::tasks;
use dagmar_proto::convert::{from_worker, to_status, worker_id};
use dagmar_proto::transport::{ResponseStream, Streaming};
use dagmar_proto::v1;
use dagmar_raft::member::{FIRST_REMOTE_STREAM, StreamEvent};
use dagmar_raft_io::handle::DriverHandle;
use dagmar_raft_io::worker_transport::WorkerTransport;
use dagmar_state_machine::audit::AuditRecord;
use dagmar_state_machine::command::Command;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::ids::{Session, StreamNo, WorkerId};
use dagmar_types::lease::{FromWorker, Hello, PROTOCOL_VERSION, Sequenced, ToWorker};
use dagmar_types::limits::{WORKER_DESCRIPTION_BYTES_MAX, WORKER_REPORTS_BYTES_MAX};
use dagmar_types::member::WorkerBounds;
use dagmar_types::namespace::NamespaceSet;
use dagmar_types::time::BootTime;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TryRecvError;
use tokio_stream::StreamExt;
use tonic::Status;

use super::lease_responses::{FindBlobs, Responder, ValueCopies};

/// Messages from all workers queued for the driver. Senders block beyond that.
const INCOMING_MAX: usize = 4_096;
/// Messages that wait for one worker. A worker that falls behind further loses its stream, and its
/// next hello repairs what it missed.
const OUTGOING_MAX: usize = 4_096;
/// After reading this much, a stream waits for the log. The rest of the limit is room for the message
/// that crosses the mark, and for those that the driver has not seen when the wait begins.
const READ_AHEAD_BYTES: usize = WORKER_REPORTS_BYTES_MAX / 4;

type Outgoing = mpsc::Sender<Sequenced<ToWorker>>;

/// An event on the stream of a worker daemon.
enum IncomingEvent {
    Opened(StreamNo, Outgoing),
    /// The reservation charges a message to its worker's memory allowance while it is queued.
    Stream(StreamNo, StreamEvent, Option<Reservation>),
}

/// The driver's end of all streams, and the services' end.
pub fn worker_streams(handle: DriverHandle) -> (WorkerStreams, Arc<LeaseGrpc>) {
    let (sender, incoming) = mpsc::channel(INCOMING_MAX);
    let next_stream = AtomicU64::new(FIRST_REMOTE_STREAM);
    let copies = ValueCopies::default();
    let streams = WorkerStreams {
        copies: copies.clone(),
        incoming,
        outgoing: HashMap::new(),
        closed: Vec::new(),
    };
    (
        streams,
        Arc::new(LeaseGrpc {
            incoming: sender,
            next_stream,
            copies,
            handle,
        }),
    )
}

/// The streams of worker daemons, as the driver sees them.
pub struct WorkerStreams {
    incoming: mpsc::Receiver<IncomingEvent>,
    outgoing: HashMap<StreamNo, Outgoing>,
    /// Streams that were closed because a send failed. The next `exchange` reports them.
    closed: Vec<StreamNo>,
    copies: ValueCopies,
}

impl WorkerTransport for WorkerStreams {
    fn on_local_worker_ready(&mut self, _: StreamNo, _: Session) {
        unreachable!("a coordinator daemon has no worker in its own process");
    }

    fn send(&mut self, stream: StreamNo, message: Sequenced<ToWorker>) {
        let Some(outgoing) = self.outgoing.get(&stream) else {
            return;
        };
        if outgoing.try_send(message).is_err() {
            tracing::warn!(
                stream = stream.0,
                "closing worker stream: the worker reads too slowly"
            );
            self.outgoing.remove(&stream);
            self.closed.push(stream);
        }
    }

    /// Dropping the sender ends the response stream, which the worker notices.
    fn close(&mut self, stream: StreamNo) {
        self.outgoing.remove(&stream);
    }

    fn close_all(&mut self) {
        // Dropping their senders also ends the streams that were opened but not yet seen.
        while self.incoming.try_recv().is_ok() {}
        self.outgoing.clear();
        self.closed.clear();
        self.copies.forget_all();
    }

    fn exchange(&mut self, events: &mut Vec<(StreamNo, StreamEvent)>) -> std::io::Result<()> {
        events.extend(
            self.closed
                .drain(..)
                .map(|stream| (stream, StreamEvent::Closed)),
        );

        // Hold the reservations until this call returns. Releasing one lets its worker send more,
        // so a fast worker could otherwise keep this loop going and fill `events` without bound.
        let mut reservations = Vec::new();
        loop {
            match self.incoming.try_recv() {
                Ok(IncomingEvent::Opened(stream, outgoing)) => {
                    self.outgoing.insert(stream, outgoing);
                    events.push((stream, StreamEvent::Opened));
                }
                Ok(IncomingEvent::Stream(stream, event, reservation)) => {
                    reservations.extend(reservation);
                    // Ignore events of a stream that was closed on this side.
                    if self.outgoing.contains_key(&stream) {
                        if matches!(event, StreamEvent::Closed) {
                            self.outgoing.remove(&stream);
                        }
                        events.push((stream, event));
                    }
                }
                Err(TryRecvError::Empty | TryRecvError::Disconnected) => return Ok(()),
            }
        }
    }

    fn next_wakeup(&self) -> Option<BootTime> {
        None
    }
}

/// Carries the streams of worker daemons to the driver.
pub struct LeaseGrpc {
    incoming: mpsc::Sender<IncomingEvent>,
    next_stream: AtomicU64,
    copies: ValueCopies,
    handle: DriverHandle,
}

pub type LeaseResponses = ResponseStream<v1::LeaseResponse>;

impl LeaseGrpc {
    /// Serves one lease stream until either end closes it. A rejected worker gets the reason as the
    /// last message, and the audit log gets it in `record`.
    pub(super) async fn lease(
        self: &Arc<Self>,
        caller: Caller,
        allowance: Allowance,
        requests: Streaming<v1::LeaseRequest>,
        audit: Outbox,
        record: AuditRecord,
        find_blobs: FindBlobs,
    ) -> LeaseResponses {
        let stream = StreamNo(self.next_stream.fetch_add(1, Ordering::Relaxed));
        let (sender, messages) = mpsc::channel(OUTGOING_MAX);
        let (refusal_sender, refusal) = mpsc::channel(1);
        if self
            .send_to_driver(IncomingEvent::Opened(stream, sender))
            .await
        {
            let this = self.clone();
            tasks::spawn(async move {
                if let Err(error) = this.read(stream, &caller, &allowance, requests).await {
                    tracing::warn!(worker = record.caller, "worker stream closed: {error}");
                    record_error(&audit, record, &error).await;
                    // Sent before the stream is closed, or the reason would be lost.
                    let _ = refusal_sender.send(Err(to_status(&error))).await;
                }
                this.send_to_driver(IncomingEvent::Stream(stream, StreamEvent::Closed, None))
                    .await;
            });
        }
        let responder = Responder::new(messages, self.copies.clone(), find_blobs);
        responses(responder, refusal)
    }

    /// Reads until the worker closes the stream.
    async fn read(
        &self,
        stream: StreamNo,
        caller: &Caller,
        allowance: &Allowance,
        mut requests: Streaming<v1::LeaseRequest>,
    ) -> Result<(), Error> {
        let mut read_bytes = 0;
        while let Ok(Some(request)) = requests.message().await {
            // Check the version first: the hello of another version may not convert.
            if let Some(v1::lease_request::Message::Hello(hello)) = &request.message {
                check_hello(caller, hello)?;
            }
            let mut message = from_worker(request)?;
            if let FromWorker::Hello(hello) = &mut message.message {
                check_description(hello)?;
                bind_to_caller(hello, caller)?;
                let Some(worker) = self.scoped_worker_id(hello.worker).await else {
                    break;
                };
                hello.worker = worker;
            }

            read_bytes += message.message.bytes();
            let reservation = Some(allowance.take_message());
            let event = IncomingEvent::Stream(stream, StreamEvent::Message(message), reservation);
            if !self.send_to_driver(event).await {
                break;
            }

            // Steps can report faster than the log takes their reports.
            if read_bytes >= READ_AHEAD_BYTES {
                read_bytes = 0;
                self.wait_for_log().await;
            }
        }
        Ok(())
    }

    /// Returns when the commands that are proposed already have been applied or dropped.
    async fn wait_for_log(&self) {
        let handle = self.handle.clone();
        // If the driver has ended, the next message finds that out.
        let _ = tasks::spawn_blocking(move || handle.propose(Command::Continue)).await;
    }

    /// The id under which this cluster's state knows the worker; `None` once the driver has ended.
    async fn scoped_worker_id(&self, worker: WorkerId) -> Option<WorkerId> {
        let read = self
            .handle
            .read_async(move |state| state.scoped_worker_id(worker));
        read.await.ok()
    }

    /// False once the driver has ended.
    async fn send_to_driver(&self, incoming_event: IncomingEvent) -> bool {
        self.incoming.send(incoming_event).await.is_ok() && self.handle.wake().is_ok()
    }
}

/// The messages for one worker until the driver closes the stream, then the refusal if there is
/// one.
///
/// The refusal is taken only if it is already queued. Waiting for it could deadlock: its sender
/// lives until the worker closes its side, and the worker waits for this stream to end.
fn responses(
    responder: Responder,
    mut refusal: mpsc::Receiver<Result<v1::LeaseResponse, Status>>,
) -> LeaseResponses {
    let queued_refusal = std::iter::from_fn(move || refusal.try_recv().ok());
    Box::pin(
        responder
            .into_stream()
            .map(Ok)
            .chain(tokio_stream::iter(queued_refusal)),
    )
}

/// Rejects a worker with another protocol version, or one that claims another worker's id.
fn check_hello(caller: &Caller, hello: &v1::Hello) -> Result<(), Error> {
    if hello.protocol_version != PROTOCOL_VERSION {
        let theirs = sanitize(&hello.binary_version);
        let ours = env!("CARGO_PKG_VERSION");
        let message = format!("a worker of version {theirs} is incompatible with this coordinator");
        return Err(Error::new(Code::Newer, message)
            .with_detail(format!("the coordinator runs version {ours}"))
            .with_help(format!("install dagmar {ours} on the worker's machine")));
    }
    match worker_id(&hello.worker_id) {
        Ok(worker) if !caller.is_worker(worker) => Err(Error::new(
            Code::Forbidden,
            "the certificate belongs to another worker",
        )
        .with_detail("a copied data directory contains the original worker's certificate")
        .with_help("dagmar worker --data DIR    with an empty directory and a new token")),
        // A malformed id is refused with the rest of the message.
        _ => Ok(()),
    }
}

fn check_description(hello: &Hello) -> Result<(), Error> {
    let bytes = hello.description_bytes();
    if bytes <= WORKER_DESCRIPTION_BYTES_MAX {
        return Ok(());
    }
    let message = format!(
        "the name, labels, secrets and resources of this worker take {bytes} bytes, but the limit \
         is {WORKER_DESCRIPTION_BYTES_MAX}"
    );
    Err(Error::new(Code::Usage, message).with_help("start the worker with fewer or shorter ones"))
}

/// Adds the caller's certificate to a hello, and holds the hello to what the worker's token allows.
fn bind_to_caller(hello: &mut Hello, caller: &Caller) -> Result<(), Error> {
    hello.certificate = caller.certificate().cloned();
    // `apply` checks the bounds too, but cannot tell the worker what is wrong.
    if let Caller::Member(member) = caller {
        check_labels(&member.bounds, &hello.labels)?;
        hello.namespaces = served_namespaces(&member.bounds, &hello.namespaces)?;
    }
    Ok(())
}

fn check_labels(bounds: &WorkerBounds, labels: &[(String, String)]) -> Result<(), Error> {
    let Some((key, value)) = bounds.forbidden_label(labels) else {
        return Ok(());
    };
    let label = format!("{}={}", sanitize(key), sanitize(value));
    Err(Error::new(
        Code::Forbidden,
        format!("this worker's token does not allow the label {label}"),
    )
    .with_help(format!(
        "dagmar token create worker --label {label}    as an admin"
    )))
}

/// A worker that names no namespaces serves those of its token.
fn served_namespaces(bounds: &WorkerBounds, claimed: &NamespaceSet) -> Result<NamespaceSet, Error> {
    let NamespaceSet::Only(names) = claimed else {
        return Ok(bounds.namespaces.clone());
    };
    let Some(excess) = names.iter().find(|name| !bounds.namespaces.contains(name)) else {
        return Ok(claimed.clone());
    };
    let message = format!("this worker's token does not allow the namespace {excess}");
    let allowed = bounds.namespaces.to_field().join(" or ");
    Err(Error::new(Code::Forbidden, message)
        .with_help(format!("the worker's --namespace must be {allowed}")))
}

#[cfg(test)]
mod tests {
    use dagmar_access::auth::caller::Identity;
    use dagmar_access::auth::credential::Credential;
    use dagmar_types::role::Role;

    use super::*;

    #[test]
    fn a_worker_claims_no_more_than_its_token_allows() {
        let set =
            |names: &[&str]| NamespaceSet::named_or_all(names.iter().flat_map(|name| name.parse()));
        let label = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let bounds = WorkerBounds {
            namespaces: set(&["etl", "ml"]),
            labels: Some([label("zone", "a")].into()),
        };
        assert_eq!(
            served_namespaces(&bounds, &NamespaceSet::All),
            Ok(set(&["etl", "ml"]))
        );
        assert_eq!(served_namespaces(&bounds, &set(&["ml"])), Ok(set(&["ml"])));
        assert!(served_namespaces(&bounds, &set(&["ml", "default"])).is_err());
        assert_eq!(
            check_labels(&bounds, &[label("secret/KEY", ""), label("zone", "a")]),
            Ok(())
        );
        assert!(check_labels(&bounds, &[label("zone", "b")]).is_err());
    }

    #[tokio::test]
    async fn a_stream_ends_on_leader_change_even_if_the_worker_keeps_sending() {
        let (driver, messages) = mpsc::channel(1);
        let (refusal_sender, refusal) = mpsc::channel(1);
        let responder = Responder::new(messages, ValueCopies::default(), Arc::new(|_| None));
        let mut stream = responses(responder, refusal);
        drop(driver);
        let ended = std::future::poll_fn(|context| {
            std::task::Poll::Ready(stream.as_mut().poll_next(context).is_ready())
        });
        assert!(ended.await, "the worker would wait until its lease expires");
        drop(refusal_sender);
    }

    #[tokio::test]
    async fn a_refused_worker_gets_the_reason_last() {
        let (driver, messages) = mpsc::channel(1);
        let (refusal_sender, refusal) = mpsc::channel(1);
        let responder = Responder::new(messages, ValueCopies::default(), Arc::new(|_| None));
        let mut stream = responses(responder, refusal);
        refusal_sender
            .send(Err(Status::permission_denied("no")))
            .await
            .unwrap();
        drop(driver);
        assert!(stream.next().await.is_some_and(|last| last.is_err()));
        assert!(stream.next().await.is_none());
    }

    #[test]
    fn a_hello_needs_this_protocol_version_and_the_callers_id() {
        let name = format!("{:032x}", 7);
        let caller =
            Caller::Member(Identity::unlisted(&name, Role::Worker, Credential::None).into());
        let check_worker = |worker: u128, protocol_version| {
            let worker_id = worker.to_be_bytes().to_vec();
            let program_version = "0.0.9".to_owned();
            let hello = v1::Hello {
                worker_id,
                protocol_version,
                binary_version: program_version,
                ..v1::Hello::default()
            };
            check_hello(&caller, &hello).map_err(|error| error.report())
        };

        assert_eq!(check_worker(7, PROTOCOL_VERSION), Ok(()));
        assert!(
            check_worker(8, PROTOCOL_VERSION)
                .is_err_and(|report| report.contains("belongs to another worker"))
        );
        assert!(
            check_worker(7, PROTOCOL_VERSION + 1)
                .is_err_and(|report| report.contains("a worker of version 0.0.9"))
        );
    }
}
